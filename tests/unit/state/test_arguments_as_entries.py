"""An `argparse.Namespace` is refused as an entry, unless the training has one already."""

from __future__ import annotations

import argparse
import re
import types

import pytest
import torch.distributed as dist

import raylaunch
from raylaunch import StateError


class Arguments(argparse.Namespace):
    pass


def train(path, entries, *, late=None, total=2, **options):
    with raylaunch.State(entries, path=path, **options) as state:
        for name, value in (late or {}).items():
            state[name] = value
        for _ in state.steps(total):
            pass
    return state


@pytest.mark.parametrize("kind", [dict, types.SimpleNamespace])
def test_a_drawn_seed_and_a_trackers_id_in_another_entry_are_restored(tmp_path, caplog, kind):
    train(tmp_path, {"run": kind(seed=1, tracker="a"), "seed": 1})
    state = train(tmp_path, {"run": kind(seed=2, tracker="b"), "seed": 2}, total=4)
    assert (state["run"], state["seed"]) == (kind(seed=1, tracker="a"), 1)
    assert "Namespace" not in caplog.text


def test_an_object_may_have_arguments_that_its_state_dict_handles(tmp_path):
    class Tracker:
        args = argparse.Namespace(epochs=2)

        def state_dict(self):
            return {"args": self.args}

        def load_state_dict(self, _values):
            pass

    assert train(tmp_path, {"tracker": Tracker()}).step == 2


@pytest.mark.parametrize(
    ("key", "arguments"),
    [
        ("args", {"entries": {"args": argparse.Namespace(epochs=2)}}),
        ("args", {"entries": {"args": Arguments(epochs=2)}}),
        ("run.args", {"entries": {"run": {"args": argparse.Namespace(epochs=2)}}}),
        ("args", {"entries": {}, "late": {"args": argparse.Namespace(epochs=2)}}),
        ("args", {"entries": {}, "per_rank": {"args": argparse.Namespace(epochs=2)}}),
    ],
    ids=["entry", "subclass", "nested", "late", "per_rank"],
)
def test_the_first_start_refuses_a_namespace_each_time(tmp_path, key, arguments):
    for _ in range(2):
        with pytest.raises(StateError, match=rf'entry {key} .*args\.seed.*ignore_warnings=\["arguments"\]'):
            train(tmp_path, **arguments)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_training_that_has_a_namespace_continues_and_names_the_replaced_values(tmp_path, caplog, is_late):
    def job(args, **options):
        entries = {"args": args}
        return train(tmp_path, {} if is_late else entries, late=entries if is_late else None, **options)

    job(argparse.Namespace(epochs=2, rate=0.1, tags=["a"], token="first-secret"), ignore_warnings=["arguments"])
    args = argparse.Namespace(epochs=4, rate=0.1, tags=["b"], token="second-secret")
    assert job(args, total=4).step == 4
    assert args.epochs == 2
    assert "args.epochs, args.tags, args.token " in caplog.text
    assert "secret" not in caplog.text.replace(str(tmp_path), "")

    caplog.clear()
    job(args, total=5)
    job(argparse.Namespace(epochs=4), total=6, ignore_warnings=["arguments"])
    assert "Namespace" not in caplog.text


def test_a_value_that_a_resize_replaces_on_another_rank_is_named(cluster):
    path = cluster.folder / "run"

    def job(**options):
        return train(path, {"args": argparse.Namespace(rank=dist.get_rank())}, **options).step

    cluster.run("a", job, ignore_warnings=["arguments"])
    assert cluster.run("aa", job) == [2, 2]
    assert re.search(r"replaced.*args\.rank", "".join(cluster.messages))
