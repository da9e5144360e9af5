"""The features that raylaunch adds to its core, with one directory for each feature.

The core reserves resources, forms the process group, and forms it again after a failure. Nearly everything else is a
plugin. A plugin provides hooks, which are functions that the core calls at fixed points. Each plugin's `__init__.py`
explains its feature.

A feature usually needs code in several processes, so each file of a plugin is named after the process that runs it:
`coordinator.py`, `driver.py`, `agent.py` or `rank.py`. Additional files use the process name as a prefix, as in
`agent_activity.py`. A file that several processes share is named after its contents, such as `messages.py`.

The core never imports a plugin directly. Entry points such as `raylaunch.run` pass `PLUGINS` to the core, and each
process then loads its own file from every plugin (`core/plugin_loader.py`). Plugins are not a public API, and users
can't add their own.

The plugins use the core's terms, such as *generation*, *slot* and *spare*, which docs/reference/glossary.md defines.
"""

#: The names of all plugins. Their hooks are independent of each other, so the order doesn't matter.
PLUGINS: tuple[str, ...] = (
    "gpu_mask_warning",
    "hangs",
    "health_check",
    "kept_sources",
    "profile",
    "ray_data",
    "reports",
    "snapshots",
    "spot",
    "starvation",
    "status",
    "unshared_paths",
)
