"""The entry point of `python -m raylaunch.launch`, which replaces `python -m torch.distributed.launch`.

It differs from `raylaunch run` in two ways. A Python script receives --local-rank=N as its first argument, unless
--use-env is given. A file that isn't a Python script is executed directly.

If the launchers of several nodes form their own cluster, they meet at --master_addr, and --node_rank orders the nodes.
On an existing cluster, the coordinator orders the nodes. MASTER_ADDR always leads to rank 0's node.
"""

from __future__ import annotations

import sys

from raylaunch._internal.core.system.own_ray import translate_rocr_mask
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import require_linux
from raylaunch._internal.torchrun.parser import parse

if __name__ == "__main__":
    try:
        require_linux()
    except ConfigError as error:
        parse(sys.argv[1:], prog="raylaunch.launch", launch_style=True)  # This call answers --help.
        sys.exit(str(error))
    from raylaunch._internal.torchrun.run_command import main

    translate_rocr_mask()
    sys.exit(main(sys.argv[1:], prog="raylaunch.launch", launch_style=True))
