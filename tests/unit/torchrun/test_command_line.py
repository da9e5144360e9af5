"""`raylaunch run` without a cluster: what is refused before it connects, and with which exit code."""

from __future__ import annotations

import re
import sys
from concurrent.futures import ThreadPoolExecutor

from raylaunch._internal.torchrun.run_command import main
from tests.helpers.messages import message_pattern


def test_an_argument_outside_utf_8_is_refused(capsys):
    assert main(["train.py", "caf\udce9"]) == 2
    assert "'caf\\udce9': must be UTF-8" in capsys.readouterr().err


def test_an_idle_pool_of_the_caller_does_not_end_the_process():
    with ThreadPoolExecutor(thread_name_prefix="asyncio") as pool:
        assert pool.submit(main, ["train.py", "caf\udce9"]).result() == 2


def test_a_missing_working_directory_is_reported(tmp_path, monkeypatch, capsys):
    folder = tmp_path / "gone"
    folder.mkdir()
    monkeypatch.chdir(folder)
    folder.rmdir()
    assert main(["train.py"]) == 2
    assert "working directory" in capsys.readouterr().err


def test_a_closed_stderr_does_no_harm(monkeypatch):
    """The shell closes it with `2>&-`. Ray doesn't start without one."""
    monkeypatch.setattr(sys, "stderr", None)
    assert main(["--standalone", "--nproc-per-node=none", "train.py"]) == 2
    with sys.stderr as replacement:
        assert replacement.writable()


def test_a_missing_cluster_is_named(monkeypatch, capsys):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:1")
    assert main(["train.py"]) == 1
    assert re.search(message_pattern("RAY_ADDRESS=127.0.0.1:1: ... cluster"), capsys.readouterr().err)


def test_a_line_that_ray_would_refuse_starts_no_ray(capsys):
    assert main(["--standalone", "--label-selector", "zone=in(", "train.py"]) == 2
    errors = capsys.readouterr().err
    assert "--label-selector=zone=in(: " in errors
    assert "without effect" not in errors


def test_a_missing_script_starts_no_ray(tmp_path, capsys):
    script = tmp_path / "missing.py"
    assert main(["--standalone", str(script)]) == 2
    assert capsys.readouterr().err.count(f"no script {script}") == 1
