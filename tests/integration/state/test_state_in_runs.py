"""`State` under real agents. `tests/unit/state` has the cases that need no Ray."""

from __future__ import annotations

import functools
import json
import os
import random
import signal
import threading
import time
from pathlib import Path

import psutil
import pytest
import torch

import raylaunch
from raylaunch import Timeouts
from raylaunch._internal.cli.report.history import History
from raylaunch._internal.cli.status import format_details
from raylaunch._internal.core.coordinator.journal import decode
from raylaunch._internal.core.system.procfs import open_files
from raylaunch._internal.plugins.status.coordinator import RunStatus
from tests.helpers.command_lines import said
from tests.helpers.harness import LONGEST, cli, eventually, light_forks
from tests.integration.programs import counting
from tests.integration.programs.steps import any_rank, record_step, steps_made, wait_for_steps

SCRIPT = """
import counting, torch.distributed as dist
dist.init_process_group("gloo")
restart = os.environ["TORCHELASTIC_RESTART_COUNT"]
counter = counting.Counter(path="checkpoints", overhead="every_step")
say(f"loaded-{restart}-{RANK}", counter.state.step)

def before_step(step):
    time.sleep(0.05)
    dist.barrier()
    if (step, RANK, restart) == (10, "1", "0"):
        os.kill(os.getpid(), signal.SIGKILL)
    if RANK == "0":
        say("last-step", step)
    if step == 20:
        say("far")

counter.count_to(counting.FOREVER, before_step)
say("exported")
"""

#: Forks that share all their imports. Sharded tensors need `torch._dynamo`, which comes with "torch".
FORKS = light_forks(
    "torch._dynamo", __name__, "raylaunch.state._saving.loading", "raylaunch.state._saving.checkpoints.storage"
)
#: Each rank fills a node, and the run grows without delay. A wrong value in the state ends the run.
ELASTIC = {
    "resources_per_worker": {"CPU": 2},
    # Under pytest, a stop would wait only 10 s for a save.
    "timeouts": Timeouts(min_generation_age=0, save=60, shutdown=60),
    "no_restart_on": (AssertionError,),
    **FORKS,
}


def snapshots_held() -> int:
    """Return how many snapshots' memfds the processes of this test's cluster have open."""
    processes = psutil.Process().children(recursive=True)
    return sum("raylaunch-snapshot" in path for process in processes for path in open_files(process.pid))


def checkpoint_steps(path: Path) -> list[int]:
    return sorted(int(file.parent.name.split("-")[1]) for file in path.glob("*/.committed"))


def test_a_script_resumes_from_memory_and_saves_when_it_is_stopped(one_node, command, tmp_path):
    counting.copy_to(tmp_path)
    run = command("LOGS --preload=counting --nproc-per-node=2 --max-restarts=1 --shutdown-timeout=600 train.py", SCRIPT)
    run.wait_for("far")
    assert snapshots_held()
    run.signal(signal.SIGTERM)
    assert run.exit_code() == 143, run.stderr
    step = said(run, "loaded-1-0")
    assert 0 < step <= 10
    assert said(run, "loaded-1-1") == step
    last = said(run, "last-step") + 1
    assert checkpoint_steps(tmp_path / "checkpoints") == [last]
    assert not (run.out / "exported").exists()
    eventually(lambda: not snapshots_held(), "the memory is free")
    assert run.stderr.count("continuing from") == 1
    assert run.stderr.count(f"saved step {last}") == 1

    status = decode(RunStatus, json.loads(cli(one_node, "status", "--json").communicate()[0])[-1])
    saved = status.saved
    assert (status.step, saved.checkpoint_step, saved.steps_at_risk) == (last, last, 0)
    assert 0 < saved.overhead < 1
    assert status.costs.repeated_steps in (10 - step, 11 - step), "rank 0 may have finished step 10"
    assert f"checkpoint of step {last}" in format_details(status, time.time())
    assert History(status.journal).run.saved == saved


def fail_and_pause(path: Path) -> tuple[int, bool]:
    """Return the first step, and whether the set-up has drawn the same numbers as in the very first generation."""
    numbers = (random.random(), torch.rand(()).item())
    with raylaunch.State({"numbers": numbers}, path=path, overhead="every_step") as state:
        first_step = state.step
        for step in state.steps(9):
            if step == 3 and not raylaunch.get_context().restart_count:
                os.kill(os.getpid(), signal.SIGKILL)
            if step == 5:
                assert state["numbers"] == numbers
                state.pause()
    return first_step, state["numbers"] == numbers


@pytest.mark.nightly
def test_a_restart_repeats_the_set_up_and_a_pause_stops_the_run(one_node, tmp_path, caplog):
    run = functools.partial(raylaunch.run, num_workers=1, spares=0, log_dir=tmp_path)
    with pytest.raises(raylaunch.RunPausedError):
        run(fail_and_pause, args=(tmp_path / "state",), max_restarts=1)
    assert "saved step 6" in caplog.text
    assert run(fail_and_pause, args=(tmp_path / "state",))[0] == (6, False)


def fail_in_step_5() -> None:
    def before_step(step: int) -> None:
        if step == 5:
            raise ValueError

    counting.Counter(overhead="every_step").count_to(9, before_step)


def add_a_refused_entry() -> None:
    raylaunch.State({"guard": threading.Lock()})


@pytest.mark.nightly
def test_a_failed_run_reports_its_last_snapshot_and_a_refused_entry_causes_no_restart(one_node, tmp_path, caplog):
    run = functools.partial(raylaunch.run, num_workers=1, spares=0, log_dir=tmp_path, **FORKS)
    with pytest.raises(raylaunch.RunFailedError) as failed:
        run(fail_in_step_5, max_restarts=1)
    generations = failed.value.root_cause.generation
    assert caplog.text.count("continuing from") == generations - 1 > 0

    with pytest.raises(raylaunch.RunFailedError, match="guard") as refused:
        run(add_a_refused_entry, max_restarts=3)
    assert isinstance(refused.value.__cause__, raylaunch.StateError)
    assert refused.value.root_cause.generation == 1

    saved = History(failed.value.journal).run.saved
    assert (saved.checkpoint_step, saved.steps_since_checkpoint) == (None, 5)
    assert 0 < saved.snapshot_step == 5 - saved.steps_at_risk


def count_until(enough: Path, **options) -> None:
    """Train with a sharded and a replicated tensor until the file `enough` exists.

    The steps are recorded beside that file, and so are the generations that reach the code after the loop.
    """

    def before_step(step: int) -> bool:
        if any_rank(enough.exists()):
            return True
        record_step(enough.parent, step)
        time.sleep(0.05)
        return False

    counting.Counter(sharded=True, **options).count_to(counting.FOREVER, before_step)
    enough.with_name(f"exported-{raylaunch.get_context().generation}").touch()


def exporting_generations(folder: Path) -> list[int]:
    """Return the generations that have run the code after the loop of `count_until`."""
    return sorted(int(path.name.removeprefix("exported-")) for path in folder.glob("exported-*"))


def replace_all_nodes(cluster, run, folder: Path) -> int:
    """Drain the nodes of the ranks and add another node. Return the generation that trains on the new node."""
    used = {member.node for member in run.running().members.values()}
    for node in cluster.nodes:
        if node.node_id in used:
            cluster.drain_node(node, deadline_seconds=600)
    added = cluster.add_node()
    run.wait_until(lambda: {member.node for member in run.running().members.values()} == {added.node_id}, "a move")
    return wait_for_steps(run, folder, ranks=1, steps=3).generation


@pytest.mark.nightly
def test_with_a_path_the_state_follows_a_run_to_another_node_and_is_saved_at_a_stop(
    changing_nodes, start, tmp_path, caplog
):
    changing_nodes.kill_node(changing_nodes.nodes[1])  # The run begins on the only node.
    path = tmp_path / "checkpoints"
    options = {**ELASTIC, "max_restarts": 0}
    run = start(count_until, args=(tmp_path / "never",), kwargs={"path": path}, num_workers=(1, 2), **options)
    wait_for_steps(run, tmp_path, ranks=1, steps=3)

    replace_all_nodes(changing_nodes, run, tmp_path)
    cli(changing_nodes, "stop", run.id).communicate(timeout=LONGEST)

    assert isinstance(run.error(), raylaunch.RunStoppedError)
    assert exporting_generations(tmp_path) == [], "a drain and a stop skip the code after the loop"
    made = steps_made(tmp_path)
    assert made == list(range(len(made)))
    assert checkpoint_steps(path)[-1] == len(made)
    assert "steps were lost" not in caplog.text


@pytest.mark.nightly
def test_without_a_path_the_state_survives_each_change_that_keeps_a_node(changing_nodes, start, tmp_path, caplog):
    """A node is lost, and another node joins and is drained. At last the run leaves the only node with the state."""
    enough = tmp_path / "enough"
    run = start(count_until, args=(enough,), kwargs={"overhead": "every_step"}, num_workers=(1, 2), **ELASTIC)
    wait_for_steps(run, tmp_path, ranks=2, steps=5)

    changing_nodes.kill_node(changing_nodes.nodes[1])
    recovered = wait_for_steps(run, tmp_path, ranks=1).generation
    added = changing_nodes.add_node()
    wait_for_steps(run, tmp_path, ranks=2)
    changing_nodes.drain_node(added, deadline_seconds=600)
    wait_for_steps(run, tmp_path, ranks=1)
    assert "steps were lost" not in caplog.text
    moved = replace_all_nodes(changing_nodes, run, tmp_path)
    enough.touch()

    result = run.result()
    assert result.restart_count == 1
    assert exporting_generations(tmp_path) == [result.generation], "growth and drains skip the code after the loop"
    since_the_loss = steps_made(tmp_path, since_generation=recovered)
    since_the_move = steps_made(tmp_path, since_generation=moved)
    first_step = since_the_loss[0]
    lost_steps = first_step + len(since_the_loss) - len(since_the_move)
    assert first_step > 0
    assert since_the_loss == [*range(first_step, lost_steps), *range(len(since_the_move))]
    assert f"{lost_steps} steps were lost" in caplog.text


def count_beside_endless_preparations(enough: Path, **options) -> None:
    """Once a step has a snapshot, each preparation of memory lasts until it is told to stop."""
    from raylaunch.state._saving import job, pages
    from raylaunch.state._saving.snapshots.memory import SnapshotStore

    pages.MAX_UNREADY_BYTES = 0
    job.PREPARATION_SECONDS = LONGEST
    context = raylaunch.get_context()
    prepare, seal = SnapshotStore.prepare, SnapshotStore.seal
    sealed_steps = []

    def prepare_late(store, sizes, should_stop):
        if any(sealed_steps) or context.generation > 1:
            enough.with_name(f"preparing-{context.generation}-{context.rank}").write_text(json.dumps(sealed_steps))
            eventually(should_stop, "the end of the preparation")
        prepare(store, sizes, should_stop)

    SnapshotStore.prepare = prepare_late
    SnapshotStore.seal = lambda store, step: (sealed_steps.append(step), seal(store, step))
    count_until(enough, **options)


@pytest.mark.nightly
def test_a_lost_node_and_a_stop_interrupt_the_preparation_of_memory(changing_nodes, start, tmp_path):
    path = tmp_path / "checkpoints"
    arguments = {"args": (tmp_path / "never",), "kwargs": {"path": path}}
    run = start(count_beside_endless_preparations, **arguments, num_workers=(1, 2), **ELASTIC)

    def train_during_preparation(*, ranks: int) -> int:
        generation = wait_for_steps(run, tmp_path, ranks=ranks).generation
        run.wait_until(lambda: len(list(tmp_path.glob(f"preparing-{generation}-*"))) == ranks, "the preparations")
        wait_for_steps(run, tmp_path, ranks=ranks, steps=len(steps_made(tmp_path, since_generation=generation)) + 3)
        return generation

    first = train_during_preparation(ranks=2)
    snapshot_step = json.loads((tmp_path / f"preparing-{first}-0").read_text())[-1]
    changing_nodes.kill_node(changing_nodes.nodes[1])
    second = train_during_preparation(ranks=1)
    cli(changing_nodes, "stop", run.id).communicate(timeout=LONGEST)

    assert isinstance(run.error(), raylaunch.RunStoppedError)
    made = steps_made(tmp_path, since_generation=second)
    assert made == list(range(snapshot_step, snapshot_step + len(made)))
    assert checkpoint_steps(path) == [made[-1] + 1]
