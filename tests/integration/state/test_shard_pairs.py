"""With a pair `(dataset, function)` in `datasets`, a resumed epoch gives the function only its untrained rows."""

from __future__ import annotations

import os
import re
import signal
import threading

import pytest
import torch
import torch.distributed as dist

import raylaunch
from tests.helpers.documentation import DOCS, text_of

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.frameworks,
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),  # Ray Data 2.60 warns about its own defaults
]
ROWS = 120


def numbered_rows():
    import ray.data

    return ray.data.range(ROWS, override_num_blocks=6)


def train(path, *, name="train", after_batch=lambda _state, _index: None):
    """Return how often each row was trained in one epoch, and the rows that were trained before this call."""
    shard = raylaunch.get_context().get_dataset_shard(name)
    with raylaunch.State({"counts": torch.zeros(ROWS, dtype=torch.int64)}, path=path, overhead="every_step") as state:
        trained_before = state["counts"].nonzero().flatten().tolist()
        loader = state.loader(shard, global_batch_size=12, id_column="id")
        for _ in state.epochs(1):
            for index, batch in loader:
                update = torch.bincount(batch["x"], minlength=ROWS)
                dist.all_reduce(update)
                state["counts"] += update
                after_batch(state, index)
    return state["counts"].tolist(), trained_before


def with_x(batch):
    return {"id": batch["id"], "x": batch["id"]}


def test_only_untrained_rows_are_mapped_through_a_kill_and_a_lost_node(changing_nodes, start, tmp_path, caplog):
    def prepare(rows):
        def note_rows(batch):
            with (tmp_path / "mapped").open("a") as file:
                file.write("".join(f"{number}\n" for number in batch["id"]))
            return with_x(batch)

        # The shuffle makes a generation map all of its rows before its first step.
        return rows.map_batches(note_rows, batch_size=None).random_shuffle()

    def after_batch(state, index):
        context = raylaunch.get_context()
        if (context.generation, context.rank, index) == (1, 1, 3):
            (tmp_path / "mapped").rename(tmp_path / "mapped-1")
            os.kill(os.getpid(), signal.SIGKILL)
        if (context.generation, context.rank, index) == (2, 0, 7):
            (tmp_path / "mapped").rename(tmp_path / "mapped-2")
            threading.Event().wait()

    run = start(
        train,
        args=(tmp_path / "state",),
        kwargs={"after_batch": after_batch},
        datasets={"train": (numbered_rows(), prepare)},
        num_workers=(1, 2),
        workers_per_node=1,
        spares=1,
        timeouts=raylaunch.Timeouts(last_call=60),
    )
    run.wait_until((tmp_path / "mapped-1").exists, "the first generation trains")
    run.wait_until((tmp_path / "mapped-2").exists, "the second generation trains")
    changing_nodes.kill_node(changing_nodes.nodes[1])
    ((counts, trained_before),) = run.result()

    second, third = (list(map(int, (tmp_path / name).read_text().split())) for name in ("mapped-2", "mapped"))
    assert counts == [1] * ROWS
    assert sorted(third + trained_before) == list(range(ROWS))
    assert len(third) < len(second) < ROWS
    assert "weren't found" not in caplog.text


def test_correct_functions_resume_exactly(one_node, start, tmp_path, caplog):
    import ray.data
    from ray.data.expressions import col

    class WithX:
        def __call__(self, batch):
            assert len(batch["id"]) > 0
            return with_x(batch)

    pool = ray.data.ActorPoolStrategy(size=1)
    guide = {"decode": with_x}
    (recipe,) = re.findall(r"```python\n(def prepare[^`]*?)\n\n\n", text_of(DOCS / "how-to/ray-data.md"))
    exec(recipe, guide)
    functions = {
        "guide": guide["prepare"],
        "filter": lambda rows: rows.filter(expr=col("id") >= 48).map(with_x),
        "pool": lambda rows: rows.map_batches(WithX, batch_size=None, compute=pool, num_cpus=1),
    }

    def interrupt(state, index):
        if index == 2:
            state.save()
        if index == 4:
            raise InterruptedError

    def train_twice(name):
        with pytest.raises(InterruptedError):
            train(tmp_path / name, name=name, after_batch=interrupt)
        counts, trained_before = train(tmp_path / name, name=name)
        assert trained_before
        return counts

    rows = numbered_rows().materialize()
    run = start(
        lambda: {name: train_twice(name) for name in functions},
        datasets={name: (rows, function) for name, function in functions.items()},
        resources_per_worker={"CPU": 3},  # The check of the ids must give the last CPU back.
        max_restarts=0,
        spares=0,
    )
    assert run.result(timeout=300)[0] == {
        "guide": [1] * ROWS,
        "filter": [0] * 48 + [1] * (ROWS - 48),
        "pool": [1] * ROWS,
    }
    assert "weren't found" not in caplog.text


def test_an_epoch_resumes_after_its_last_row(one_node, start, tmp_path):
    def train_until(total):
        shard = raylaunch.get_context().get_dataset_shard("train")
        with raylaunch.State({"rows": []}, path=tmp_path / "state") as state:
            batches = state.loader(shard, global_batch_size=12, id_column="id").endless()
            for _ in state.steps(total):
                state["rows"] += next(batches)["x"].tolist()
        return sorted(state["rows"])

    pair = (numbered_rows(), lambda rows: rows.map_batches(with_x).random_shuffle())
    run = start(lambda: [train_until(total) for total in (10, 20)], datasets={"train": pair}, max_restarts=0, spares=0)
    assert run.result()[0] == [list(range(ROWS)), sorted([*range(ROWS)] * 2)]


def test_a_function_that_does_not_keep_the_ids_is_refused_before_the_first_step(one_node, start):
    def mapping(function):
        return numbered_rows(), lambda rows: rows.map_batches(function)

    others = numbered_rows()
    datasets = {
        "shifted": mapping(lambda batch: {"id": batch["id"] + 1}),
        "numbered again": mapping(lambda batch: {"id": list(range(len(batch["id"])))}),
        "repeated": mapping(lambda batch: {"id": batch["id"].repeat(2)}),
        "ignored argument": (numbered_rows(), lambda _: others),
        "dropped": mapping(lambda batch: {"x": batch["id"]}),
        "made": (numbered_rows().rename_columns({"id": "row"}), lambda rows: rows.rename_columns({"row": "id"})),
    }

    def refusal(name):
        shard = raylaunch.get_context().get_dataset_shard(name)
        with pytest.raises(raylaunch.StateError) as error, raylaunch.State({}) as state:
            state.loader(shard, global_batch_size=12, id_column="id")
        return str(error.value)

    run = start(lambda: {name: refusal(name) for name in datasets}, datasets=datasets, max_restarts=0, spares=0)
    messages = run.result(timeout=300)[0]
    for name, fact in zip(datasets, [*["changes or repeats"] * 4, "drops", "['row']"], strict=True):
        assert repr(name) in messages[name]
        assert fact in messages[name]


def test_without_state_the_function_may_change_the_ids(one_node, start):
    def read():
        return [row["id"] for row in raylaunch.get_context().get_dataset_shard("train").iter_rows()]

    pair = (numbered_rows(), lambda rows: rows.map(lambda row: {"id": -row["id"]}))
    first, second = start(read, datasets={"train": pair}, num_workers=2, spares=0).result()
    assert sorted(first + second) == list(range(1 - ROWS, 1))


def test_a_wrong_pair_is_refused_before_the_run(one_node):
    def same(rows):
        return rows

    rows = numbered_rows()
    for value, fact in [
        ((same, rows), "(function, Dataset)"),
        ((rows, rows), "(Dataset, Dataset)"),
        ((rows, None), "(Dataset, NoneType)"),
        ((rows, same, same), "(Dataset, function, function)"),
        ([rows, same], "list"),
        (([1, 2], same), "first item is a list"),
        ((rows, lambda _: None), "NoneType"),
        ((rows, lambda: rows), "TypeError"),
        ((rows, with_x), "called with the dataset"),
        ((rows, lambda dataset: dataset.materialize()), "lazy"),
        ((rows, lambda dataset: dataset.select_columns(dataset.columns())), "lazy"),
        ((rows, lambda dataset: dataset.limit(dataset.count() // 2)), "lazy"),
    ]:
        with pytest.raises(raylaunch.ConfigError, match=rf"datasets\['train'\].*{re.escape(fact)}"):
            raylaunch.run(print, datasets={"train": value}, num_workers=1)
