"""Runs the user's health check on a node, in a process of its own: it may hang, and must leave no GPU memory in use.

The check is a command, or a function as `pack_check` has pickled it.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any

from raylaunch.core.protocol.driver_settings import can_enter
from raylaunch.errors import ConfigError, signal_name

#: How long a health check may take, in seconds.
CHECK_SECONDS = 60.0
#: The last line of a check's output is shown, or this many bytes of it.
LINE_BYTES = 1000

#: The exit codes of a check that can't run on the node: a module is missing, or a shell doesn't find the command.
CANNOT_RUN_CODES = frozenset({os.EX_UNAVAILABLE, 126, 127})

#: Calls the pickled function. Until it prints `_BEGINS`, a failure is one of Python or of the pickle, not of the node.
#: The function may return a tensor or a NumPy value instead of a bool.
_BEGINS = "raylaunch: the health check begins"
_CALL = f"""\
import pickle, sys
path, function = pickle.load(sys.stdin.buffer)
sys.path += path
function = pickle.loads(function)
print({_BEGINS!r}, flush=True)
try:
    answer = function()
except ImportError as error:
    print(repr(error))
    sys.exit({os.EX_UNAVAILABLE})
if answer is not None and not answer:
    sys.exit(f"it returned {{answer}}")
"""

Check = tuple[str, ...] | bytes


def pack_check(check: Any, dumps: Callable[[Any], bytes]) -> Check | None:
    """Return the user's health check in the form in which it is sent to the nodes. Raises `ConfigError`."""
    if check is None or not callable(check):
        return None if check is None else tuple(check)
    try:
        return dumps(check)
    except Exception as error:  # a pickler may raise anything
        raise ConfigError(f"health_check={check!r}: can't be sent to the nodes: {error}") from error


def run_check(
    check: Check, environ: Mapping[str, str], code_path: Sequence[str], cwd: str = "", seconds: float = CHECK_SECONDS
) -> str:
    """Return why the node is unhealthy, or "". Blocks. Raises OSError if the check times out or can't run."""
    function = isinstance(check, bytes)
    process = subprocess.Popen(
        [sys.executable, "-c", _CALL] if function else check,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=dict(environ),
        cwd=cwd if can_enter(cwd) else None,
        start_new_session=True,
    )
    # `communicate` would keep all output, and wait for processes that the check has left behind.
    output, process.stdout = process.stdout, None
    assert output is not None, "it is a pipe"
    lines: deque[str] = deque(maxlen=1)
    begun = threading.Event()
    reader = threading.Thread(target=_read, args=(output, lines, begun), daemon=True)
    reader.start()
    try:
        process.communicate(pickle.dumps((list(code_path), check)) if function else None, seconds)
    except subprocess.TimeoutExpired:
        raise TimeoutError(f"it has taken longer than {seconds:g} s") from None
    finally:
        with contextlib.suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)
        if process.stdin is not None:
            process.stdin.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(1.0)  # at most: it may wait for a GPU's driver forever
        reader.join(1.0)
    if not process.returncode:
        return ""
    code = process.returncode
    how = f"killed by {signal_name(-code)}" if code < 0 else f"exit code {code}"
    why = ": ".join([how, *lines])
    if code in CANNOT_RUN_CODES or (function and not begun.is_set()):
        raise OSError(f"it can't run there: {why}")
    return why


def _read(output: IO[bytes], lines: deque[str], begun: threading.Event) -> None:
    """Keep the last line of a check's output, and notice when a function begins."""
    with output:
        for line in iter(lambda: output.readline(LINE_BYTES), b""):
            text = line.decode(errors="replace").strip()
            if text == _BEGINS:
                begun.set()
            elif text:
                lines.append(text)
