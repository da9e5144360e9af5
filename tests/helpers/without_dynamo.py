"""A module for `preload`, which saves a forkserver the slow import of `torch._dynamo`. See `harness.light_forks`."""

import sys

if forkserver := sys.modules.get("raylaunch._internal.workers.forks.forkserver"):
    forkserver.DDP_MODULE = "torch"
