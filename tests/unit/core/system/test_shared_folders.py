"""Another user of the machine can neither redirect, read nor forge the files of a run.

The other user is real: the tests that need that user run only as root.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from raylaunch._internal import cli
from raylaunch._internal.core.coordinator.journal import Journal, encode
from raylaunch._internal.core.driver.runner import prepare_log_directory
from raylaunch._internal.core.node.reaper import kill_earlier_agents
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.paths import make_rank_directory
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.core.system.run_folders import new_submission, remove_old_logs
from raylaunch._internal.core.system.shared_folders import UntrustedPathError
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.status import driver_files as status_files
from raylaunch._internal.plugins.status.coordinator import Activity
from tests.helpers.specs import make_status
from tests.helpers.submissions import submit

OTHER = 65534
#: The user of the tests in which root's privileges would hide a fault.
ORDINARY = 65533
SUBMISSION = new_submission()

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="becomes another user")


def other_user(script: str, folder: Path) -> bool:
    """Run a shell script as the other user. Return whether it has succeeded."""
    ended = subprocess.run(["sh", "-ec", script], cwd=folder, user=OTHER, group=OTHER, extra_groups=(), check=False)
    return ended.returncode == 0


@contextlib.contextmanager
def as_user(user: int) -> Iterator[None]:
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(0)


def mode_of(path: Path | str) -> int:
    return stat.S_IMODE(os.stat(path).st_mode)


@pytest.fixture
def shared(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder to which all users can write, as to Ray's. Other users can't reach pytest's own folders."""
    monkeypatch.setattr(shared_folders, "_trusted_users", set())
    umask = os.umask(0o022)
    folder = Path(tempfile.mkdtemp(dir="/tmp"))
    folder.chmod(0o777)
    yield folder
    os.umask(umask)
    shutil.rmtree(folder)


@pytest.fixture
def ray_session_dir(empty_machine: Path, shared: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Ray's session directory of this user's cluster, which has ended."""
    monkeypatch.setenv("RAY_TMPDIR", str(shared))
    folder = shared / "ray" / "session_2026-01-01_1"
    for path in (folder.parent, folder, folder / "logs"):
        path.mkdir()
        path.chmod(0o777)
    return folder


@pytest.fixture
def thesis(tmp_path: Path) -> Iterator[Path]:
    """A file that the other user wants to damage. It and its folder must be unchanged after the test."""
    path = tmp_path / "home" / "thesis.txt"
    path.parent.mkdir()
    path.write_text("precious")
    yield path
    assert path.read_text() == "precious"
    assert os.listdir(path.parent) == [path.name]


@needs_root
@pytest.mark.parametrize(
    "plant",
    [
        "mkdir folder; ln -s {thesis} folder/file",
        "ln -s {thesis.parent} folder",
        "mkdir folder; mkfifo -m 666 folder/file",
        "mkdir folder; echo forged >folder/file",
    ],
)
def test_planted_entries_are_neither_read_nor_written(shared, thesis, plant):
    assert other_user(plant.format(thesis=thesis), shared)
    for mode in ("r", "w", "a"):
        with pytest.raises(UntrustedPathError, match=f"{shared}/folder"):
            open(shared / "folder" / "file", mode, opener=shared_folders.opener)


def test_a_hard_link_in_a_shared_folder_is_not_written(shared):
    (shared / "thesis.txt").write_text("precious")
    os.link(shared / "thesis.txt", shared / "file")
    with pytest.raises(UntrustedPathError):
        shared_folders.write_text(shared / "file", "")
    assert (shared / "thesis.txt").read_text() == "precious"


@needs_root
def test_a_runs_folder_is_private(shared):
    """The user's own link works, below a folder of the other user, who may have created /tmp/ray."""
    assert other_user("mkdir -m 777 ray", shared)
    with as_user(ORDINARY):
        (shared / "big-disk").mkdir()
        (shared / "ray" / "logs").symlink_to("../big-disk")
        journal = Journal(str(shared / "ray" / "logs" / "driver"), "driver")
        journal.close()
        files = make_rank_directory(f"{shared}/ray/logs/node/{SUBMISSION}", 1, 0)
        status_files.write(str(shared), make_status("job"))
        status = status_files.path_of(str(shared), "job")
    for path in (journal.path, files.stdout, status):
        assert os.path.isfile(path)
        assert not other_user(f"cat {path}", shared)
    assert mode_of(shared / "big-disk" / "driver") == mode_of(shared / "big-disk" / "node") == 0o700


@needs_root
def test_an_administrators_link_works(shared):
    """No third user can have planted this link, because only its owner can write to the folders above."""
    shared.chmod(0o755)
    (shared / "data").mkdir()
    os.chown(shared / "data", OTHER, OTHER)
    assert other_user("mkdir -m 777 disk; ln -s disk scratch", shared / "data")
    make_rank_directory(f"{shared}/data/scratch/job/{SUBMISSION}", 1, 0)
    assert mode_of(shared / "data" / "disk" / "job") == 0o700


@needs_root
def test_a_file_system_may_show_another_owner(shared):
    """As NFS does with root_squash, setfsuid gives root's new files to another user."""
    program = f"""
import ctypes
from raylaunch._internal.core.system import paths, shared_folders
ctypes.CDLL(None).setfsuid({OTHER})
for rank in range(2):
    files = paths.make_rank_directory("{shared}/job/{SUBMISSION}", 1, rank)
    shared_folders.write_text(files.stdout, "step 1")
    assert shared_folders.read_bytes(files.stdout) == b"step 1"
"""
    subprocess.run([sys.executable, "-c", program], check=True)
    assert (shared / "job").stat().st_uid == OTHER


@needs_root
@pytest.mark.parametrize(
    "plant",
    [
        "ln -s {thesis.parent} raylaunch",
        "mkdir raylaunch; ln -s {thesis.parent} raylaunch/job",
        "mkdir -p raylaunch/job",
    ],
)
def test_a_planted_log_folder_is_refused(ray_session_dir, thesis, plant):
    assert other_user(plant.format(thesis=thesis), ray_session_dir / "logs")
    root = str(ray_session_dir / "logs" / "raylaunch")
    with pytest.raises(ConfigError, match=r"another user.*log_dir"):
        prepare_log_directory(str(ray_session_dir), f"{root}/job/{SUBMISSION}")
    with pytest.raises(UntrustedPathError):
        make_rank_directory(f"{root}/job/{SUBMISSION}", 1, 0)


@needs_root
def test_old_logs_are_not_removed_through_a_link(shared, tmp_path):
    (tmp_path / SUBMISSION / "generation_2").mkdir(parents=True)
    make_rank_directory(f"{shared}/job/{SUBMISSION}", 1, 0)
    assert other_user(f"mv job moved; ln -s {tmp_path} job", shared)
    remove_old_logs(f"{shared}/job/{SUBMISSION}", generation=9, kept=1)
    assert (tmp_path / SUBMISSION / "generation_2").exists()


@needs_root
@pytest.mark.parametrize(("driver", "umask", "mode"), [(0, 0o022, 0o700), (ORDINARY, 0o000, 0o777)])
def test_a_driver_shares_the_folder_with_rays_user(shared, driver, umask, mode):
    assert other_user("mkdir -m 777 session", shared)
    os.umask(umask)
    folder = f"{shared}/logs/job/{SUBMISSION}"
    with as_user(driver):
        prepare_log_directory(str(shared / "session"), folder)
    shared_folders.trust(driver)  # as an agent does
    with as_user(OTHER):
        files = make_rank_directory(folder, 1, 0)
    with as_user(driver):
        assert shared_folders.read_bytes(files.stdout) == b""
    assert mode_of(folder) == mode


@needs_root
@pytest.mark.parametrize(
    "plant",
    ["mkdir raylaunch-status; ln -s {thesis} raylaunch-status/job.json.tmp", "ln -s {thesis.parent} raylaunch-status"],
)
def test_a_planted_status_folder_causes_only_a_warning(ray_session_dir, thesis, plant, caplog):
    assert other_user(plant.format(thesis=thesis), ray_session_dir)
    status_files.prepare(str(ray_session_dir))
    status_files.write(str(ray_session_dir), make_status("job"))
    assert "another user" in caplog.text
    assert status_files.may_be_incomplete(str(ray_session_dir))  # commands ask the cluster instead


def test_a_status_is_not_written_through_a_link(ray_session_dir, thesis):
    status_files.directory_of(str(ray_session_dir)).mkdir()
    for name in ("job.json.tmp", "job.json"):
        (status_files.directory_of(str(ray_session_dir)) / name).symlink_to(thesis)
    status_files.write(str(ray_session_dir), make_status("job"))
    assert [status.run for status in status_files.read_all(str(ray_session_dir))] == ["job"]


@needs_root
def test_commands_ignore_planted_statuses_journals_and_logs(ray_session_dir, shared, thesis, capsys):
    logs = ray_session_dir / "logs" / "raylaunch"
    mine = make_status("mine", Activity.FINISHED, journal=str(logs / "mine" / "journal.jsonl"))
    status_files.write(str(ray_session_dir), mine)
    status_files.directory_of(str(ray_session_dir)).chmod(0o777)
    (shared / "forged.json").write_text(encode(make_status("forged", Activity.FINISHED)))
    script = f"""
        cp {shared}/forged.json raylaunch-status
        mkfifo raylaunch-status/blocks.json
        mkdir -p {logs}/mine/generation_1/0 {logs}/forged
        echo forged >{logs}/mine/generation_1/0/stdout.log
        mkfifo {logs}/mine/journal.jsonl
        echo forged >{logs}/forged/journal.jsonl
    """
    assert other_user(script, ray_session_dir)
    assert cli.main(["status", "--json"]) == 0
    assert [status["run"] for status in json.loads(capsys.readouterr().out)] == ["mine"]
    for command in ("logs", "report", "replay"):
        assert cli.main([command, "mine"]) == 2
        shown = capsys.readouterr()
        assert not shown.out
        assert "another user" in shown.err
    assert cli.main(["report", "forged"]) == 2
    assert "neither a journal nor a run" in capsys.readouterr().err


@needs_root
@pytest.mark.parametrize("is_shared", [False, True])
def test_a_team_reads_only_the_runs_that_were_shared(shared, empty_machine, monkeypatch, capsys, is_shared):
    team = os.getegid()  # Both users keep this group.
    shared.chmod(0o1777)
    monkeypatch.chdir(shared)
    with as_user(ORDINARY):
        submit(shared, "theirs", "their output", Activity.FINISHED, team_group=team if is_shared else None)
    assert not other_user("cat theirs/latest/journal.jsonl", shared)  # This user isn't in the team.
    monkeypatch.setenv("RAYLAUNCH_LOG_DIR", str(shared))
    assert cli.main(["status", "theirs"]) == 2
    assert "RAYLAUNCH_LOG_GROUP" in capsys.readouterr().err

    monkeypatch.setenv("RAYLAUNCH_LOG_GROUP", str(team))
    cli.main(["logs", "absent", "--log-dir", str(empty_machine)])  # Another user may be unable to import the modules.
    with as_user(OTHER):
        codes = [cli.main([command, "theirs"]) for command in ("status", "logs")]
    assert codes == ([0, 0] if is_shared else [2, 2])
    assert ("their output" in capsys.readouterr().out) == is_shared


@needs_root
def test_an_agent_ignores_a_planted_folder_of_its_predecessor(shared):
    """The folder's name was visible in /tmp. Its files name the processes that the next agent kills."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as bystander:
        assert other_user(f"mkdir earlier; echo {bystander.pid} {start_time(bystander.pid)} >earlier/agent", shared)
        kill_earlier_agents({"run-1": str(shared / "earlier")}, grace_seconds=0.0)
    assert bystander.returncode == 0
