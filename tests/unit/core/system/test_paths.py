"""The folders on a node: only the user can enter the run's own, and old logs are removed."""

from __future__ import annotations

import os

import pytest

from raylaunch._internal.core.system.paths import (
    is_safe_from_renaming,
    make_rank_directory,
)
from raylaunch._internal.core.system.run_folders import new_submission, remove_old_logs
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
    earlier, latest = (tmp_path / "run" / new_submission() for _ in range(2))
    for folder in (earlier, latest):
        for generation in range(1, 13):
            make_rank_directory(str(folder), generation, 0)
    remove_old_logs(str(latest), 12, 3)
    assert {path.name for path in latest.glob("generation_*")} == {f"generation_{n}" for n in (1, 10, 11, 12)}
    assert len(list(earlier.iterdir())) == 12
