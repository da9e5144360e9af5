"""Deletes the temporary checkpoints of a library, once the whole run has succeeded.

State asks for this with `StateAction.REQUESTED_CLEANUP`. The ranks can't delete the checkpoints
themselves, because a run may still fail after a rank has exited. The driver's machine may not have the ranks' file
system. The driver therefore asks the agent on the node of rank 0.
"""

from __future__ import annotations

import contextlib
import re
import shutil
from pathlib import Path

from raylaunch._internal.core.protocol.commands import CleanupDirectory


def clean_directory(cleanup: CleanupDirectory) -> None:
    """Delete a library's subdirectories in a directory of the user. Raise `OSError` if that fails.

    The directories that didn't exist before the training are deleted too, unless the program has written to them.
    """
    directory = Path(cleanup.path)
    for path in list(directory.glob("_raylaunch*")):
        if re.fullmatch(cleanup.name_pattern, path.name):
            shutil.rmtree(path)
    for created_directory in [directory, *directory.parents][: cleanup.missing_levels]:
        with contextlib.suppress(OSError):
            created_directory.rmdir()
