"""The objects that the core and `raylaunch.context` share within a rank's process.

`import raylaunch` loads this module, so its imports must be cheap.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path

    from raylaunch._internal.core.rank.step_loop import StepLoop

#: Builds the context of a function's rank from the environment. `raylaunch.context` sets this function during
#: `import raylaunch`, because the core lies below that module.
build_context: Callable[[], None]
#: The function behind `Context.get_dataset_shard`, in an actor whose run has datasets. It holds Ray's references, which
#: must not be pickled along with the context.
shards: Callable[[str, int], Any] | None = None
#: The file and the line at which the top level of the main script has last obtained a context outside a rank, or "".
top_level_call = ""


@functools.cache
def step_loop(path: Path) -> StepLoop:
    """Return this process's `StepLoop` for the control page at `path`.

    The loop is cached here rather than stored in the `Context`, because programs may copy and pickle the context.
    """
    # These imports take longer than `import raylaunch`.
    from raylaunch._internal.core.protocol.control_page import ControlPage, open_control_page
    from raylaunch._internal.core.rank.step_loop import StepLoop

    try:
        page = open_control_page(path)
    except OSError:
        # A full disk must not stop training. Fall back to a page in this process's memory. The agent can't write
        # notices to that page, but the rank still learns of them from the other ranks.
        page = ControlPage()
    return StepLoop(page)
