"""The objects that the core and `raylaunch._context` share within a rank's process.

`import raylaunch` loads this module, so its imports must be cheap.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pathlib import Path
    from types import CodeType, FrameType

    from raylaunch._internal.core.rank.step_loop import StepLoop

#: The exclusive upper bound for step numbers. `step_loop.py` packs a step and a rank into one 64-bit integer.
STEPS_LIMIT = 10**14

#: Builds the context of a function's rank from the environment. `raylaunch._context` sets this function during
#: `import raylaunch`, because the core lies below that module.
build_context: Callable[[], None]
#: The plugin's `DatasetShards`, in an actor whose run has datasets. It holds Ray's references, which must not be
#: pickled along with the context.
shards: Any = None
#: The main script's calls that have obtained a context outside a rank. Each is a stack that begins with the innermost
#: frame. A frame has its code, the offset and line of its call, and whether it belongs to the script.
driver_calls: set[tuple[tuple[CodeType, int, int, bool], ...]] = set()
#: A call through these packages is raylaunch's own, or belongs to a task or a test rather than to the main script.
_OTHER_CALLERS = frozenset({"raylaunch", "ray", "_pytest"})


def note_driver_call(frame: FrameType | None) -> None:
    """Remember a call of `get_context` outside a rank, if the main script has made it, directly or through helpers."""
    stack: list[tuple[CodeType, int, int, bool]] = []
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        stack.append((frame.f_code, frame.f_lasti, frame.f_lineno, module == "__main__"))
        is_top_level = frame.f_code.co_name == "<module>"
        if is_top_level and module == "__main__":
            driver_calls.add(tuple(stack))
        # The top level of any other module runs again in each rank.
        if is_top_level or module.partition(".")[0] in _OTHER_CALLERS:
            return
        frame = frame.f_back


def forget_calls_within(train_fn: Callable[..., Any]) -> None:
    """Forget the calls from a trial of `train_fn` in the driver, because each rank makes these calls again."""
    function = train_fn.func if isinstance(train_fn, functools.partial) else train_fn
    for stack in list(driver_calls):
        if any(code is getattr(function, "__code__", None) for code, *_ in stack):
            driver_calls.discard(stack)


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
