"""Runs the user's health check on a node, in a process of its own: it may hang, and must leave no GPU memory in use.

The check is a command, or a function as `pack_check` in `driver.py` has pickled it.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import pickle
import signal
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from typing import IO

from raylaunch.core.node.hooks import AgentHooks, AgentServices
from raylaunch.core.protocol.commands import Process, StartWorker
from raylaunch.core.protocol.driver_settings import can_enter
from raylaunch.core.protocol.exit_record import token_of
from raylaunch.core.protocol.messages import UserMessage
from raylaunch.errors import UNHEALTHY, Ending, EndKind, short_id, signal_name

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


def hooks(agent: AgentServices) -> AgentHooks:
    """Return the hook that runs the health check, if the run has one."""
    check = agent.take_settings("health_check")
    if check is None:
        return AgentHooks()
    return AgentHooks(check_node=functools.partial(check_node, agent, check))


async def check_node(
    agent: AgentServices, check: Check, command: StartWorker, process: Process, devices: tuple[str, ...]
) -> Ending | None:
    """Run the check on a new worker's GPUs, if the coordinator has asked for that. Returns why it failed, or None."""
    if not command.check:
        return None
    stuck = await agent.free_slot(command.predecessors, f"the health check on {socket.gethostname()}")
    if stuck is not None:
        return stuck
    config = agent.config
    where = f"node {short_id(agent.node)} ({config.host})"
    environ = {**config.process_env(), "RAYLAUNCH_TOKEN": token_of(config.token, process)}
    environ["CUDA_VISIBLE_DEVICES"] = ",".join(devices)
    call = functools.partial(run_check, check, environ, config.code_path, config.command.cwd)
    try:
        bad = await asyncio.get_running_loop().run_in_executor(None, call)
    except OSError as error:
        agent.emit(UserMessage(f"no result from the health check on {where}, so the node is used: {error}"))
        return None
    message = f"{where} has failed its health check: {bad}"
    return Ending(EndKind.CANNOT_WORK, error_type=UNHEALTHY, message=message) if bad else None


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
