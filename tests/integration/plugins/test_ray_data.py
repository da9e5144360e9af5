"""`datasets` and `get_dataset_shard`. The tests are marked `frameworks`, because Ray Data needs pyarrow and pandas."""

from __future__ import annotations

import functools
import os
import pickle
import signal
import threading

import pytest
import ray
import torch
import torch.distributed as dist

import raylaunch
from tests.helpers.advice import keyword_in
from tests.helpers.harness import cli, eventually

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.frameworks,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # Ray Data 2.60 warns about its own defaults
]


def readers() -> list[str]:
    """Return the classes of the living actors that split or read a dataset."""
    classes = [one["ActorClassName"] for one in ray._private.state.actors().values() if one["State"] != "DEAD"]
    return sorted(name for name in classes if "Split" in name or "MapWorker" in name)


def test_every_generation_gets_equal_shards(one_node, start, caplog):
    """Rank 1 is killed in the second epoch, which is then read again."""
    import ray.data

    def train():
        context = raylaunch.get_context()
        with pytest.raises(raylaunch.ConfigError, match="'train'"):
            context.get_dataset_shard("tarin")
        shard = context.get_dataset_shard("train")
        rows = []

        def batches():
            while True:
                yield from shard.iter_torch_batches(batch_size=10, device=context.device)

        model = torch.nn.ParameterList([torch.ones(1)])
        with raylaunch.State({"model": model}, ignore_warnings=["plain_shard"]) as state:
            began_at = state.step
            for step, batch in zip(state.steps(12), batches(), strict=False):
                rows += batch["id"].tolist()
                dist.barrier()
                if (context.generation, context.rank, step) == (1, 1, 7):
                    os.kill(os.getpid(), signal.SIGKILL)
        eventually(lambda: len(readers()) == 2, "only this generation reads")
        return began_at, rows[:50]

    result = start(
        train,
        datasets={"train": ray.data.range(101, override_num_blocks=2)},
        num_workers=2,
        max_restarts=1,
    ).result()
    (began_at, first), (_, second) = result
    assert result.restart_count == 1
    assert 0 < began_at <= 8
    assert caplog.text.count("'train' begins again") == 1
    assert len(first) == len(second) == len(set(first + second)) / 2 >= 40
    eventually(lambda: not readers(), "the reading has ended")


def test_only_a_plain_shard_that_is_read_across_steps_is_refused(one_node, start):
    import ray.data

    def train():
        shard = raylaunch.get_context().get_dataset_shard("train")
        with raylaunch.State({}) as state:  # These steps read the shard as a validation does.
            for _ in state.steps(3):
                list(shard.iter_batches(batch_size=10))
                next(iter(shard.iter_batches(batch_size=10)))
        with pytest.raises(raylaunch.StateError) as refusal, raylaunch.State({}) as state:
            list(zip(state.steps(9), shard.iter_torch_batches(batch_size=10), strict=False))
        return state.step, str(refusal.value)

    ((step, message),) = start(train, datasets={"train": ray.data.range(100)}, num_workers=1).result()
    assert step <= 3
    assert "'train'" in message
    assert 'ignore_warnings=["plain_shard"]' in message


def test_the_next_generations_splits_are_prepared_without_reading(one_node, start, tmp_path):
    import ray.data

    def note_read(rows):
        with (tmp_path / "reads").open("a") as file:
            file.write("x")
        return rows

    def reader_ids() -> set[str]:
        actors = ray._private.state.actors().items()
        return {key for key, actor in actors if "Split" in actor["ActorClassName"] and actor["State"] == "ALIVE"}

    def train():
        context = raylaunch.get_context()
        with raylaunch.State({"rows": []}, overhead="every_step") as state:
            loader = state.loader(context.get_dataset_shard("train"), global_batch_size=2, id_column="id")
            for _ in state.epochs(1):
                for index, batch in loader:
                    state["rows"] += batch["id"].tolist()
                    if (context.generation, index) == (1, 3):
                        eventually((tmp_path / "prepared").exists, "the preparation")
                        os.kill(os.getpid(), signal.SIGKILL)
        return sorted(state["rows"]), reader_ids()

    run = start(train, datasets={"train": ray.data.range(10, override_num_blocks=1).map_batches(note_read)}, spares=1)
    run.wait_until(lambda: len(reader_ids()) == 5, "two splitters with their splits, and a remainder")
    prepared = reader_ids()
    assert (tmp_path / "reads").read_text() == "x"
    (tmp_path / "prepared").touch()
    rows, used = run.result()[0]
    assert rows == list(range(10))
    assert len(used & prepared) >= 3
    eventually(lambda: not readers(), "the reading has ended")


def test_reading_leaves_nothing(one_node):
    """A dataset may also be in the arguments. An actor pool ends with its run."""
    import ray.data

    class Same:
        def __call__(self, batch):
            return batch

    def count(data):
        with pytest.raises(raylaunch.ConfigError, match="no datasets"):
            raylaunch.get_context().get_dataset_shard("data")
        return len(list(data.iter_rows()))

    def peek():
        context = pickle.loads(pickle.dumps(raylaunch.get_context()))
        return len(next(iter(context.get_dataset_shard("data").iter_batches(batch_size=2)))["id"])

    pooled = ray.data.range(8).map_batches(Same, compute=ray.data.ActorPoolStrategy(size=1), num_cpus=0.1)
    run = functools.partial(raylaunch.run, num_workers=1, spares=0)
    assert run(peek, datasets={"data": pooled}).values == (2,)
    eventually(lambda: not readers(), "the reading has ended")
    assert run(count, args=(ray.data.range(8),)).values == (8,)
    lock = threading.Lock()
    with pytest.raises(raylaunch.ConfigError, match="pickled"):
        run(peek, datasets={"data": ray.data.range(8).map(lambda _: lock.locked())})


def test_a_materialized_dataset_needs_no_free_cpu(one_node, start, caplog):
    import ray.data

    def train():
        return len(list(raylaunch.get_context().get_dataset_shard("data").iter_rows()))

    datasets, half = {"data": ray.data.range(9, override_num_blocks=1).materialize()}, {"CPU": 2}
    assert start(train, datasets=datasets, num_workers=2, resources_per_worker=half).result().values == (4, 4)
    assert "Ray Data" not in caplog.text


def test_what_cannot_be_read_is_refused(one_node):
    import ray.data

    with pytest.raises(raylaunch.ConfigError, match="isolation='actor'"):
        raylaunch.run(print, datasets={"train": ray.data.range(8)}, isolation="process")
    for datasets in (ray.data.range(8), {"train": [1, 2]}):
        with pytest.raises(raylaunch.ConfigError, match="datasets"):
            raylaunch.run(print, datasets=datasets)


def test_a_starved_dataset_is_reported_and_the_advised_maximum_works(one_node, start, caplog):
    import ray.data

    def rows() -> int:
        return sum(1 for _ in raylaunch.get_context().get_dataset_shard("train").iter_rows())

    options = {
        "datasets": {"train": ray.data.range(8, override_num_blocks=1)},
        "resources_per_worker": {"CPU": ray.cluster_resources()["CPU"] / 2},
        "timeouts": raylaunch.Timeouts(last_call=60, save=1, shutdown=1),
        "spares": 0,
    }
    starved = start(rows, num_workers=(1, 2), **options)
    starved.wait_until(lambda: "{CPU: 1" in caplog.text, "the warning about the waiting task")
    cli(one_node, "stop", starved.id).communicate()
    starved.error()
    advice = keyword_in(caplog.text, "num_workers")
    caplog.clear()
    assert start(rows, **options, **advice).result().values == (8,)
    assert "Ray Data" not in caplog.text


def test_reading_goes_on_with_fewer_ranks_after_a_drain(changing_nodes, start, tmp_path):
    """Each node has one worker, and a CPU for reading."""
    import ray.data

    def train():
        context = raylaunch.get_context()

        def batches():
            while True:
                yield from context.get_dataset_shard("train").iter_batches(batch_size=4)

        entries = {"model": torch.nn.ParameterList([torch.ones(1)])}
        with raylaunch.State(entries, overhead="every_step", ignore_warnings=["plain_shard"]) as state:
            for _ in zip(state.steps(10**9), batches(), strict=False):
                (tmp_path / f"read-{context.generation}-{context.world_size}").touch()
                done = torch.tensor(int((tmp_path / "enough").exists()))
                dist.all_reduce(done)
                if done:
                    break

    def reads(generation: int, world_size: int) -> None:
        run.wait_until((tmp_path / f"read-{generation}-{world_size}").exists, f"generation {generation} reads")

    cluster, options = changing_nodes, {"workers_per_node": 1, "spares": 0, "max_restarts": 1}
    timeouts = raylaunch.Timeouts(last_call=60)
    datasets = {"train": ray.data.range(16, override_num_blocks=2)}
    run = start(train, datasets=datasets, num_workers=(1, 2), timeouts=timeouts, **options)
    reads(1, 2)
    cluster.drain_node(cluster.nodes[1], deadline_seconds=30)
    reads(2, 1)
    (tmp_path / "enough").touch()
    assert run.result().restart_count == 0
