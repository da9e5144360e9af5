"""What matters for gigabytes of state and hundreds of ranks, shown with small states."""

from __future__ import annotations

import contextlib
import os
import resource
import shutil
import threading
import time

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint import FileSystemReader
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor

import raylaunch
from raylaunch._internal.core.protocol.commands import Notify
from raylaunch._internal.core.protocol.control_page import write_notice
from raylaunch._internal.core.rank.progress import wait_until
from raylaunch._internal.core.system.cgroups import free_memory
from raylaunch._internal.core.system.descriptors import open_memory_file
from raylaunch._internal.plugins.snapshots.agent import SnapshotHolder
from raylaunch.state._data.permutation import index_blocks
from raylaunch.state._entries import captured
from raylaunch.state._format import DataOrder
from raylaunch.state._saving import checkpointer, staging
from raylaunch.state._saving.candidates import shard_part_indices
from raylaunch.state._saving.snapshots import memory, parts, reader
from tests.helpers.forked_ranks import become_a_rank
from tests.helpers.trainings import die, train
from tests.unit.state.entries import train_stages, whole
from tests.unit.state.observations import error_of, first_step, steps_in


def inodes(cluster):
    return {part.stat().st_ino for node in cluster.nodes.values() for part in node.parts()}


def without_all_tables(function, *args, **kwargs):
    del reader.SnapshotReader._gather_all_tables
    return function(*args, **kwargs)


@pytest.mark.nightly
def test_an_unchanged_layout_needs_no_tables_of_other_ranks_even_after_a_lost_node(cluster):
    expected = cluster.run("aab", train, "fsdp", 4, agents=False)
    cluster.run("aab", train, "fsdp", 2)
    cluster.lose("a")
    outcomes = cluster.run("ccb", without_all_tables, train, "fsdp", 4)
    assert first_step(outcomes) == 2
    assert [outcome.weights for outcome in outcomes] == [outcome.weights for outcome in expected]


def test_another_layout_at_the_same_world_size_is_resharded(cluster):
    def run(dim):
        values = torch.arange(16.0).view(4, 4) * (dim == 0)
        tensor = distribute_tensor(values, init_device_mesh("cpu", (2,)), [Shard(dim)])
        list(raylaunch.State({"tensor": tensor}).steps(1))
        return whole(tensor)

    saved = cluster.run("ab", run, 0)
    assert cluster.run("ab", run, 1) == saved == [torch.arange(16.0).view(4, 4).tolist()] * 2


def test_a_damaged_part_is_replaced_by_its_mirror(cluster):
    saved = cluster.run("ab", train, "fsdp", 3)[0].weights
    for part in cluster.nodes["a"].parts():
        if part.name.endswith("own"):
            with part.open("r+b") as file:
                os.pwrite(file.fileno(), b"damage", parts.HEADER_BYTES)
    outcomes = cluster.run("ab", train, "fsdp", 4)
    assert first_step(outcomes) == 3
    assert outcomes[0].loaded.items() <= saved.items()


@pytest.mark.nightly
def test_a_generation_reuses_the_buffers_of_its_predecessor_unless_they_are_still_mapped(cluster):
    cluster.run("abb", train, "fsdp", 3)
    first_inodes = inodes(cluster)
    assert first_step(cluster.run("abb", train, "fsdp", 6)) == 3
    assert inodes(cluster) == first_inodes

    # This process stands for a replaced rank that hasn't exited.
    mapped_parts = [parts.SnapshotPart.open(part) for part in cluster.nodes["a"].parts()]
    contents = [part.bytes.clone() for part in mapped_parts]
    assert first_step(cluster.run("abb", train, "fsdp", 9)) == 6
    assert all(part.bytes.equal(content) for part, content in zip(mapped_parts, contents, strict=True))


def test_neither_steps_nor_checkpoints_wait_for_a_mirror(cluster, tmp_path):
    path = tmp_path / "run"

    def run():
        mirror = memory.SnapshotStore.mirror

        def slow_mirror(store):
            assert dist.get_rank() == 0 or wait_until(lambda: 9 in steps_in(path), 60)
            mirror(store)

        memory.SnapshotStore.mirror = slow_mirror
        with raylaunch.State(
            {"weight": torch.zeros(1)}, path=path, save_interval_seconds=0, keep=9, overhead=0.99
        ) as state:
            for step in state.steps(9):
                if step == 4:
                    state.save()
        return state.step

    assert cluster.run("ab", run) == [9, 9]
    assert {1, 5, 9} <= set(steps_in(path))


@pytest.mark.nightly
@pytest.mark.parametrize("ending", ["completion", "pause", "stop", "resize", "outage"])
def test_a_final_checkpoint_needs_no_mirror(cluster, tmp_path, ending):
    path = tmp_path / "run"

    def run():
        become_a_rank()
        mirrors = []
        memory.SnapshotStore.mirror = lambda store: mirrors.append(store)
        state = raylaunch.State({"weight": torch.zeros(1)}, path=path, overhead="no_regular_snapshots")
        with contextlib.suppress(raylaunch.PlannedExit, raylaunch.CheckpointError), state:
            for step in state.steps(5):
                if ending == "pause":
                    state.pause()
                elif ending in ("stop", "resize") and dist.get_rank() == 1:
                    notice = Notify(
                        workers=(), generation=1, number=1, reason="", leaves=True, stops_run=ending == "stop"
                    )
                    write_notice(raylaunch.get_context()._control_page, notice)
                elif ending == "outage" and step == 0 and dist.get_rank() == 0:
                    shutil.rmtree(path, ignore_errors=True)
                    path.touch()
        return len(mirrors)

    assert cluster.run("ab", run) == ([1, 1] if ending in ("resize", "outage") else [0, 0])
    assert ending == "outage" or (steps_in(path)[-1] == 5) == (ending == "completion")


@pytest.mark.nightly
@pytest.mark.parametrize(("elements", "file_count"), [(1, 1), (2_500_000, 2)])
def test_small_replicated_tensors_are_not_spread_over_the_files_of_all_ranks(cluster, tmp_path, elements, file_count):
    def run(total):
        tensors = [torch.zeros(elements) for _ in range(4)]
        for _ in raylaunch.State({"tensors": tensors}, path=tmp_path / "run").steps(total):
            torch._foreach_add_(tensors, 1)
        return [tensor[-1].item() for tensor in tensors]

    cluster.run("aaa", run, 1, agents=False)
    (checkpoint,) = (tmp_path / "run").iterdir()
    locations = FileSystemReader(checkpoint).read_metadata().storage_data
    files = {location.relative_path for index, location in locations.items() if index.fqn.startswith("tensors")}
    assert len(files) == file_count
    assert cluster.run("aaa", run, 2, agents=False) == [[2] * 4] * 3


def count_with_checkpoints(path, total, *, before_copy=lambda: None):
    """Add 1 to each element in each step. Return the first step, and the ratio of deferred to all copied bytes."""
    copy_to_host, write = staging.StagingMemory.copy, checkpointer.Checkpointer._write
    deferred_shares = []

    def observe_copy(host, chunks, *, snapshot):
        new_chunks, deferred = copy_to_host(host, chunks, snapshot=snapshot)
        deferred_shares.append(sum(target.nbytes for target, _ in deferred) / sum(c.tensor.nbytes for c in chunks))
        return new_chunks, deferred

    def delayed_write(*arguments, **keywords):
        before_copy()
        write(*arguments, **keywords)

    staging.StagingMemory.copy, checkpointer.Checkpointer._write = observe_copy, delayed_write
    captured.BYTES_PER_WRITER = 1
    tensors = [torch.zeros(1000) for _ in range(8)]
    own = torch.zeros(1000) + dist.get_rank()
    options = {"path": path, "save_interval_seconds": 0, "keep": 99, "overhead": "every_step"}
    with raylaunch.State({"tensors": tensors}, per_rank={"own": own}, **options) as state, torch.inference_mode():
        first = state.step
        for step in state.steps(total):
            assert all((tensor == step).all() for tensor in (*tensors, own - dist.get_rank()))
            torch._foreach_add_([*tensors, own], 1)
    return first, min(deferred_shares, default=None)


def test_a_regular_checkpoint_is_copied_from_the_snapshot_of_its_step(cluster, tmp_path):
    """The training thread copies nothing, also with several nodes, and no later snapshot overwrites the source."""
    path = tmp_path / "run"
    outcomes = cluster.run("aabb", count_with_checkpoints, path, 12, before_copy=lambda: time.sleep(0.2))
    assert outcomes == [(0, 1.0)] * 4

    *regular_steps, final_step = steps_in(path)
    shutil.rmtree(next(path.glob(f"step-*{final_step}-*")))
    outcomes = cluster.run("aabb", count_with_checkpoints, path, 12, agents=False)
    assert [first for first, _ in outcomes] == [regular_steps[-1]] * 4


def test_a_kill_during_the_copy_of_a_checkpoint_leaves_the_earlier_checkpoint(cluster, tmp_path):
    path = tmp_path / "run"

    def die_in_second_checkpoint():
        if steps_in(path) and dist.get_rank() == 1:
            die()

    assert cluster.run("ab", count_with_checkpoints, path, 999, before_copy=die_in_second_checkpoint) == [None] * 2
    (saved_step,) = steps_in(path)
    assert cluster.run("ab", count_with_checkpoints, path, 9, agents=False)[0][0] == saved_step


def test_a_step_has_one_collective(cluster):
    def count_collectives():
        become_a_rank()
        steps = raylaunch.State({"number": 0}, overhead="no_regular_snapshots").steps(99)
        for _ in range(5):
            next(steps)
        all_reduce, calls = dist.all_reduce, []
        dist.all_reduce = lambda *args, **options: calls.append(options.get("async_op")) or all_reduce(*args, **options)
        for _ in range(10):
            next(steps)
        return calls

    assert cluster.run("ab", count_collectives) == [[True] * 10] * 2


def test_the_agent_does_not_wait_while_memory_is_freed(tmp_path, monkeypatch):
    holder = SnapshotHolder(str(tmp_path))
    with open(open_memory_file("part"), "rb") as file:
        assert holder.keep("part", f"/proc/self/fd/{file.fileno()}")
    has_returned = threading.Event()
    is_closed = threading.Event()

    def slow_close(descriptor, close=os.close):
        assert has_returned.wait(30)
        close(descriptor)
        is_closed.set()

    monkeypatch.setattr(os, "close", slow_close)
    holder.drop(["part"])
    has_returned.set()
    assert is_closed.wait(30)


def test_memory_that_is_still_being_freed_does_not_end_the_snapshots(monkeypatch):
    gigabytes = iter([1, 3, 9])
    monkeypatch.setattr(memory, "free_memory", lambda: (next(gigabytes) * 10**9, 10**10))
    memory.require_memory(5 * 10**9)


def train_hsdp(total):
    torch.manual_seed(0)
    mesh = init_device_mesh("cpu", (dist.get_world_size() // 2, 2), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(nn.Sequential(nn.Linear(512, 512), nn.Linear(512, 1)), mesh=mesh)
    optimizer = torch.optim.Adam(model.parameters())
    torch.manual_seed(dist.get_rank())
    with raylaunch.State({"model": model, "optimizer": optimizer}, overhead="every_step") as state:
        loaded_step = state.step
        for _ in state.steps(total):
            model(torch.randn(2, 512)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
    return loaded_step, model[0].weight.full_tensor()[:, 0].tolist()


@pytest.mark.nightly
def test_hsdp_mirrors_no_shards_and_survives_a_node(cluster):
    _, weights = cluster.run("aabb", train_hsdp, 4, agents=False)[0]
    cluster.run("aabb", train_hsdp, 2)
    mirrors = [part for part in cluster.nodes["b"].parts() if "mirror" in part.name]
    assert max(part.stat().st_blocks * 512 for part in mirrors) < 100_000, "a rank's shards have 1.5 MB"
    cluster.lose("a")
    assert cluster.run("ccbb", without_all_tables, train_hsdp, 4) == [(2, weights)] * 4
    cluster.lose("b")
    assert cluster.run("cc", train_hsdp, 4) == [(4, weights)] * 2


@pytest.mark.parametrize(
    ("shards", "nodes", "can_resize", "indices"),
    [
        pytest.param("xyxy", [0, 0, 1, 1], True, [0, 1, 0, 1], id="sharded within each node"),
        pytest.param("xxyy", [0, 0, 1, 1], False, [], id="replicated within each node"),
        pytest.param("xyxy", [0, 1, 2, 3], False, [0, 1, 0, 1], id="sharded over two nodes"),
        pytest.param("xyxy", [0, 1, 2, 3], True, [], id="a shrinking run may keep nodes 1 and 3"),
    ],
)
def test_shards_are_mirrored_unless_a_remaining_node_has_them(shards, nodes, can_resize, indices):
    assert shard_part_indices(shards, nodes, can_resize=can_resize) == indices


def test_a_low_limit_on_open_files_is_raised_or_reported(cluster):
    def run(*, is_hard):
        limit = len(os.listdir("/proc/self/fd")) + 2
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit if is_hard else hard_limit))
        return list(raylaunch.State({}).steps(1))

    assert "ulimit" in error_of(cluster.run("aa", run, is_hard=True))
    assert cluster.run("aa", run, is_hard=False) == [[0], [0]]


def test_page_cache_counts_as_free_memory_but_snapshots_do_not(tmp_path):
    (tmp_path / "memory.max").write_text("1000")
    (tmp_path / "memory.current").write_text("990")
    (tmp_path / "memory.stat").write_text("anon 100\nshmem 200\nfile 890\nactive_file 600\ninactive_file 90\n")
    assert free_memory(str(tmp_path)) == (700, 1000)


@pytest.mark.nightly
@pytest.mark.parametrize("is_sharded", [True, False], ids=["sharded", "plain"])
def test_pipeline_stages_resume_after_a_lost_node_and_at_another_size(cluster, tmp_path, is_sharded):
    options = {"is_sharded": is_sharded}
    stored_options = {**options, "path": tmp_path / "run", "agents": False}
    expected = [values for _, values in cluster.run("aabb", train_stages, 4, **stored_options)]
    cluster.run("aabb", train_stages, 2, **options)
    cluster.lose("b")
    assert cluster.run("aacc", train_stages, 4, **options) == [(2, values) for values in expected]
    assert "memory" in cluster.messages[-1]
    resized = [(4, values) for values in expected[::2]]
    assert cluster.run("ac", train_stages, 4, **options) == resized
    assert cluster.run("ac", train_stages, 4, **stored_options) == resized


def test_the_stages_of_a_pipeline_do_not_silently_receive_different_samples(cluster):
    def run():
        mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("pp", "dp"))
        model = nn.ModuleDict({f"layer{dist.get_rank()}": nn.Linear(1, 1)})
        with pytest.raises(raylaunch.StateError, match="pipeline_stage"):
            raylaunch.State({"model": model})
        with raylaunch.State({"model": model}, pipeline_stage=dist.get_rank()) as state:
            with pytest.raises(raylaunch.StateError, match="group="):
                state.loader(range(8), global_batch_size=2)
            loader = state.loader(range(8), global_batch_size=2, shuffle=False, group=mesh["dp"].get_group())
            batches = loader.endless()
            return [next(batches).tolist() for _ in state.steps(1)]

    assert cluster.run("ab", run) == [[[0, 1]]] * 2


def test_a_large_shuffle_is_a_new_permutation_in_each_epoch_and_starts_anywhere():
    length = 20_011
    order = DataOrder(length=length, global_batch_size=1, shuffle=True, seed=0, is_large_shuffle=True)
    epochs = torch.stack([torch.cat(list(index_blocks(order, epoch=epoch, offset=0))) for epoch in range(2)])
    assert epochs.sort().values.eq(torch.arange(length)).all()
    series = torch.stack([torch.arange(length), epochs[0], epochs[0].roll(1), epochs[1]])
    assert (torch.corrcoef(series) - torch.eye(4)).abs().max() < 0.03
    assert next(index_blocks(order, epoch=1, offset=19_000)).equal(epochs[1, 19_000:])


@pytest.mark.parametrize("shuffle", [True, False])
def test_the_loader_stores_no_permutation_of_a_corpus(shuffle):
    with raylaunch.State({}) as state:
        batches = state.loader(range(10**12), global_batch_size=8, shuffle=shuffle).endless()
        for _ in state.steps(1):
            assert (next(batches).max() > 10**9) == shuffle
