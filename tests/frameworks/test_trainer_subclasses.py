"""Subclasses of `Trainer` with their own format and their own batches, such as sentence-transformers', use State."""

from __future__ import annotations

import gc
import importlib

import pytest

from raylaunch import StateError
from raylaunch.integrations import _calls

pytestmark = pytest.mark.frameworks
nightly = pytest.mark.nightly

PROGRAMS = "tests.frameworks.programs.trainer_subclasses"
#: The first evaluation counts as the best, so the final weights reveal whether its checkpoint was loaded.
BEST = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True, "greater_is_better": True}
FORKSERVER_IMPORTS = (PROGRAMS, "deepspeed", "sentence_transformers")


def program(*args, **kwargs):
    gc.freeze()  # Trainer collects garbage, which would copy all pages of the fork.
    return importlib.import_module(PROGRAMS).run(*args, **kwargs)


def run(cluster, ranks: str, name: str = "line", **arguments):
    results = cluster.run(ranks, program, cluster.folder / name, **arguments)
    for result in results:
        if isinstance(result, Exception):
            raise result
    return results[0]


def assert_exact_resumes(cluster, ranks: str, *, failures: list[int], **arguments) -> None:
    expected = run(cluster, ranks, "plain", plain=True, **arguments)
    for step in failures:
        assert run(cluster, ranks, fails_at=step, **arguments) is None
    result = run(cluster, ranks, **arguments)

    assert result["steps"][0] == failures[-1]
    assert result["weights"] == expected["weights"]
    assert [message for message in cluster.messages if "continuing from" not in message] == []


def test_a_subclass_with_its_own_format_and_batches_resumes_exactly(tmp_path, monkeypatch):
    monkeypatch.setenv("RANK", "0")
    train = importlib.import_module(PROGRAMS).run
    expected = train(tmp_path / "plain", plain=True, max_steps=5)
    assert train(tmp_path / "line", max_steps=5, fails_at=3, options={"save_interval_seconds": 0}) is None
    _calls.outcomes_by_path.clear()  # A restarted program begins with its first call again.
    result = train(tmp_path / "line", max_steps=5)

    assert result["steps"][0] > 0
    assert result["weights"] == expected["weights"]


@nightly
@pytest.mark.parametrize("arguments", [{}, {"missing": 2}, BEST], ids=["plain", "short-epochs", "best-model"])
def test_own_batches_resume_exactly_on_two_ranks(cluster, arguments):
    assert_exact_resumes(cluster, "ab", failures=[2, 3, 4, 7], **arguments)


@nightly
@pytest.mark.matrix
@pytest.mark.parametrize(
    ("ranks", "arguments"),
    [
        ("ab", {"batch_sampler": "no_duplicates"}),
        ("ab", {}),
        ("ab", {"batch_sampler": "no_duplicates", "has_two_datasets": True}),
        ("a", {"batch_sampler": "no_duplicates", "gradient_accumulation_steps": 2, **BEST}),
    ],
    ids=["no-duplicates", "default", "two-datasets", "best-model"],
)
def test_sentence_transformers_resumes_exactly(cluster, ranks, arguments):
    pytest.importorskip("sentence_transformers")
    assert_exact_resumes(cluster, ranks, failures=[4, 6, 8], kind="sentences", **arguments)


@nightly
@pytest.mark.parametrize("kind", ["WithAverage", "WithCounter", "Extending"])
def test_a_subclass_that_may_load_more_than_weights_falls_back(cluster, kind):
    run(cluster, "a", kind=kind, max_steps=1)
    assert any(f"{kind} overrides _load_from_checkpoint" in message for message in cluster.messages)


@nightly
def test_other_batches_after_a_resume_cause_a_warning(cluster):
    assert run(cluster, "a", fails_at=2) is None
    run(cluster, "a", order_seed=1)
    assert any("Batches forms other batches" in message for message in cluster.messages)


@nightly
def test_own_batches_need_a_fixed_size(cluster):
    cluster.elastic = True
    with pytest.raises(StateError, match="fixed world size 2"):
        run(cluster, "ab")
    assert run(cluster, "ab", fails_at=5, options={"ignore_warnings": ["resize"]}) is None
    assert run(cluster, "a", options={"ignore_warnings": ["resize"]})["steps"] == list(range(5, 12))

    cluster.lose("ab")
    cluster.elastic = False
    cluster.generation = 0
    for file in cluster.folder.glob("store-*"):
        file.unlink()
    with pytest.raises(StateError, match="fixed world size 2"):
        run(cluster, "a")


@nightly
@pytest.mark.parametrize(
    "arguments",
    [{"options": {"save_interval_seconds": 0}}, {"save_strategy": "steps", "save_steps": 4}],
    ids=["our-checkpoint", "trainers-checkpoint"],
)
def test_a_training_that_has_begun_in_the_fallback_keeps_its_progress(cluster, arguments):
    assert run(cluster, "a", falls_back=True, fails_at=4, **arguments) is None
    assert run(cluster, "a", **arguments)["steps"][0] == 4
