"""What a successful run with `--resume-trainer` deletes."""

from __future__ import annotations

import os

from raylaunch._internal.core.node.cleanup_directories import clean_directory
from raylaunch._internal.core.protocol.commands import CleanupDirectory
from raylaunch.integrations._calls import COPY_NAME_PATTERN


def test_the_copies_of_all_calls_are_deleted_and_nothing_else(tmp_path):
    ours = ["_raylaunch", "_raylaunch-2", "_raylaunch-3-0123abcd", "_raylaunch-fallback", "_raylaunch-fallback-2"]
    others = ["_raylaunch-backup", "checkpoint-2"]
    for name in ours + others:
        (tmp_path / name / "contents").mkdir(parents=True)
    clean_directory(CleanupDirectory(path=str(tmp_path), missing_levels=1, name_pattern=COPY_NAME_PATTERN))
    assert sorted(os.listdir(tmp_path)) == others


def test_only_the_directories_that_did_not_exist_are_deleted(tmp_path):
    (tmp_path / "runs" / "out" / "_raylaunch").mkdir(parents=True)
    clean_directory(
        CleanupDirectory(path=str(tmp_path / "runs" / "out"), missing_levels=2, name_pattern=COPY_NAME_PATTERN)
    )
    assert os.listdir(tmp_path) == []
