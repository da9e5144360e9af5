"""The features of raylaunch beside its specification, with one folder for each feature.

Inside a folder, each file is named after the process that runs it: `coordinator.py`, `driver.py`, `agent.py` or
`rank.py`. Further files of a process have its name as a prefix. A file that several processes share, such as
`messages.py`, is named after its contents. The `__init__.py` of each folder explains the feature.

The core imports none of these folders. The front ends pass `PLUGINS` to the core with the options of a run, and each
process then loads its own files (`core/plugin_loader.py`). Plugins are not public API, and users can't add any.
"""

#: The names of all plugins. Their hooks are independent of each other, so this order has no meaning.
PLUGINS: tuple[str, ...] = (
    "early_imports",
    "gpu_mask_warning",
    "hangs",
    "health_check",
    "latest_checkpoint",
    "ray_data",
    "reports",
    "scripts",
    "snapshots",
    "starvation",
    "status",
    "terminals",
)
