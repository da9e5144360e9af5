"""A run's folder tells which experiment it was, and what State has said."""

from __future__ import annotations

import subprocess
import time

from raylaunch._internal.cli.report.history import History
from raylaunch._internal.cli.report.page import page
from raylaunch._internal.cli.status import format_details
from raylaunch._internal.cli.stored_runs import statuses_in

SCRIPT = """
import os, signal, time, torch, raylaunch
with raylaunch.State({}, path="checkpoints", overhead="every_step") as state:
    loader = state.loader(range(64), 8, micro_batch_size="auto")
    for step, batches in zip(state.steps(4), loader.steps().endless()):
        for batch, weight in batches:
            if step == 3 and len(batch) > 4:
                raise torch.OutOfMemoryError("CUDA out of memory")
"""


def git(folder, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    return subprocess.check_output(["git", *identity, *arguments], cwd=folder, text=True).strip()


def test_status_and_report_show_the_command_the_commit_and_states_messages(one_node, command, tmp_path):
    git(tmp_path, "init", "--quiet")
    git(tmp_path, "add", "train.py")
    git(tmp_path, "commit", "--quiet", "--message=The first version")
    run = command("--nproc-per-node=1 LOGS train.py --rate 0.5 --api-key hunter22 <b>", SCRIPT)
    assert run.exit_code() == 0, run.stderr
    assert "Traceback" not in run.stderr

    (status,) = statuses_in(str(tmp_path / "runs"))
    report = page(History(status.journal))
    for text in (format_details(status, time.time()), report):
        assert "train.py --rate 0.5 --api-key" in text
        assert f"{git(tmp_path, 'rev-parse', 'HEAD')} (edited)" in text
        assert "State: continuing from the snapshot of step" in text
        assert "out of GPU memory with micro-batches of 8 samples" in text
    assert "\nnotes " in format_details(status, time.time()), "a resume is no warning"
    assert "<h2>Notes and warnings</h2>" in report
    assert "&lt;b&gt;" in report
    files = [file for file in (tmp_path / "runs").rglob("*") if file.is_file()]
    assert [file for file in files if b"hunter22" in file.read_bytes()] == []
