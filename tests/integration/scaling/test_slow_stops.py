"""A stop waits for a save that takes longer than the grace period. test_stop_deadline.py has the decisions."""

from __future__ import annotations

import os
import signal
import time

import pytest

import raylaunch
from tests.helpers.command_lines import PRELUDE, CommandLine
from tests.helpers.harness import cli, eventually

PROGRAMS = """
import raylaunch

def validate():
    say("validating")
    wait_for("go")

def with_state(path=str(OUT / "checkpoints")):
    with raylaunch.State({"value": 0}, path=path) as state:
        for step in state.steps(100):
            if step == 3:
                validate()

def without_path():
    with_state(path=None)

def after_the_loop():
    with raylaunch.State({"value": 0}, path=OUT / "checkpoints") as state:
        for _ in state.steps(3):
            pass
    validate()

def with_slow_setup():
    if raylaunch.get_context().restart_count:
        validate()
    with raylaunch.State({"value": 0}, path=OUT / "checkpoints", overhead="every_step") as state:
        for step in state.steps(100):
            time.sleep(0.1)
            if step == 20:
                os.kill(os.getpid(), signal.SIGKILL)

def loop(save):
    step = 0
    while raylaunch.get_context().between_steps(step, save=save):
        say("validating")
        time.sleep(0.1)
        step += 1

def with_slow_save():
    loop(lambda: (wait_for("go"), say("saved")))

def after_its_own_loop():
    for step in range(3):
        raylaunch.get_context().between_steps(step, 3, save=lambda: None)
    say("validating")
    wait_for("go")
    say("saved")

def deadlocked_after_its_own_loop():
    raylaunch.get_context().between_steps(0, 1, save=lambda: None)
    say("validating")
    time.sleep(1000)

def hung_during_a_stalled_write():
    from raylaunch.state._saving.checkpoints.storage import CheckpointStore
    write = CheckpointStore.write
    os.mkfifo(OUT / "storage")
    CheckpointStore.write = lambda *arguments: (say("writing"), (OUT / "storage").read_text(), write(*arguments))
    with raylaunch.State({"value": 0}, path=OUT / "checkpoints", save_interval_seconds=1) as state:
        for _ in state.steps(10**9):
            if (OUT / "writing").exists():
                say("validating")
                time.sleep(1000)

def lingering():
    loop(lambda: None)
    wait_for("go")

signal.signal(signal.SIGINT, signal.default_int_handler)
train = globals()[sys.argv[1]]
if RANK:
    train()
else:
    raylaunch.run(train, num_workers=1, spares=0)
"""
REMINDER = "raylaunch stop --now"


@pytest.fixture
def launch(one_node, tmp_path):
    """Return a function that starts a program in its own process group, and waits until the program is busy."""
    (tmp_path / "program.py").write_text(PRELUDE + PROGRAMS)
    runs = []

    def launch(name, module=("program",)):
        run = CommandLine(one_node, tmp_path, [name], module=module, start_new_session=True)
        runs.append(run)
        run.wait_for("validating")
        return run

    yield launch
    for run in runs:
        run.end()


def finish_after(run: CommandLine, *, reminders: int) -> None:
    """Let the program go on after some reminders, which are 15 s apart, and wait for its end."""
    eventually(lambda: run.stderr.count(REMINDER) >= reminders or run.process.poll() is not None, "the reminders")
    (run.out / "go").touch()
    run.exit_code()
    assert "killing" not in run.stderr


def test_ctrl_c_during_a_validation_saves_despite_a_later_stop_command(launch, one_node):
    run = launch("with_state")
    os.killpg(run.process.pid, signal.SIGINT)
    eventually(lambda: REMINDER in run.stderr, "the stop")
    stop = cli(one_node, "stop")
    assert "is being stopped" in stop.stdout.readline()
    finish_after(run, reminders=run.stderr.count(REMINDER) + 1)
    stop.communicate()
    assert stop.returncode == 0
    assert raylaunch.State.peek(run.out / "checkpoints").step == 4


@pytest.mark.nightly
def test_the_driver_outlasts_a_slow_checkpoint(launch):
    run = launch("with_slow_save")
    run.signal(signal.SIGTERM)
    finish_after(run, reminders=4)
    assert (run.out / "saved").exists(), run.stderr


@pytest.mark.nightly
def test_the_stop_command_waits_for_a_script_despite_a_later_sigterm(launch, one_node):
    run = launch("with_state", module=("raylaunch", "run", "program.py"))
    stop = cli(one_node, "stop")
    eventually(lambda: REMINDER in run.stderr, "the stop")
    run.signal(signal.SIGTERM)
    finish_after(run, reminders=4)
    stop.communicate()
    assert stop.returncode == 0
    assert " 30 s " in run.stderr, "a script keeps torchrun's grace period"
    assert raylaunch.State.peek(run.out / "checkpoints").step == 4


@pytest.mark.nightly
def test_a_stop_waits_for_the_setup_after_a_restart(launch):
    run = launch("with_slow_setup")
    run.signal(signal.SIGINT)
    finish_after(run, reminders=2)
    assert raylaunch.State.peek(run.out / "checkpoints").step > 0


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["without_path", "after_the_loop", "lingering"])
def test_a_program_with_nothing_to_save_is_not_awaited(launch, name):
    run = launch(name)
    run.signal(signal.SIGINT)
    run.exit_code()
    assert run.stderr.count(REMINDER) <= 1


@pytest.mark.nightly
def test_a_quiet_save_after_the_programs_own_loop_is_awaited(launch):
    run = launch("after_its_own_loop")
    run.signal(signal.SIGTERM)
    finish_after(run, reminders=4)
    assert (run.out / "saved").exists(), run.stderr


@pytest.mark.nightly
def test_a_deadlock_after_the_programs_own_loop_is_awaited_only_until_it_is_found(launch):
    run = launch("deadlocked_after_its_own_loop")
    run.signal(signal.SIGTERM)
    eventually(lambda: "possible hang" in run.stderr, "the warning")
    reminders = run.stderr.count(REMINDER)
    run.exit_code()
    assert run.stderr.count(REMINDER) == reminders


@pytest.mark.nightly
def test_a_write_that_stalls_for_longer_than_a_hang_is_awaited(launch):
    run = launch("hung_during_a_stalled_write")
    run.signal(signal.SIGTERM)
    eventually(lambda: "possible hang" in run.stderr, "the warning")
    reminders = run.stderr.count(REMINDER)
    eventually(lambda: run.stderr.count(REMINDER) > reminders, "another reminder")
    (run.out / "storage").write_text("")
    eventually(lambda: raylaunch.State.peek(run.out / "checkpoints") is not None, "the checkpoint")
    run.signal(signal.SIGTERM)
    run.exit_code()


@pytest.mark.nightly
def test_a_run_under_pytest_has_the_short_limit(one_node, start, tmp_path, caplog):
    def train():
        raylaunch.get_context().between_steps(0)
        (tmp_path / "stuck").touch()
        time.sleep(1000)

    run = start(train, num_workers=1, backend=None, preload=None)
    run.wait_until((tmp_path / "stuck").exists, "the first step")
    cli(one_node, "stop", run.id).communicate()
    assert isinstance(run.error(), raylaunch.RunStoppedError)
    assert caplog.text.count(REMINDER) <= 1


@pytest.mark.nightly
def test_a_second_ctrl_c_quits(launch):
    run = launch("with_state")
    run.signal(signal.SIGINT)
    eventually(lambda: run.stderr.count(REMINDER) == 2, "the second reminder")
    run.signal(signal.SIGINT)
    run.exit_code()
    assert raylaunch.State.peek(run.out / "checkpoints") is None


@pytest.mark.nightly
@pytest.mark.parametrize("module", [("program",), ("raylaunch", "run", "program.py")], ids=["function", "script"])
def test_ctrl_c_quits_after_the_stop_command(launch, one_node, module):
    run = launch("with_state", module=module)
    stop = cli(one_node, "stop")
    eventually(lambda: REMINDER in run.stderr, "the stop")
    run.signal(signal.SIGINT)
    run.exit_code()
    stop.communicate()
    assert raylaunch.State.peek(run.out / "checkpoints") is None
