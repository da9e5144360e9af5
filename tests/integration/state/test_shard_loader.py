"""`State.loader` trains each row of a shard once in each epoch. An entry counts how often each row was trained."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import threading
import time

import pytest
import torch
import torch.distributed as dist

import raylaunch
from tests.helpers.documentation import DOCS, text_of
from tests.helpers.harness import cli, eventually

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # Ray Data 2.60 warns about its own defaults
]
#: With batches of 12 rows, the last batch is short.
ROWS = 246


def numbered_rows():
    import ray.data

    return ray.data.range(ROWS, override_num_blocks=6).map_batches(lambda rows: {**rows, "x": rows["id"]})


def count(state, ids):
    update = torch.bincount(ids.long(), minlength=ROWS)
    dist.all_reduce(update)
    state["counts"][state.epoch] += update


def new_state(path):
    return raylaunch.State({"counts": torch.zeros(2, ROWS, dtype=torch.int64)}, path=path, overhead="every_step")


def train(path, *, after_batch, ids_of=lambda batch: batch["x"], dataset="train", **options):
    shard = raylaunch.get_context().get_dataset_shard(dataset)
    with new_state(path) as state:
        loader = state.loader(shard, **{"global_batch_size": 12, "id_column": "id", **options})
        for epoch in state.epochs(2):
            for index, batch in loader:
                count(state, ids_of(batch))
                after_batch(state, epoch, index)
    return state["counts"]


def interrupt(state, epoch, index):
    """Save after the first eight batches, and fail later. A new State in the same process then resumes."""
    if index == 7:
        state.save()
    if index == 9:
        raise InterruptedError


def carry_on(state, epoch, index):
    pass


def wait_in(marker):
    marker.touch()
    threading.Event().wait()


@pytest.mark.matrix
def test_each_row_is_trained_once_through_a_kill_and_a_lost_node(changing_nodes, start, tmp_path, caplog):
    def after_batch(state, epoch, index):
        context = raylaunch.get_context()
        if (context.generation, context.rank, index) == (1, 1, 5):
            (tmp_path / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        if (context.generation, index) == (2, 12):
            wait_in(tmp_path / "waiting")

    run = start(
        train,
        args=(tmp_path / "state",),
        kwargs={"after_batch": after_batch, "local_shuffle_buffer_size": 7, "prefetch_batches": 3},
        datasets={"train": numbered_rows()},
        num_workers=(1, 2),
        workers_per_node=1,
        timeouts=raylaunch.Timeouts(last_call=60),
    )
    run.wait_until((tmp_path / "killed").exists, "the first generation trains")
    run.wait_until((tmp_path / "waiting").exists, "the second generation trains")
    changing_nodes.kill_node(changing_nodes.nodes[1])
    (counts,) = run.result()
    assert counts.unique().tolist() == [1]
    assert "begins again" not in caplog.text


@pytest.mark.nightly
def test_each_row_is_trained_once_through_an_epochs_end_a_stop_and_a_larger_job(one_node, start, tmp_path):
    def after_batch(state, epoch, index):
        context = raylaunch.get_context()
        if (context.generation, epoch, index) == (1, 0, ROWS // 12):
            os.kill(os.getpid(), signal.SIGKILL)
        if (epoch, index) == (1, 3):
            (tmp_path / "waiting").touch()
            raylaunch._client.wait_until(raylaunch._client.Client().is_stopping)

    # The workers of the second job leave no CPU for the filter.
    options = {"args": (tmp_path / "state",), "datasets": {"train": numbered_rows().materialize()}, "spares": 0}
    run = start(train, kwargs={"after_batch": after_batch}, num_workers=1, **options)
    run.wait_until((tmp_path / "waiting").exists, "the second epoch")
    cli(one_node, "stop", run.id).communicate()
    assert isinstance(run.error(), raylaunch.RunStoppedError)

    run = start(train, kwargs={"after_batch": carry_on}, num_workers=2, resources_per_worker={"CPU": 2}, **options)
    assert run.result()[0].unique().tolist() == [1]


@pytest.mark.nightly
@pytest.mark.matrix
def test_the_options_of_the_batches_keep_a_resume_exact(one_node, start, tmp_path):
    from ray.data.collate_fn import ArrowBatchCollateFn

    class Chunks(ArrowBatchCollateFn):
        def __call__(self, table):
            return {"x": [torch.tensor(chunk.to_pylist()) for chunk in table["x"].chunks]}

    def half_precision(batch):
        assert (batch["x"].dtype, batch["id"].dtype) == (torch.float16, torch.int64)
        return batch["x"]

    variants = {
        "tuple": {"collate_fn": lambda rows: (torch.tensor(rows["x"]),), "ids_of": lambda batch: batch[0]},
        "text": {"collate_fn": lambda rows: {"x": torch.tensor(rows["x"]), "note": ""}, "prefetch_batches": 4},
        "chunks": {"collate_fn": Chunks()},
        "dtype": {"dtypes": torch.float16, "ids_of": half_precision},
        "dtypes": {"dtypes": {"x": torch.float16}, "ids_of": half_precision, "global_batch_size": 13},
        "accumulation": {"global_batch_size": 48, "micro_batch_size": 6},
    }

    def train_variants():
        results = {}
        for name, options in variants.items():
            with pytest.raises(InterruptedError):
                train(tmp_path / name, after_batch=interrupt, **options)
            results[name] = train(tmp_path / name, after_batch=carry_on, **options)
        return results

    run = start(train_variants, datasets={"train": numbered_rows()}, num_workers=2, max_restarts=0)
    results = run.result(timeout=500)[0]  # The variants execute the dataset 18 times.
    for name, counts in results.items():
        trained_rows = 240 if name == "accumulation" else ROWS  # An incomplete step is dropped.
        assert (name, counts.max(), counts.sum()) == (name, 1, 2 * trained_rows)


@pytest.mark.nightly
def test_endless_batches_resume_after_the_last_row_of_an_epoch(one_node, start, tmp_path):
    def train_until(total):
        with new_state(tmp_path / "state") as state:
            batches = state.loader(raylaunch.get_context().get_dataset_shard("train"), 12, id_column="id").endless()
            for _ in state.steps(total):
                count(state, next(batches)["id"])
        return state["counts"].sum(dim=0).unique().tolist()

    run = start(lambda: [train_until(total) for total in (10, 21, 42)], datasets={"train": numbered_rows()})
    assert run.result()[0] == [[0, 1], [1], [2]]


@pytest.mark.nightly
def test_unusable_ids_are_refused(one_node, start, tmp_path):
    import ray.data

    def with_ids(ids):
        return ray.data.from_items([{"id": value, "x": 0} for value in ids], override_num_blocks=1)

    datasets = {
        "floats": with_ids([0.5, 1.5]),
        "strings": with_ids(["a", "b"]),
        "repeated": with_ids([0, 1, 1]),
        "repeated after the resume": with_ids([*range(-100, 100), -100]),
    }

    def refusals():
        messages = []
        for name, options in [*((name, {}) for name in datasets), ("floats", {"id_column": "row"})]:
            path = tmp_path / str(len(messages))
            try:
                with contextlib.suppress(InterruptedError):
                    train(path, after_batch=interrupt, dataset=name, **options)
                train(path, after_batch=lambda _state, epoch, _index: 1 / (1 - epoch), dataset=name, **options)
            except raylaunch.StateError as error:
                messages.append(str(error))
        return messages

    (messages,) = start(refusals, datasets=datasets, max_restarts=0).result()
    for message, fact in zip(messages, ["float", "string", "same id", "same id", "['id', 'x']"], strict=True):
        assert fact in message


@pytest.mark.nightly
def test_the_guides_ids_resume_beside_an_actor_pool_that_holds_the_last_cpu(one_node, start, tmp_path):
    import pyarrow.parquet
    import ray.data

    class Same:
        def __call__(self, rows):
            return rows

    def train_twice():
        with pytest.raises(InterruptedError):
            train(tmp_path / "state", after_batch=interrupt)
        return train(tmp_path / "state", after_batch=carry_on)

    ray.data.from_items([{"x": row} for row in range(ROWS)], override_num_blocks=2).write_parquet(f"{tmp_path}/raw")
    (recipe,) = re.findall(r"```python\n([^`]*class AddIds[^`]*)```", text_of(DOCS / "how-to/ray-data.md"))
    exec(recipe.replace("s3://bucket", str(tmp_path)), {"__name__": "__main__"})
    rows = pyarrow.parquet.read_table(tmp_path / "numbered").to_pylist()
    pool = {"compute": ray.data.ActorPoolStrategy(size=1), "num_cpus": 1}
    dataset = ray.data.from_items(rows, override_num_blocks=20).map_batches(Same, **pool)

    run = start(train_twice, datasets={"train": dataset}, resources_per_worker={"CPU": 3}, max_restarts=0)
    assert run.result()[0].unique().tolist() == [1]


@pytest.mark.nightly
def test_each_row_is_trained_once_through_growth(changing_nodes, start, tmp_path):
    def after_batch(state, epoch, index):
        if (raylaunch.get_context().generation, index) == (1, 3):
            (tmp_path / "waiting").touch()
            raylaunch._client.wait_until(lambda: raylaunch._client.Client().peek_notice() is not None)

    run = start(
        train,
        args=(tmp_path / "state",),
        kwargs={"after_batch": after_batch},
        datasets={"train": numbered_rows()},
        num_workers=(2, 3),
        workers_per_node=1,
        spares=1,
    )
    run.wait_until((tmp_path / "waiting").exists, "the first steps")
    changing_nodes.add_node()
    assert [counts.unique().tolist() for counts in run.result()] == [[1]] * 3


@pytest.mark.nightly
def test_a_slow_discarding_is_no_hang_but_a_stuck_one_is(one_node, start, tmp_path, caplog):
    """The resume discards blocks for longer than the hang timeout, and then gets stuck."""
    import ray.data

    slow, watched, stuck = (tmp_path / name for name in ("slow", "watched", "stuck"))

    def decode(rows):
        block = rows["id"][0] // 4
        if slow.exists():
            time.sleep(1)
            if block == 12:
                eventually(watched.exists, "the first message")
            if block == 23:
                wait_in(stuck)
        return rows

    def excuse_the_start():
        """On a busy machine, the start of Ray Data's tasks takes longer than this test's hang timeout."""
        while not watched.exists():
            raylaunch.get_context().progress()
            time.sleep(0.2)

    def train_twice():
        threading.Thread(target=excuse_the_start, daemon=True).start()
        with pytest.raises(InterruptedError):
            train(tmp_path / "state", after_batch=interrupt)
        slow.touch()
        train(tmp_path / "state", after_batch=carry_on)

    # These options let Ray Data decode and discard in one task, so the blocks arrive one by one from one process.
    one_task = {"compute": ray.data.TaskPoolStrategy(size=1), "num_cpus": 0}
    blocks = ray.data.from_items([{"id": row, "x": row} for row in range(128)], override_num_blocks=32)
    rows = blocks.map_batches(decode, batch_size=None, **one_task)
    rows.context.execution_options.preserve_order = True

    run = start(train_twice, datasets={"train": rows}, timeouts=raylaunch.Timeouts(hang=6), max_restarts=0)
    run.wait_until(lambda: re.search(r"'train'.* \d+ of ", caplog.text), "the console shows the discarded rows")
    watched.touch()
    assert "hung" in str(run.error())
    assert stuck.exists()
