"""A new run doesn't get the result of a complete training run that had another seed."""

import contextlib
import shutil

import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch import StateError
from raylaunch._internal.core.coordinator.run import Run
from raylaunch.state._checks.experiment import seeds
from raylaunch.state._loop import training_stages


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(seeds, "_restored_seed", None)


def train(path, seed=None, *, total=3, pause_at=None, **options):
    if seed is not None:
        torch.manual_seed(seed)
    state = raylaunch.State({"sum": torch.rand(()).item()}, path=path, **options)
    with contextlib.suppress(raylaunch.PlannedExit), state:
        for step in state.steps(total):
            state["sum"] += torch.rand(()).item()
            if step == pause_at:
                state.pause()
        return state["sum"]


def new_run(cluster, ranks, function, *arguments):
    """Run the first generation of a run, in which raylaunch has chosen new seeds."""
    cluster.coordinated_run = Run(seed=len(list(cluster.folder.glob("used-*"))) + 1)
    cluster.generation = 0
    results = cluster.run(ranks, function, *arguments)
    (cluster.folder / f"used-{cluster.coordinated_run.seed}").touch()
    (cluster.folder / "store-1").unlink(missing_ok=True)
    return results


def test_a_sweep_of_seeds_on_one_path_is_refused(tmp_path):
    result = train(tmp_path, 1)
    with pytest.raises(StateError, match=r'was 1.* 2 .*another path.*hyperparameter_policy="saved"'):
        train(tmp_path, 2)
    assert train(tmp_path, 2, hyperparameter_policy="saved") == train(tmp_path, 1) == result
    assert train(tmp_path, 2, total=0) == result


def test_a_program_that_draws_its_seed_continues_and_extends_its_training(tmp_path):
    assert train(tmp_path, 1, pause_at=0) is None
    assert train(tmp_path, 2) == train(None, 1)
    assert train(tmp_path, 3, total=5) == train(tmp_path, 2, total=5) == train(None, 1, total=5)


def test_a_program_with_stages_may_draw_its_seed(tmp_path, monkeypatch):
    train(tmp_path, 1, total=2)
    train(tmp_path, total=5, pause_at=2)
    monkeypatch.setattr("raylaunch.state._run.run_link._totals_by_path", {})
    train(tmp_path, 2, total=2)
    assert train(tmp_path, total=5) == train(None, 1, total=5)


def test_a_skipped_phase_does_not_hide_the_seed_of_the_next_phase(tmp_path):
    train(tmp_path / "first", 1)
    train(tmp_path / "second", 2)
    train(tmp_path / "first", 1)
    with pytest.raises(StateError, match="was 2"):
        train(tmp_path / "second", 1)


def test_an_unseeded_training_is_refused_only_for_a_chosen_seed(tmp_path):
    results = []
    for _ in range(2):
        torch.seed()
        results.append(train(tmp_path))
    assert results[0] == results[1]
    with pytest.raises(StateError, match="seed"):
        train(tmp_path, 1)


def test_the_seeds_of_raylaunch_are_not_compared(cluster, tmp_path):
    def run():
        return torch.initial_seed(), train(tmp_path / "run")

    [(first_seed, result)] = new_run(cluster, "a", run)
    [(second_seed, same_result)] = new_run(cluster, "a", run)
    assert first_seed != second_seed
    assert result == same_result


def test_all_ranks_refuse_another_seed_unless_the_run_is_restarted(cluster, tmp_path):
    def run(seed):
        return train(tmp_path / "run", seed + dist.get_rank())

    results = new_run(cluster, "aa", run, 10)
    assert all("seed was 10" in str(error) for error in new_run(cluster, "aa", run, 20))
    assert cluster.run("aa", run, 20) == results


def test_a_later_phase_does_not_take_the_seed_of_a_resize_for_a_choice(cluster, tmp_path):
    def phases():
        return train(tmp_path / "first", 1), train(tmp_path / "second")

    results = new_run(cluster, "aa", phases)
    assert new_run(cluster, "a", phases) == results[:1]


def stages(folder, seed, *, names=("first", "second", "third"), pause_in=None, **options):
    """Run a job with a stage for each name, as a new process would."""
    training_stages._stages = training_stages._Stages()
    seeds._restored_seed = None
    torch.manual_seed(seed)
    results = []
    for name in names:
        results.append(train(folder / name, pause_at=0 if name == pause_in else None, **options))
        if name == pause_in:
            break
    return results


def test_a_drawn_seed_is_refused_only_when_all_stages_are_complete(tmp_path):
    expected = stages(tmp_path / "undisturbed", 1)
    stages(tmp_path, 1, pause_in="second")
    assert stages(tmp_path, 2, names=["first", "second"]) == expected[:2]
    stages(tmp_path, 1, pause_in="third")
    assert stages(tmp_path, 3) == expected
    with pytest.raises(StateError, match=r"was 1.* 4 "):
        stages(tmp_path, 4)
    assert stages(tmp_path, 4, hyperparameter_policy="saved") == stages(tmp_path, 1) == expected
    assert all(entry.name.startswith("step-") for entry in (tmp_path / "first").iterdir())


def test_another_seed_is_refused_when_all_stages_on_one_path_are_complete(tmp_path, monkeypatch):
    train(tmp_path, 1, total=2)
    train(tmp_path, total=5)
    monkeypatch.setattr("raylaunch.state._run.run_link._totals_by_path", {})
    monkeypatch.setattr(training_stages, "_stages", training_stages._Stages())
    train(tmp_path, 2, total=2)
    with pytest.raises(StateError, match=r"was 1.* 2 "):
        train(tmp_path, total=5)


def test_a_sweep_is_refused_if_only_its_later_stage_has_a_path_for_each_seed(tmp_path):
    stages(tmp_path, 1, names=["shared", "head-1"])
    with pytest.raises(StateError, match=r"was 1.* 2 "):
        train(tmp_path / "shared", 2)
    with pytest.raises(StateError, match=r"was 1.* 2 "):
        stages(tmp_path, 2, names=["shared", "head-2"])


def test_a_copy_of_a_stage_is_no_stage(tmp_path):
    stages(tmp_path, 1, pause_in="second")
    shutil.copytree(tmp_path / "first", tmp_path / "copy")
    with pytest.raises(StateError, match="was 1"):
        stages(tmp_path, 2, names=["copy"])


def test_saves_below_a_skipped_loop_do_not_displace_the_note_of_a_stage(tmp_path):
    def job(seed, pause_at):
        training_stages._stages = training_stages._Stages()
        torch.manual_seed(seed)
        with raylaunch.State({}, path=tmp_path / "first", keep=1) as state:
            list(state.steps(2))
            state.save()
        return train(tmp_path / "second", pause_at=pause_at)

    assert job(1, pause_at=0) is None
    assert job(2, pause_at=None) is not None
    with pytest.raises(StateError, match="was 1"):
        job(3, pause_at=None)


def test_all_ranks_continue_a_later_stage_with_a_drawn_seed(cluster, tmp_path):
    expected = new_run(cluster, "aa", stages, tmp_path / "undisturbed", 1)
    new_run(cluster, "aa", lambda: stages(tmp_path / "run", 1, pause_in="third"))
    assert new_run(cluster, "aa", stages, tmp_path / "run", 2) == expected
    assert all("was 1" in str(error) for error in new_run(cluster, "aa", stages, tmp_path / "run", 3))
