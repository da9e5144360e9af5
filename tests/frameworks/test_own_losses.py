"""After a resize, a `Trainer` has the gradients of its first size, however it computes its loss."""

from __future__ import annotations

import gc
import importlib

import pytest

import raylaunch

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

MEANS = ["Mean", "DeclaredMean", "DividedMean", "Auxiliary", "OwnStep", "OwnDividedStep", "mean_function"]
SUMS = ["Counted", "CountedWithoutSize", "CountedByAccelerator", "CountedInHelper", "DeclaredCounted"]
PROGRAMS = [
    *[(kind, {}) for kind in [*MEANS, *SUMS, "AuxiliaryWithLog", "CountedWithoutName", "counted_function", "DPO"]],
    *[pytest.param(kind, {}, marks=pytest.mark.matrix) for kind in ["Trainer", "SFT"]],
    ("Trainer", {"has_auxiliary_loss": True}),
    *[(kind, {"falls_back": True}) for kind in ["Mean", "Auxiliary"]],
    *[(kind, {"has_loss_kwargs": False}) for kind in ["Mean", "OwnStep", "mean_function"]],
    *[(kind, {"average_tokens_across_devices": False}) for kind in ["Auxiliary", "CountedWithoutSize"]],
]
FORKSERVER_IMPORTS = ("tests.frameworks.programs.own_losses", "deepspeed")


def program(*args, **kwargs):
    gc.freeze()  # Trainer collects garbage, which would copy all pages of the fork.
    return importlib.import_module("tests.frameworks.programs.own_losses").run(*args, **kwargs)


def new_run(cluster, ranks: str, folder: str, kind: str, **arguments):
    cluster.lose("".join(cluster.nodes))
    cluster.generation = 0
    for file in cluster.folder.glob("store-*"):
        file.unlink()
    results = cluster.run(ranks, program, cluster.folder / folder, kind, **arguments)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results[0]


@pytest.mark.parametrize(("first", "second"), [("aa", "a"), ("a", "aa")], ids=["shrink", "growth"])
@pytest.mark.parametrize(("kind", "arguments"), PROGRAMS, ids=str)
def test_another_size_has_the_losses_gradients_and_weights_of_the_first(cluster, kind, arguments, first, second):
    expected = new_run(cluster, first, "plain", kind, plain=True, **arguments)
    # A run that can grow must not be refused. The other could shrink to 3 ranks.
    cluster.elastic = first == "a" and "average_tokens_across_devices" not in arguments
    new_run(cluster, first, "resized", kind, leave_at=1, **arguments)
    assert new_run(cluster, second, "resized", kind, **arguments) == pytest.approx(expected, rel=1e-4, abs=1e-6)


@pytest.mark.parametrize(
    ("kind", "arguments", "cause"),
    [("OwnBatches", {}, "_prepare_inputs"), ("Trainer", {"average_tokens_across_devices": False}, "each token")],
)
def test_a_gradient_that_no_factor_keeps_needs_a_fixed_size(cluster, kind, arguments, cause):
    cluster.elastic = True
    with pytest.raises(raylaunch.StateError, match=f"{cause}.*a fixed size"):
        new_run(cluster, "a", "run", kind, **arguments)
    cluster.elastic = False
    assert new_run(cluster, "a", "run", kind, **arguments) == pytest.approx(
        new_run(cluster, "a", "plain", kind, plain=True, **arguments)
    )


@pytest.mark.parametrize("kind", ["Auxiliary", "CountedWithoutSize", "mean_function"])
def test_larger_batches_on_fewer_ranks_keep_the_gradient(cluster, kind):
    expected = new_run(cluster, "aa", "plain", kind, plain=True)
    new_run(cluster, "aa", "resized", kind, leave_at=1)
    result = new_run(cluster, "a", "resized", kind, per_device_train_batch_size=4)
    assert result == pytest.approx(expected, rel=1e-4, abs=1e-6)


@pytest.mark.parametrize(("kind", "arguments"), [("Counted", {}), ("OwnStep", {}), ("Mean", {"falls_back": True})])
def test_an_own_loss_without_the_argument_trains_only_at_its_first_size(cluster, kind, arguments):
    arguments = {"declares_scale": False, **arguments}
    cluster.elastic = True
    with pytest.raises(raylaunch.StateError, match=r"can change.*loss_multiplies_by_world_size"):
        new_run(cluster, "a", "run", kind, **arguments)
    cluster.elastic = False
    new_run(cluster, "a", "run", kind, leave_at=1, **arguments)
    with pytest.raises(raylaunch.StateError, match=r"now has 2.*loss_multiplies_by_world_size"):
        new_run(cluster, "aa", "run", kind, **arguments)
    result = new_run(cluster, "a", "run", kind, **arguments)
    assert result == pytest.approx(new_run(cluster, "a", "plain", kind, plain=True))
    if "falls_back" not in arguments:  # The fallback repeats its last steps.
        assert new_run(cluster, "aa", "run", kind, **arguments) == pytest.approx(result)
