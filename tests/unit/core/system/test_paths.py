"""The folders on a node: only the user can enter the run's own, and old logs are removed."""

from __future__ import annotations

import os

import pytest

from raylaunch._internal.core.system.paths import (
    is_safe_from_renaming,
    make_rank_directory,
    remove_old_logs,
)
from raylaunch._internal.core.system.shared_folders import make_private


def test_a_private_folder_is_this_users_alone(tmp_path):
    path = str(tmp_path / "run")
    made = make_private(path)
    assert made == make_private(path) == path
    assert os.stat(made).st_mode & 0o777 == 0o700
    os.chmod(made, 0o755)
    with pytest.raises(PermissionError, match="run"):
        make_private(path)


def test_a_private_folder_may_inherit_the_group_of_its_parent(tmp_path):
    tmp_path.chmod(0o2775)
    assert os.stat(make_private(str(tmp_path / "run"))).st_mode & 0o777 == 0o700


def test_a_folder_where_others_can_rename_isnt_safe(tmp_path):
    assert is_safe_from_renaming(str(tmp_path))
    tmp_path.chmod(0o777)
    assert not is_safe_from_renaming(str(tmp_path))


def test_the_first_and_last_logs_are_kept(tmp_path):
    for run in ("mine", "other"):
        for generation in range(1, 13):
            make_rank_directory(str(tmp_path), run, generation, 0)
    remove_old_logs(str(tmp_path), "mine", 12, 3)
    assert {path.name for path in (tmp_path / "mine").iterdir()} == {f"generation_{kept}" for kept in (1, 10, 11, 12)}
    assert len(list((tmp_path / "other").iterdir())) == 12


def test_an_earlier_runs_logs_are_kept(tmp_path):
    """A job that continues under its id begins with generation 1 again."""
    first = make_rank_directory(str(tmp_path), "same", 1, 0)
    with open(first.stdout, "w") as file:
        file.write("step 1")
    second = make_rank_directory(str(tmp_path), "same", 1, 0)
    assert os.path.getsize(second.stdout) == 0
    (kept,) = (tmp_path / "same" / "generation_1" / "0").glob("stdout.log.*")
    assert kept.read_text() == "step 1"
