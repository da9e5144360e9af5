"""Runs the user's health check on a node. The node agent calls this module when it starts a worker.

The check is either a command line or a pickled function (see `pack_check` in `driver.py`). Both run in a subprocess,
because a check may hang, and because it must not leave any GPU memory allocated.

A check can pass, fail, or be inconclusive. A check that hangs has failed, as a broken GPU often blocks its callers.
A check is inconclusive if it can't run at all, for example because a module is missing. An inconclusive check causes a
warning, and the run continues to use the node.
"""

from __future__ import annotations

import asyncio
import functools
import os
import pickle
import socket
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from typing import IO

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices
from raylaunch._internal.core.node.processes import find_session_members, kill_tree
from raylaunch._internal.core.node.worker import WorkerFailedError
from raylaunch._internal.core.protocol.commands import Process, StartWorker
from raylaunch._internal.core.protocol.exit_record import worker_token
from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.core.system.paths import can_enter
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.failures.signals import signal_name
from raylaunch._internal.text import short_id

#: How long a health check may take, in seconds.
CHECK_SECONDS = 60.0
#: The maximum length of the output line that is quoted when a check fails, in bytes.
MAX_LINE_BYTES = 1000

#: The exit codes which mean that the check couldn't run: a module is missing, or a shell can't execute the command.
CANNOT_RUN_CODES = frozenset({os.EX_UNAVAILABLE, 126, 127})

#: The subprocess prints this line just before it calls the check function. If the subprocess fails earlier, the cause
#: is the Python installation or the pickle, not the node's health.
_START_MARKER = "raylaunch: the health check begins"
#: The program that calls a check function. The function may return a tensor or a NumPy value instead of a bool.
_RUNNER_PROGRAM = f"""\
import pickle, sys
path, function = pickle.load(sys.stdin.buffer)
sys.path[:] = path
function = pickle.loads(function)
print({_START_MARKER!r}, flush=True)
try:
    answer = function()
except ImportError as error:
    print(repr(error))
    sys.exit({os.EX_UNAVAILABLE})
if answer is not None and not answer:
    sys.exit(f"the check returned {{answer}}")
"""

#: A health check as the agent receives it: a command line, or a pickled function.
Check = tuple[str, ...] | bytes


class HealthCheckFailedError(Exception):
    """The health check ran, and found the node unhealthy."""


def hooks(agent: AgentServices) -> AgentHooks:
    check = agent.take_settings("health_check")
    if check is None:
        return AgentHooks()
    return AgentHooks(check_node=functools.partial(check_node, agent, check))


async def check_node(
    agent: AgentServices, check: Check, command: StartWorker, process: Process, devices: tuple[str, ...]
) -> Ending | None:
    """Run the health check on the GPUs of a new worker, if the coordinator has requested a check.

    Returns None if the worker may be used, and otherwise the `Ending` to report for the worker.
    """
    if not command.check:
        return None
    try:
        await agent.wait_for_gpu_release(command.predecessors, f"the health check on {socket.gethostname()}")
    except WorkerFailedError as failure:
        return failure.ending

    config = agent.config
    node_name = f"node {socket.gethostname()} ({config.host}, id {short_id(agent.node)})"
    environ = {
        **config.process_env(),
        "RAYLAUNCH_TOKEN": worker_token(config.token, process),
        "CUDA_VISIBLE_DEVICES": ",".join(devices),
    }
    call = functools.partial(run_check, check, environ, config.import_path(), config.command.cwd)
    try:
        await asyncio.get_running_loop().run_in_executor(None, call)
    except HealthCheckFailedError as error:
        message = f"{node_name} has failed its health check: {error}"
        return Ending(EndKind.CANNOT_WORK, message=message, _cause=Cause.UNHEALTHY_NODE)
    except OSError as error:
        agent.emit(UserMessage(f"health check on {node_name} was inconclusive, so the node stays in use: {error}"))
    return None


def run_check(
    check: Check, environ: Mapping[str, str], import_path: Sequence[str], cwd: str = "", seconds: float = CHECK_SECONDS
) -> None:
    """Run a health check in a subprocess, and block until the check finishes or `seconds` have passed.

    Raises:
        HealthCheckFailedError: the node is unhealthy, or the check has timed out.
        OSError: the check is inconclusive, because it couldn't run.
    """
    is_function = isinstance(check, bytes)
    process = subprocess.Popen(
        # No shell runs the command line, so nothing else would expand "~".
        [sys.executable, "-c", _RUNNER_PROGRAM] if isinstance(check, bytes) else list(map(os.path.expanduser, check)),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=dict(environ),
        cwd=cwd if can_enter(cwd) else None,
        start_new_session=True,
    )

    # Take the pipe away from `communicate`, which would buffer all output, and would wait for any background processes
    # that the check leaves behind.
    output = process.stdout
    process.stdout = None
    assert output is not None, "stdout is a pipe"
    last_line: deque[str] = deque(maxlen=1)
    function_started = threading.Event()
    reader = threading.Thread(target=_read_output, args=(output, last_line, function_started), daemon=True)
    reader.start()

    try:
        stdin_data = pickle.dumps((list(import_path), check)) if is_function else None
        process.communicate(stdin_data, timeout=seconds)
    except subprocess.TimeoutExpired:
        if is_function and not function_started.is_set():  # A slow file system delays the imports on all nodes alike.
            raise TimeoutError(f"the check's modules weren't imported after {seconds:g} s") from None
        raise HealthCheckFailedError(f"the check timed out after {seconds:g} s") from None
    finally:
        # A process that is blocked in the GPU driver may never exit, even after SIGKILL.
        kill_tree(lambda: find_session_members([process.pid])[process.pid], seconds=1.0)
        process.poll()
        if process.stdin is not None:
            process.stdin.close()
        reader.join(1.0)

    exit_code = process.returncode
    if not exit_code:
        return
    status = f"killed by {signal_name(-exit_code)}" if exit_code < 0 else f"exit code {exit_code}"
    reason = ": ".join([status, *last_line])
    failed_before_call = is_function and not function_started.is_set()
    if exit_code in CANNOT_RUN_CODES or failed_before_call:
        raise OSError(f"the check can't run on this node: {reason}")
    raise HealthCheckFailedError(reason)


def _read_output(output: IO[bytes], last_line: deque[str], function_started: threading.Event) -> None:
    """Read a check's output, keeping its last non-empty line. Set `function_started` on seeing the start marker."""
    with output:
        for line in iter(lambda: output.readline(MAX_LINE_BYTES), b""):
            text = line.decode(errors="replace").strip()
            if text == _START_MARKER:
                function_started.set()
            elif text:
                last_line.append(text)
