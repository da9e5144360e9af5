"""`State` under real agents. `tests/state` has the cases that need no Ray; ADR 32 has the numbers."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import psutil
import pytest
import torch
from command_lines import said
from harness import cli, eventually

import raylaunch
from raylaunch import Timeouts
from raylaunch.cli.history import History
from raylaunch.cli.report import page
from raylaunch.cli.status import details
from raylaunch.coordinator.journal import decode
from raylaunch.coordinator.run_status import RunStatus

SCRIPT = """
import torch, torch.distributed as dist, raylaunch
dist.init_process_group("gloo")
restart = os.environ["TORCHELASTIC_RESTART_COUNT"]
state = raylaunch.State({"count": torch.zeros(1)}, path="checkpoints", overhead=1.0)
say(f"loaded-{restart}-{RANK}", [state.step, state["count"].item()])
for step in state.steps(10**6):
    state["count"] += 1
    time.sleep(0.05)
    dist.barrier()
    if (step, RANK, restart) == (10, "1", "0"):
        os.kill(os.getpid(), signal.SIGKILL)
    if step == 20:
        say("far")
say(f"end-{RANK}", [state.step, state.finished])
"""


def snapshots_held() -> int:
    """Return how many snapshots' memfds the processes of this test's cluster have open."""
    count = 0
    for process in psutil.Process().children(recursive=True):
        try:
            count += sum("raylaunch-snapshot" in os.readlink(one) for one in Path(f"/proc/{process.pid}/fd").iterdir())
        except OSError:  # it has ended
            continue
    return count


def test_a_script_resumes_from_memory_and_saves_when_it_is_stopped(one_node, command, tmp_path):
    run = command("LOGS --nproc-per-node=2 --max-restarts=1 train.py", f"import raylaunch\n{SCRIPT}")
    run.wait_for("far")
    assert snapshots_held()
    run.signal(signal.SIGTERM)
    assert run.exit_code() == 143, run.stderr
    step, count = said(run, "loaded-1-0")
    assert 0 < step == count <= 10
    assert said(run, "loaded-1-1") == [step, count]
    last, finished = said(run, "end-0")
    assert not finished
    assert [path.parent.name.split("-")[1] for path in tmp_path.glob("checkpoints/*/.committed")] == [f"{last:09d}"]
    eventually(lambda: not snapshots_held(), "the memory is free")
    assert run.stderr.count("continuing from") == 1

    status = decode(RunStatus, json.loads(cli(one_node, "status", "--json").communicate()[0])[-1])
    saved = status.saved
    assert (status.step, saved.snapshot_step, saved.checkpoint_step, saved.steps_at_risk) == (last, last, last, 0)
    assert 0 < saved.overhead < 1
    assert status.costs.repeated_steps in (10 - step, 11 - step), "rank 0 may have finished step 10"
    assert f"checkpoint of step {last}" in details(status, time.time())
    assert History(status.journal).runs[-1].saved == saved


def fails_in_step_5() -> None:
    for step in raylaunch.State({"count": torch.zeros(1)}).steps(9):
        if step == 5:
            raise ValueError


@pytest.mark.slow
def test_the_report_of_a_failed_function_has_the_last_snapshot(one_node, start, tmp_path, caplog):
    run = start(fails_in_step_5, num_workers=1, max_restarts=1, spares=0)
    history = History(run.error().journal)
    saved = history.runs[-1].saved
    assert (saved.checkpoint_step, saved.steps_since_checkpoint) == (None, 5)
    assert 0 < saved.snapshot_step == 5 - saved.steps_at_risk
    assert f"step {saved.snapshot_step}" in page(history)
    assert [caplog.text.count(text) for text in ("only in memory", "continuing from")] == [
        1,
        len(history.generations) - 1,
    ]


def count_to(total: int) -> int:
    state = raylaunch.State({"count": torch.zeros(1)})
    return len(list(state.steps(total)))


@pytest.mark.slow
def test_15_a_launchers_runs_have_their_own_memory(one_node, tmp_path):
    with raylaunch.Launcher(num_workers=1, spares=0, isolation="process", log_dir=tmp_path) as launcher:
        assert [launcher.run(count_to, args=(total,))[0] for total in (3, 5)] == [3, 5]
        eventually(lambda: not snapshots_held(), "an idle launcher holds no snapshots")


def train_sharded(folder: str) -> tuple[int, list[float]]:
    """Add 1 to a sharded tensor in each step, until a file appears."""
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor

    context = raylaunch.get_context()
    values = distribute_tensor(torch.arange(5.0), init_device_mesh("cpu", (context.world_size,)), [Shard(0)])
    state = raylaunch.State({"values": values})
    for step in state.steps(10**6):
        over = torch.tensor([float(Path(folder, "enough").exists())])
        dist.all_reduce(over)
        if over.item():
            break
        values += 1
        time.sleep(0.05)
        if context.rank == 0:
            with Path(folder, f"steps-{context.generation}").open("a") as file:
                file.write(f"{step}\n")
    return state.step, values.full_tensor().tolist()


@pytest.mark.slow
def test_3_5_shards_survive_a_lost_node_growth_and_a_drain_without_storage(changing_nodes, start, tmp_path):
    cluster, options = changing_nodes, {"timeouts": Timeouts(min_generation_age=0), "isolation": "process"}
    run = start(train_sharded, args=(str(tmp_path),), num_workers=(1, 2), resources_per_worker={"CPU": 2}, **options)

    def steps(generation: int) -> list[int]:
        path = tmp_path / f"steps-{generation}"
        return [int(step) for step in path.read_text().split()] if path.exists() else []

    def trains_with(ranks: int) -> int:
        status = run.running()
        return status.generation if len(status.members) == ranks and len(steps(status.generation)) > 20 else 0

    run.wait_until(lambda: trains_with(2), "two ranks")
    cluster.kill_node(cluster.nodes[1])
    alone = run.wait_until(lambda: trains_with(1), "one rank")
    added = cluster.add_node()
    grown = run.wait_until(lambda: trains_with(2), "two ranks again")
    cluster.drain_node(added)
    drained = run.wait_until(lambda: trains_with(1), "one rank again")
    (tmp_path / "enough").touch()
    ((last, values),) = run.result()
    assert values == [last + index for index in range(5)]
    assert steps(alone)[0] > 0
    assert steps(alone) + steps(grown) + steps(drained) == list(range(steps(alone)[0], last))


def train_both_kinds(folder: str, path: str | None) -> tuple[int, bool]:
    """Add 1 to a replicated tensor and to a sharded one, until a file appears."""
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Shard, distribute_tensor

    context, first = raylaunch.get_context(), torch.arange(10.0)
    shards = distribute_tensor(first[:5].clone(), init_device_mesh("cpu", (context.world_size,)), [Shard(0)])
    state = raylaunch.State({"replicated": first.clone(), "shards": shards}, path=path)
    Path(folder, f"loaded-{context.generation}-{state.step}").touch()
    for _ in state.steps(10**6):
        over = torch.tensor([float(Path(folder, "enough").exists())])
        dist.all_reduce(over)
        if over.item():
            break
        state["replicated"] += 1
        shards += 1
        Path(folder, f"made-{context.generation}-{state.step + 1}").touch()
        time.sleep(0.05)
    end = first + state.step
    return state.step, state["replicated"].equal(end) and shards.full_tensor().equal(end[:5])


@pytest.mark.slow
@pytest.mark.parametrize("stored", [True, False], ids=["path", "no path"])
def test_leaving_all_nodes_loses_no_step_with_a_path_and_warns_without(changing_nodes, start, tmp_path, caplog, stored):
    cluster, options = changing_nodes, {"timeouts": Timeouts(min_generation_age=0), "isolation": "process", "spares": 0}
    args = (str(tmp_path), str(tmp_path / "checkpoints") if stored else None)
    run = start(train_both_kinds, args=args, num_workers=(1, 3), resources_per_worker={"CPU": 2}, **options)

    def steps(what: str) -> list[int]:
        return [int(path.name.split("-")[2]) for path in tmp_path.glob(f"{what}-*")]

    run.wait_until(lambda: len(run.running().members) == 2, "two ranks")
    first = run.running().generation
    run.wait_until(lambda: len(steps(f"made-{first}")) > 3, "steps")
    old = list(cluster.nodes)
    for node in old:
        cluster.drain_node(node, seconds=600)
    added = cluster.add_node()
    run.wait_until(lambda: {one.node for one in run.running().members.values()} == {added.node_id}, "the new node")
    last = run.running().generation
    run.wait_until(lambda: len(steps(f"made-{last}")) > 3, "steps on the new node")
    made = max(step for generation in range(first, last) for step in steps(f"made-{generation}"))
    assert steps(f"loaded-{last}") == [made if stored else 0]
    (tmp_path / "enough").touch()
    assert [equal for _, equal in run.result()] == [True]
    assert (f"{made} steps were lost" in caplog.text) == (not stored)
