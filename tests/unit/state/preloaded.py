"""The last import of the ranks' forkserver, after `forked_ranks.PRELOAD`: what else many ranks of this folder need."""

import gc
import importlib

MODULES = (
    "torchdata.stateful_dataloader",
    "s3fs",
    "raylaunch.state._saving.loading",
    "raylaunch.testing._resume.rank",
    "tests.unit.state.loops",
    "tests.unit.state.observations",
)

for module in MODULES:
    importlib.import_module(module)
# A full garbage collection in a fork would visit, and thereby copy, all objects of these modules.
gc.freeze()
