"""Creates the log files of a new rank, so that the log directory can neither fail nor stall the rank's start.

The agent creates the files, because a rank that hangs in a file system may survive SIGKILL, and keep its GPU. If the
log directory fails or doesn't answer, the rank gets files in the agent's directory, which are removed with the agent.
The console and the explanations of failures read those files like any others. Each generation tries `log_dir` again.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable

from raylaunch._internal.core.node.worker import WorkerFailedError
from raylaunch._internal.core.protocol.commands import Assignment
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.core.protocol.worker_calls import unhealthy_node_ending
from raylaunch._internal.core.system.background import call_within
from raylaunch._internal.core.system.paths import NO_RANK_FILES, RankFiles, describe_log_error, make_rank_directory

#: How long a new rank waits for the log directory, in seconds.
CREATION_TIMEOUT = 10.0
#: The errors that a wrong `log_dir` causes. In the first generation, they make the node unfit.
_MISTAKES = (PermissionError, NotADirectoryError, FileNotFoundError)


async def create_log_files(
    config: WorkerConfig, assignment: Assignment, *, emit: Callable[[UserMessage], None]
) -> RankFiles:
    """Create a rank's files wherever that is possible. Raises `WorkerFailedError` if `log_dir` is a mistake."""
    place = (assignment.generation, assignment.rank)
    seconds = min(CREATION_TIMEOUT, config.spec.timeouts.start / 2)
    try:
        return await asyncio.to_thread(call_within, seconds, make_rank_directory, config.log_folder, *place)
    except OSError as error:
        problem = describe_log_error(config.log_dir, error)
        if assignment.generation == 1 and isinstance(error, _MISTAKES):
            raise WorkerFailedError(unhealthy_node_ending(config.host, problem)) from error

    text = (
        f"on {socket.gethostname()}, {problem}. Training continues, but the logs of generation {assignment.generation}"
        " won't be kept. Each restart tries the directory again"
    )
    emit(UserMessage(text, topic="no log files"))
    try:
        return make_rank_directory(os.path.join(config.directory, "logs"), *place)
    except OSError:  # Both directories may be on the same disk.
        return NO_RANK_FILES
