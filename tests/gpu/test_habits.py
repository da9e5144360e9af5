"""State resumes programs with CUDA graphs, with an optimizer's state in host memory, and with a GPU's generator."""

from __future__ import annotations

import pytest

import raylaunch


def call_in_turn(calls):
    from tests.gpu import habits

    return [getattr(habits, name)(*arguments) for name, *arguments in calls]


@pytest.fixture
def jobs(two_nodes, tmp_path, monkeypatch, caplog):
    """Call functions of `habits.py` in one rank, and return their results. State must see no mistake in them."""
    monkeypatch.chdir(tmp_path)

    def jobs(*calls, use_gpu=True):
        return raylaunch.run(call_in_turn, args=(calls,), use_gpu=use_gpu, max_restarts=0, spares=0)[0]

    yield jobs
    messages = [record.getMessage() for record in caplog.get_records("call")]
    assert [text for text in messages if "State:" in text and "continuing from" not in text] == []


@pytest.mark.real_gpu("CUDA graphs")
@pytest.mark.parametrize(("first", "second"), [("above", "above"), ("never", "above"), ("inside", "inside")])
def test_a_graph_of_the_whole_step_resumes(jobs, first, second):
    name = "train_with_graph"
    expected, _, weights = jobs((name, "whole", 8, first), (name, "resumed", 3, first), (name, "resumed", 8, second))
    # An optimizer that can be captured rounds in another way.
    assert weights == (expected if first == second else pytest.approx(expected, abs=1e-5))


@pytest.mark.parametrize(
    "name", ["train_with_host_state", pytest.param("train_with_lstm", marks=pytest.mark.real_gpu("cuDNN"))]
)
def test_a_resume_is_exact(jobs, name):
    expected, _, result = jobs((name, "whole", 8), (name, "resumed", 3), (name, "resumed", 8))
    assert result == expected


def test_a_checkpoint_with_a_gpus_generator_opens_with_and_without_a_gpu(jobs):
    name = "train_with_generator"
    expected, _, resumed, _, moved_to_gpu = jobs(
        (name, "whole", 8, "cuda"),
        (name, "resumed", 2, "cuda"),
        (name, "resumed", 4, "cuda"),
        (name, "moved", 4, "cpu"),
        (name, "moved", 8, "cuda"),
    )
    loaded, moved_to_cpu = jobs(("load_numbers", "resumed"), (name, "resumed", 8, "cpu"), use_gpu=False)

    assert resumed == loaded == expected[:4] + [0] * 4
    assert moved_to_cpu[:4] == expected[:4]
    assert len(set(moved_to_cpu) - {0}) == len(set(moved_to_gpu) - {0}) == 8
