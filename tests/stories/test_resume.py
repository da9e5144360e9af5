"""`{latest:GLOB}` lets scripts resume that need the checkpoint as an argument."""

from __future__ import annotations

import signal

from command_lines import said

#: In generation 1, the last rank saves on SIGTERM, slowly, and is killed while it writes a second checkpoint.
SAVES_LATE = """
generation = os.environ["RAYLAUNCH_GENERATION"]
say(f"args-{generation}-{RANK}", sys.argv[1:])
if generation == "1" and RANK == "1":
    def save(*_):
        time.sleep(1)
        Path("step-9").write_text("whole")
        Path("step-10").touch()
        os._exit(1)
    signal.signal(signal.SIGTERM, save)
    say("trains")
    time.sleep(1000)
elif generation == "1":
    wait_for("trains")
    os._exit(1)
elif not Path(sys.argv[2]).read_text():
    wait_for(f"args-{generation}-{1 - int(RANK)}")
    os._exit(1)
"""


def test_all_ranks_resume_from_what_an_old_rank_on_another_node_has_saved(two_nodes, command):
    run = command("LOGS --nnodes=2 --max-restarts=3 train.py --resume {latest:step-*} {a:1}", SAVES_LATE)
    assert run.exit_code() == 0, run.stderr
    expected = [[], ["--resume", "step-10"], ["--resume", "step-10"], ["--resume", "step-9"]]
    for rank in range(2):
        got = [said(run, f"args-{generation}-{rank}") for generation in range(1, 5)]
        assert got == [[*args, "{a:1}"] for args in expected]
    assert any("step-10" in line and "step-9" in line for line in run.stderr.splitlines())


#: Simulates a file system that hangs. The store process imports it as `sitecustomize`.
HANGS = """
import os, pathlib, time
def listdir(path=".", listdir=os.listdir):
    if str(path).endswith("/hangs"):
        pathlib.Path(os.environ["OUT"], "listing").touch()
        time.sleep(1000)
    return listdir(path)
os.listdir = listdir
"""


def test_a_run_can_be_stopped_while_the_file_system_hangs(one_node, command, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(HANGS)
    line = "LOGS --num-workers=2 --shutdown-timeout=1000 train.py --resume={latest:hangs/*}"
    run = command(line, "say('started')", PYTHONPATH=str(tmp_path))
    run.wait_for("listing")
    run.signal(signal.SIGTERM)
    assert run.exit_code() == 143, run.stderr
    assert not (run.out / "started").exists()


def test_a_folder_that_cannot_be_read_fails_the_generation(one_node, command, tmp_path):
    (tmp_path / "loop").symlink_to("loop")
    run = command("LOGS --num-workers=1 train.py --resume={latest:loop/*}", "say('started')")
    assert run.exit_code() == 1, run.stderr
    assert str(tmp_path / "loop") in run.stderr
    assert not (run.out / "started").exists()
