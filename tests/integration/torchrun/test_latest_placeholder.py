"""`{latest:GLOB}` and `{latest_number:GLOB}` let scripts resume that need the checkpoint as an argument."""

from __future__ import annotations

import pytest

from tests.helpers.command_lines import said

pytestmark = pytest.mark.nightly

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


#: A checkpoint has a model and a file for each rank. Rank 1 is killed before it has written its file of step 40.
RESUMES_BY_NUMBER = """
generation = os.environ["RAYLAUNCH_GENERATION"]
say(f"args-{generation}-{RANK}", sys.argv[1:])
wait_for(f"args-{generation}-{1 - int(RANK)}")
if generation == "1" and RANK == "1":
    for name in "model_000020 optim_000020_0 optim_000020_1 model_000040 optim_000040_0 model_best".split():
        Path(f"{name}.pt").touch()
    os.kill(os.getpid(), signal.SIGKILL)
elif generation != "1":
    Path(f"optim_{int(sys.argv[2]):06d}_{RANK}.pt").read_bytes()
"""


def test_a_script_that_resumes_by_a_number_falls_back_from_an_incomplete_checkpoint(two_nodes, command):
    line = "LOGS --nnodes=2 --max-restarts=3 train.py --resume-from-step {latest_number:model_*.pt}"
    run = command(line, RESUMES_BY_NUMBER)
    assert run.exit_code() == 0, run.stderr
    expected = [[], ["--resume-from-step", "40"], ["--resume-from-step", "40"], ["--resume-from-step", "20"]]
    for rank in range(2):
        assert [said(run, f"args-{generation}-{rank}") for generation in range(1, 5)] == expected
