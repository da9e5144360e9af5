"""A total that follows the world size makes that size unsupported. Other totals work at any size."""

from __future__ import annotations

import re

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch import StateError
from raylaunch._client import StateAction
from tests.helpers.recipes import recipe
from tests.helpers.trainings import InjectedError

BUDGET = 24
nightly = pytest.mark.nightly


def train(folder, totals, *, fails_at=None, paths=None, kind="steps", **options):
    """Train one stage for each total, and return the samples of all steps. `fails_at` counts these steps."""
    samples = []
    for total, name in zip(totals, paths or ["run"] * len(totals), strict=True):
        path = name and folder / name
        with raylaunch.State({"samples": samples}, path=path, overhead="every_step", **options) as state:
            loader = state.loader(range(8), global_batch_size=8) if kind == "epochs" else [None]
            for _ in getattr(state, kind)(total(state) if callable(total) else total):
                for _ in loader:
                    if len(samples) == fails_at:
                        raise InjectedError
                    samples.append(dist.get_world_size())
                    state.save()
    return samples


def share(_state):
    return BUDGET // dist.get_world_size()


def remaining(state):
    return state.step + (BUDGET - sum(state["samples"])) // dist.get_world_size()


def interrupt(cluster, ranks, totals, *, at, **options):
    cluster.elastic = True
    results = cluster.run(ranks, train, cluster.folder, totals, fails_at=at, ignore_warnings=["save"], **options)
    assert any(isinstance(result, InjectedError) for result in results), results


def resume(cluster, ranks, totals, *, ignored=(), **options):
    results = cluster.run(ranks, train, cluster.folder, totals, ignore_warnings=["save", *ignored], **options)
    return next(result for result in results if result is not None)


def begin_new_job(cluster):
    cluster.lose("".join(cluster.nodes))
    cluster.generation = 0
    cluster.elastic = False
    for file in cluster.folder.glob("store-*"):
        file.unlink()


def needed_sizes(cluster):
    return {event.world_size for event in cluster.events if event.action is StateAction.NEEDS_FIXED_SIZE}


# -- correct programs ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("totals", "at", "options", "steps"),
    [
        pytest.param([3, 6], 4, {}, 6, id="in the second stage on one path"),
        pytest.param([6], 2, {}, 6, id="constant", marks=nightly),
        pytest.param([3, 6], 1, {}, 6, id="in the first stage on one path", marks=nightly),
        pytest.param([3, 6], 3, {}, 6, id="between the stages on one path", marks=nightly),
        pytest.param([3, 6], 4, {"paths": ["first", "second"]}, 9, id="two paths", marks=nightly),
        pytest.param([0, 6], 2, {}, 6, id="a stage with the total 0", marks=nightly),
        pytest.param([2, 5], 3, {"kind": "epochs"}, 5, id="epochs", marks=nightly),
    ],
)
@pytest.mark.parametrize(("first", "second"), [("aa", "a"), pytest.param("a", "aa", marks=nightly)])
def test_constant_totals_continue_at_another_size(cluster, *, totals, at, options, steps, first, second):
    interrupt(cluster, first, totals, at=at, **options)
    assert resume(cluster, second, totals, **options) == [len(first)] * at + [len(second)] * (steps - at)
    assert needed_sizes(cluster) == set()


@nightly
def test_a_total_of_0_loads_at_another_size(cluster):
    interrupt(cluster, "aa", [share], at=2)
    assert resume(cluster, "a", [0]) == [2, 2]


@nightly
def test_a_complete_stage_is_skipped_after_a_growth_has_lowered_its_total(cluster):
    options = {"paths": ["first", "second"]}
    interrupt(cluster, "a", [share, 3], at=BUDGET + 1, **options)
    assert resume(cluster, "aa", [share, 3], **options) == [1] * (BUDGET + 1) + [2, 2]


@pytest.mark.parametrize(
    ("first_total", "at", "ranks", "total"),
    [
        pytest.param(4, 2, "a", 5, id="unfinished, fewer ranks"),
        pytest.param(4, 2, "aa", 8, id="unfinished, the same ranks", marks=nightly),
        pytest.param(4, 2, "aaa", 8, id="unfinished, more ranks", marks=nightly),
        pytest.param(4, None, "a", 8, id="complete, half of the ranks", marks=nightly),
    ],
)
def test_a_new_job_raises_the_total(cluster, first_total, at, ranks, total):
    resume(cluster, "aa", [first_total], fails_at=at)
    begin_new_job(cluster)
    assert len(resume(cluster, ranks, [total])) == total


@nightly
def test_a_job_with_a_raised_total_restarts_before_it_has_saved(cluster):
    interrupt(cluster, "aa", [4], at=2)
    begin_new_job(cluster)
    cluster.generation = 1
    cluster.run_id = "second"
    assert len(resume(cluster, "a", [5])) == 5


@pytest.mark.parametrize(("first", "second"), [("a", "aa"), pytest.param("aa", "a", marks=nightly)])
def test_a_total_from_the_remaining_budget_resizes_with_the_opt_out(cluster, first, second):
    interrupt(cluster, first, [remaining], at=6)
    assert sum(resume(cluster, second, [remaining], ignored=["total"])) == BUDGET


@nightly
@pytest.mark.parametrize(("first", "second"), [("a", "aa"), ("aa", "a")])
def test_the_recipe_for_a_budget_of_samples(cluster, first, second):
    code = recipe("Train for a budget of samples").replace("s3://bucket", str(cluster.folder))
    code = code.replace("10_000_000", "1024")

    def program(*, fails_at=None):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        torch.nn.init.zeros_(model.weight)
        torch.nn.init.zeros_(model.bias)
        rates = []

        def train_step(_batch):
            if len(rates) == fails_at:
                names["state"].pause()
            rates.append(optimizer.param_groups[0]["lr"])

        names = {"raylaunch": raylaunch, "model": model, "optimizer": optimizer, "train_step": train_step}
        names |= {"world_size": dist.get_world_size(), "collect_samples": range}
        try:
            exec(code, names)
        except raylaunch.PlannedExit:
            return rates
        return rates, names["state"]["samples"]

    cluster.elastic = True
    earlier_rates = cluster.run(first, program, fails_at=3)[0]
    rates, samples = cluster.run(second, program)[0]
    assert samples == 1024
    assert earlier_rates + rates == sorted({*earlier_rates, *rates}, reverse=True)


# -- totals that follow the world size -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("first", "second", "at", "options"),
    [
        pytest.param("a", "aa", 14, {}, id="growth beyond the new total"),
        pytest.param("aa", "a", 9, {}, id="shrink"),
        pytest.param("a", "aa", 3, {}, id="early growth", marks=nightly),
        pytest.param("a", "aa", 12, {}, id="growth at the new total", marks=nightly),
        pytest.param("aa", "a", 9, {"kind": "epochs"}, id="epochs", marks=nightly),
        pytest.param("a", "aa", 14, {"paths": [None]}, id="no path", marks=nightly),
    ],
)
def test_a_restart_asks_for_the_earlier_size_and_finishes_there(cluster, first, second, at, options):
    interrupt(cluster, first, [share], at=at, **options)
    assert isinstance(resume(cluster, second, [share], **options), StateError)
    assert needed_sizes(cluster) == {len(first)}
    totals = f"{BUDGET // len(second)}.*{BUDGET // len(first)}"
    assert re.search(rf'{totals}.*budget of samples.*ignore_warnings=\["total"\]', "".join(cluster.messages))
    assert resume(cluster, first, [share], **options) == [len(first)] * (BUDGET // len(first))


@nightly
@pytest.mark.parametrize(
    ("totals", "paths", "at"),
    [
        ([3, share], ["run", "run"], 5),
        ([share, 3], ["first", "second"], 13),
        ([12, share], [None, None], 14),
    ],
    ids=["second stage on one path", "complete first stage", "equal totals without paths"],
)
def test_a_stage_asks_for_the_earlier_size(cluster, totals, paths, at):
    interrupt(cluster, "aa", totals, at=at, paths=paths)
    assert isinstance(resume(cluster, "a", totals, paths=paths), StateError)
    assert needed_sizes(cluster) == {2}


@nightly
def test_a_checkpoint_at_the_new_size_does_not_hide_the_earlier_size(cluster):
    def save_above_the_loop(state):
        state.save()
        return share(state)

    interrupt(cluster, "aa", [share], at=9)
    for _ in range(2):
        assert isinstance(resume(cluster, "a", [save_above_the_loop]), StateError)
        assert needed_sizes(cluster) == {2}


@nightly
def test_the_opt_out_does_not_complete_an_unfinished_training(cluster):
    interrupt(cluster, "a", [share], at=14)
    assert isinstance(resume(cluster, "aa", [share], ignored=["total"]), StateError)
    assert needed_sizes(cluster) == {1}


@nightly
def test_a_restart_at_the_same_size_does_not_complete_an_unfinished_training(cluster):
    totals = [lambda state: 6 - state.step]
    interrupt(cluster, "a", totals, at=4)
    assert "beyond" in str(resume(cluster, "a", totals))
    assert resume(cluster, "a", [6]) == [1] * 6


@pytest.mark.parametrize(("first", "second"), [("aa", "a"), pytest.param("a", "aa", marks=nightly)])
def test_a_new_job_at_another_size_is_refused(cluster, first, second):
    interrupt(cluster, first, [share], at=3)
    begin_new_job(cluster)
    assert re.search(rf'fixed size of {len(first)}.*ignore_warnings=\["total"\]', str(resume(cluster, second, [share])))
    assert needed_sizes(cluster) == set()
