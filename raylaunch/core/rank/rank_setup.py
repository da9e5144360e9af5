"""The steps by which a process becomes a rank: its output, CPUs, variables, working directory and progress.

A function's rank takes these steps in `FunctionRank` (`function_rank.py`). A command's rank is a fork, which takes them
in `plugins/scripts/rank_fork.py`. The fork's log files and variables are prepared by its store process, and its
working directory is chosen there too, so that the fork only has to apply the results.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import socket
from collections.abc import Mapping, Sequence
from pathlib import Path

from raylaunch import torch_private
from raylaunch.context import step_loop
from raylaunch.core.protocol.agent_socket import NOTICE_ONCE, ask_agent
from raylaunch.core.protocol.config import WorkerConfig
from raylaunch.core.protocol.control_page import STACKS_SIGNAL, control_page_path
from raylaunch.core.protocol.driver_settings import can_enter
from raylaunch.core.protocol.worker_calls import RankSettings
from raylaunch.core.rank.hooks import RankHooks
from raylaunch.core.rank.import_hooks import when_imported
from raylaunch.core.rank.progress import count_steps
from raylaunch.core.system import env, shared_folders
from raylaunch.core.system.paths import RankFiles, make_rank_folder

#: How long the agent may take to accept a message for the user, in seconds.
DELIVERY_TIMEOUT = 10.0


def create_log_files(config: WorkerConfig, rank: RankSettings) -> RankFiles:
    """Create the folder with the rank's log files. Raises OSError."""
    files = make_rank_folder(config.log_dir, rank.run_id, rank.assignment.generation, rank.assignment.rank)
    if rank.note:
        with contextlib.suppress(OSError):  # the disk is full
            shared_folders.write_text(files.stderr, f"{rank.note}\n")
    return files


def redirect_output(stdout: str, stderr: str) -> None:
    """Redirect stdout and stderr of this process to files or pseudo-terminals, also for its C libraries."""
    redirect(1, stdout, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    redirect(2, stderr, os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def redirect(descriptor: int, path: str, flags: int) -> None:
    """Open a file in place of a standard stream. As under torchrun, a rank gets no controlling terminal."""
    opened = shared_folders.opener(path, flags | os.O_NOCTTY)
    os.dup2(opened, descriptor)
    os.close(opened)


def bind_to_cpus(cpus: Sequence[int]) -> None:
    """Bind all threads of this process to these CPUs. An empty sequence changes nothing.

    Linux binds single threads, and a spare's libraries may have started their thread pools already.
    """
    if not cpus:
        return
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):  # the thread has ended meanwhile
            os.sched_setaffinity(int(thread), cpus)


def set_rank_variables(config: WorkerConfig, rank: RankSettings, *, error_file: str, gloo_interface: str) -> None:
    """Add the variables of a rank, such as RANK and MASTER_ADDR, to the environment of this process."""
    os.environ.update(
        env.rank_env(
            rank.assignment,
            run_id=rank.run_id,
            max_restarts=rank.max_restarts,
            error_file=error_file,
            virtual_local_rank=config.spec.virtual_local_rank,
            use_gpu=config.use_gpu,
            role=config.command.role,
            agent_store=not config.calls_function,
        )
    )
    os.environ.update(env.tracker_env(os.environ, rank.run_id, rank.assignment.rank))
    os.environ.setdefault("GLOO_SOCKET_IFNAME", gloo_interface)


def replace_environ(environ: Mapping[str, str]) -> None:
    """Replace the environment of this process. It is not cleared first, because other threads may be reading it."""
    for name in os.environ.keys() - environ.keys():
        del os.environ[name]
    os.environ.update(environ)


def enter_driver_directory(config: WorkerConfig, directory: str, *, fallback: str) -> None:
    """Enter the driver's working directory. Enter `fallback` if `directory` is "", or can't be entered here."""
    if not can_enter(fallback):  # Ray may have been started in another user's folder.
        fallback = os.sep
    try:
        os.chdir(directory or fallback)
    except OSError as error:
        os.chdir(fallback)
        text = (
            f"the ranks on {socket.gethostname()} ({config.host}) can't enter the driver's working directory"
            f" {directory} ({error.strerror}), so their relative paths refer to {fallback}. The same may apply to"
            " other nodes. Use absolute paths on shared storage, or send the folder with"
            " runtime_env={'working_dir': '.'}"
        )
        message = {"topic": f"working directory {directory}", "text": text}
        ask_agent(config.directory, f"{NOTICE_ONCE} {json.dumps(message)}", DELIVERY_TIMEOUT)
    os.environ["PWD"] = os.getcwd()


def publish_progress(exit_record: Path, hooks: Sequence[RankHooks]) -> None:
    """Let the agent read this process's steps and stacks, through files next to its worker's `exit_record`.

    Steps are counted by a hook of torch, once the program has imported torch.
    """
    faulthandler.register(STACKS_SIGNAL, 2, all_threads=True)
    for plugin in hooks:
        if plugin.progress_published is not None:
            plugin.progress_published(exit_record)
    path = control_page_path(exit_record)
    step_loop(path)  # now: this process is the rank, and forks of it don't take part in its agreements
    when_imported("torch", lambda: _hook_into_torch(path))


def _hook_into_torch(path: Path) -> None:
    torch_private.enable_flight_recorder()
    torch_private.separate_store_keys()
    count_steps(path)
