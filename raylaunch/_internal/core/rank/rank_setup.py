"""Functions that set up a new rank's output, CPU affinity, environment, working directory and progress reporting.

Both kinds of rank share these functions. A worker that runs a function calls them in its own process
(`workers/function_rank.py`). For a script, the work is split between two processes. The worker, which hosts the
TCPStore, prepares the environment and the working directory. The forked process that runs the script
then applies these settings (`workers/forks/rank_fork.py`).
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from raylaunch._internal.core.plugin_loader import do_nothing
from raylaunch._internal.core.protocol.agent_socket import MESSAGE_TIMEOUT, show_message
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_link import Request, control_page_path
from raylaunch._internal.core.protocol.worker_calls import RankSettings
from raylaunch._internal.core.rank import output_relay
from raylaunch._internal.core.rank.current import step_loop
from raylaunch._internal.core.rank.hooks import RankHooks
from raylaunch._internal.core.rank.progress import count_steps
from raylaunch._internal.core.rank.server import Handler, start_server
from raylaunch._internal.core.system import env, host_names, shared_folders
from raylaunch._internal.core.system.import_hooks import when_imported
from raylaunch._internal.core.system.paths import can_enter
from raylaunch._internal.private_apis import torch_private


def redirect_output(stdout: str, stderr: str) -> None:
    """Redirect this process's stdout and stderr to files or pseudo-terminals, including the output of C libraries."""
    with contextlib.suppress(OSError):  # The disk may have failed just now. The output then stays where it is.
        redirect(1, stdout, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
        redirect(2, stderr, os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def relay_output(directory: str, *, logs: Sequence[int] = (1, 2)) -> None:
    """Insert a relay (`output_relay.py`) between this process and the log files with the descriptors in `logs`.

    `directory` is the agent's directory. If the relay can't start, this process keeps writing to the files itself.
    """
    readers, writers = zip(*(os.pipe() for _ in logs), strict=True)
    package_parent = str(Path(__file__).parents[4])
    pairs = [f"{reader}:{log}" for reader, log in zip(readers, logs, strict=True)]
    command = [sys.executable, "-BIS", output_relay.__file__, package_parent, directory, *pairs]
    # With these variables, or in the rank's session, the relay would be killed together with the rank.
    environ = {name: value for name, value in os.environ.items() if not name.startswith("RAYLAUNCH_")}

    with contextlib.suppress(OSError, subprocess.CalledProcessError):
        subprocess.check_call(
            command, stdin=subprocess.DEVNULL, pass_fds=(*readers, *logs), start_new_session=True, env=environ
        )
        for log, writer in zip(logs, writers, strict=True):
            if not os.isatty(log):  # The agent writes the log of a pseudo-terminal.
                os.dup2(writer, log, inheritable=os.get_inheritable(log))
    for pipe_end in (*readers, *writers):
        os.close(pipe_end)


def redirect(descriptor: int, path: str, flags: int) -> None:
    """Make a file descriptor refer to the file at `path`.

    If the file is a terminal, it doesn't become the controlling terminal. A rank has none under torchrun either.
    """
    new_descriptor = shared_folders.opener(path, flags | os.O_NOCTTY)
    os.dup2(new_descriptor, descriptor)
    os.close(new_descriptor)


def bind_to_cpus(cpus: Sequence[int]) -> None:
    """Bind all threads of this process to these CPUs. An empty sequence changes nothing.

    CPU affinity is a property of each thread, and libraries may have started thread pools before the promotion.
    """
    if not cpus:
        return
    for thread_id in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):  # The thread has exited in the meantime.
            os.sched_setaffinity(int(thread_id), cpus)


def set_rank_variables(config: WorkerConfig, rank: RankSettings, *, error_file: str, gloo_interface: str) -> None:
    os.environ.update(
        env.rank_env(
            rank.assignment,
            run_id=config.spec.run_id,
            max_restarts=config.spec.max_restarts,
            error_file=error_file,
            virtual_local_rank=config.spec.virtual_local_rank,
            use_gpu=config.use_gpu,
            role=config.command.role,
            agent_store=not config.calls_function,
        )
    )
    if rank.assignment.master_hostname:
        os.environ["MASTER_ADDR"] = host_names.name_for_url(
            rank.assignment.master_addr,
            hostname=rank.assignment.master_hostname,
            is_only_node=rank.assignment.num_nodes == 1,
        )
    os.environ.update(env.tracker_env(os.environ, config.spec.run_id, rank.assignment.rank))
    os.environ.setdefault("GLOO_SOCKET_IFNAME", gloo_interface)


def replace_environ(environ: Mapping[str, str]) -> None:
    """Replace the environment of this process. It is not cleared first, because other threads may be reading it."""
    for name in os.environ.keys() - environ.keys():
        del os.environ[name]
    os.environ.update(environ)
    time.tzset()  # libc has already read TZ.


def enter_driver_directory(config: WorkerConfig, directory: str, *, fallback: str) -> None:
    """Change to `directory`, which is the driver's working directory.

    If `directory` is empty, change to `fallback`. If it is inaccessible on this node, do the same and warn the user.
    """
    if not can_enter(fallback):  # Ray may have been started in another user's directory.
        fallback = os.sep
    try:
        os.chdir(directory or fallback)
    except OSError as error:
        os.chdir(fallback)
        text = (
            f"the ranks on {socket.gethostname()} ({config.host}) can't enter the driver's working directory"
            f" {directory} ({error.strerror}), so their relative paths refer to {fallback}. The same may apply to"
            " other nodes. Use absolute paths on shared storage, or upload the directory with"
            " runtime_env={'working_dir': '.'}"
        )
        show_message(config.directory, text, topic=f"working directory {directory}", seconds=MESSAGE_TIMEOUT)

    # A shell's PWD may lead to the directory through symbolic links. Keep such a value, as torchrun 2.13 does.
    current_directory = os.getcwd()
    pwd = os.environ.get("PWD", "")
    is_pwd_valid = os.path.isabs(pwd) and os.path.realpath(pwd) == current_directory
    if not is_pwd_valid:
        os.environ["PWD"] = current_directory


def publish_progress(
    exit_record: Path, hooks: Sequence[RankHooks], *, on_exit: Callable[[], None] = do_nothing
) -> None:
    """Make this process's step count available to the agent, and start the server for the node's requests.

    `on_exit` carries out the request to exit. This function doesn't import torch. Step counting begins when the program
    imports it.
    """
    handlers: dict[Request, Handler] = {}
    for plugin in hooks:
        plugin.progress_published(exit_record)
        handlers.update(plugin.handlers)
    with contextlib.suppress(OSError):  # The disk may be full, for example. The rank can train anyway.
        start_server(exit_record, handlers, on_exit=on_exit)

    path = control_page_path(exit_record)
    # Create the StepLoop now, so that it records this process as the rank, and not a child that is forked later.
    step_loop(path)
    when_imported("torch", lambda: _hook_into_torch(path))


def _hook_into_torch(path: Path) -> None:
    torch_private.enable_flight_recorder()
    torch_private.separate_store_keys()
    count_steps(path)
