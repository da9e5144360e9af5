"""Defines the folders in which runs keep their records, and names them.

A *submission* is one start of a run. It writes one folder, whose name the driver chooses, and passes to the nodes:

    <root>/<run id>/<submission>/journal.jsonl, journal.metrics.json, status.json     on the driver's node
    <root>/<run id>/<submission>/generation_<n>/<rank>/                               on the rank's node

The root is `log_dir` or, by default, a directory in Ray's session directory. The link `<run id>/latest` is only for
people, because some file systems have no links. Earlier releases wrote their journals and generations, or links to
them, directly into `<run id>/`. Those files stay where they are, since such a run may still be writing them.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import filecmp
import os
import re
import shutil

from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._user_paths import local_path

#: The variable with the default of `log_dir`.
LOG_DIR = "RAYLAUNCH_LOG_DIR"
#: A subcommand sets this variable for its --log-dir, which hides the runs outside that directory.
ONLY_LOG_DIR = "RAYLAUNCH_ONLY_LOG_DIR"
#: The variable that names the Unix group whose members read each other's runs.
LOG_GROUP = "RAYLAUNCH_LOG_GROUP"

JOURNAL_FILE = "journal.jsonl"
STATUS_FILE = "status.json"

_SUBMISSION = re.compile(r"\d{8}-\d{6}-\d{6}-[0-9a-f]{4}")
_OLD_JOURNAL = re.compile(r"journal(-\d+)?\.jsonl")


def default_log_dir() -> str:
    """Return the absolute path in RAYLAUNCH_LOG_DIR, or "" if the variable isn't set. Raises `ConfigError`."""
    path = local_path(os.environ.get(LOG_DIR, ""))
    if "://" in path:
        raise ConfigError(f"{LOG_DIR} or --log-dir: {path!r} must be a directory, not a URL; mount the storage")
    return path and os.path.abspath(path)


def team_group() -> int | None:
    """Return the id of the group in RAYLAUNCH_LOG_GROUP, or None if the variable isn't set. Raises `ConfigError`."""
    import grp  # Windows lacks this module, and must get as far as `require_linux`.

    name = os.environ.get(LOG_GROUP)
    if not name:
        return None
    try:
        return int(name) if name.isdecimal() else grp.getgrnam(name).gr_gid
    except KeyError:
        raise ConfigError(f"{LOG_GROUP}={name}: this machine has no such group. Give its name or its number") from None


def new_submission() -> str:
    """Return a unique name that sorts after the names of earlier submissions. It begins with the time in UTC."""
    return f"{dt.datetime.now(dt.timezone.utc):%Y%m%d-%H%M%S-%f}-{os.urandom(2).hex()}"


def is_in_submission(journal: str) -> bool:
    """Return whether a journal lies in a submission's folder. Otherwise an earlier release has written it."""
    return bool(_SUBMISSION.fullmatch(os.path.basename(os.path.dirname(journal))))


def run_folder_of(journal: str) -> str:
    """Return the folder that has all submissions with the same id as this journal's."""
    folder = os.path.dirname(journal)
    return os.path.dirname(folder) if is_in_submission(journal) else folder


def journals_in(run_folder: str) -> list[str]:
    """Return the path of each submission's journal, oldest first. The list is empty if the folder can't be read."""
    try:
        entries = [entry.name for entry in os.scandir(run_folder) if not entry.is_symlink()]
    except OSError:
        return []
    old_journals = sorted(filter(_OLD_JOURNAL.fullmatch, entries), key=lambda name: (len(name), name))
    journals = [f"{name}/{JOURNAL_FILE}" for name in sorted(filter(_SUBMISSION.fullmatch, entries))]
    paths = [f"{run_folder}/{name}" for name in old_journals + journals]
    with contextlib.suppress(OSError):  # `scp -r` turns 45fab7c2's link to the first journal into a copy.
        if old_journals and journals and filecmp.cmp(paths[0], paths[len(old_journals)], shallow=False):
            return paths[1:]
    return paths


def make_submission_folder(folder: str) -> None:
    """Create a submission's folder and the run's folder around it, or check them. Raises OSError."""
    shared_folders.make_log_folder(os.path.dirname(folder))
    shared_folders.make_log_folder(folder)


def share_with_group(folder: str, group: int) -> None:
    """Let a group read a submission's folder, and whatever is created in it later. Raises `ConfigError`."""
    try:
        for path in (os.path.dirname(folder), folder):
            with shared_folders.own_folder(path) as checked_folder:
                os.chown(checked_folder, -1, group)
                checked_folder.chmod(checked_folder.stat().st_mode | 0o2050)
    except OSError as error:
        raise ConfigError(
            f"{LOG_GROUP}: {folder} can't be given to the group {group}: {error.strerror}. Choose a group that `id`"
            " lists, or unset the variable"
        ) from None


def rank_folder(folder: str, generation: int, rank: int) -> str:
    """Return the directory of a rank's files, given the folder of its submission."""
    return os.path.join(folder, f"generation_{generation}", str(rank))


def link_latest(folder: str) -> None:
    """Create a submission's folder, and make the run's `latest` lead to the newest submission."""
    with contextlib.suppress(OSError):
        make_submission_folder(folder)
        with shared_folders.own_folder(os.path.dirname(folder)) as run_folder:
            newest = max(filter(_SUBMISSION.fullmatch, os.listdir(run_folder)), default="")
            link = run_folder / "latest"
            # Many nodes may share the folder, and a reader would miss the link while one of them replaces it.
            if link.is_symlink() and os.readlink(link) != newest:
                link.unlink()
            link.symlink_to(newest)


def remove_old_logs(folder: str, generation: int, kept: int = 100) -> None:
    """Remove a submission's logs on this node, except for generation 1 and the `kept` most recent generations."""
    with contextlib.suppress(OSError), shared_folders.own_folder(folder) as checked_folder:
        for directory in checked_folder.glob("generation_*"):
            number = directory.name.rpartition("_")[2]
            if number.isdecimal() and 1 < int(number) <= generation - kept:
                shutil.rmtree(directory, ignore_errors=True)
