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
#: The main script's calls that have obtained a context outside a rank. Each key has the functions that were running,
#: and its value is the script's file and lines.
driver_calls: dict[tuple[CodeType, ...], str] = {}
#: A call through these packages is raylaunch's own, or belongs to a task or a test rather than to the main script.
_OTHER_CALLERS = frozenset({"raylaunch", "ray", "_pytest"})


def note_driver_call(frame: FrameType | None) -> None:
    """Remember a call of `get_context` outside a rank, if the main script has made it, directly or through helpers."""
    functions: list[CodeType] = []
    lines: list[str] = []
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module == "__main__":
            lines.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")
        is_top_level = frame.f_code.co_name == "<module>"
        if is_top_level and module == "__main__":
            driver_calls[tuple(functions)] = ", called from ".join(lines)
        # The top level of any other module runs again in each rank.
        if is_top_level or module.partition(".")[0] in _OTHER_CALLERS:
            return
        functions.append(frame.f_code)
        frame = frame.f_back


def forget_calls_within(train_fn: Callable[..., Any]) -> None:
    """Forget the calls from a trial of `train_fn` in the driver, because each rank makes these calls again."""
    function = train_fn.func if isinstance(train_fn, functools.partial) else train_fn
    for functions in list(driver_calls):
        if getattr(function, "__code__", None) in functions:
            driver_calls.pop(functions, None)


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
