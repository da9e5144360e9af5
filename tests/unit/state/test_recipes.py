"""Our own advice trains correctly: the code blocks of the guide to State, its table, and the remedies in messages.

Each program is interrupted in a later epoch, resumed with new objects, and compared with an undisturbed run.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import itertools
import os
import random
import re
import sys
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, Subset, random_split

import raylaunch
from tests.helpers.documentation import readme_files
from tests.helpers.recipes import (
    Training,
    assert_resumes_exactly,
    attempt,
    batches_of,
    recipe,
    run_recipe,
    values_of,
)
from tests.helpers.tiers import mostly_nightly
from tests.helpers.trainings import InjectedError
from tests.unit.state.loops import IGNORE_LOOP_WARNINGS
from tests.unit.state.observations import said

pytestmark = [pytest.mark.slow, *IGNORE_LOOP_WARNINGS]


# -- the guide's code blocks -----------------------------------------------------------------------------------------


def test_the_first_program_is_the_readmes():
    """tests/integration/test_readme.py runs that program."""
    assert recipe("Resume a training loop with State") == readme_files()["train.py"]


@pytest.mark.parametrize("heading", ["Train in epochs", "Split a step into micro-batches"])
def test_the_script_with_each_loop(cluster, tmp_path, heading):
    script = recipe("Train in epochs")
    with_block = re.compile(r"^with .*\n(?: .*\n)+", re.MULTILINE)
    script = script.replace(with_block.search(script)[0], with_block.search(recipe(heading))[0])

    def program(training):
        return values_of(run_recipe(script, training)["model"].state_dict())

    def on_ranks():
        os.chdir(tmp_path)
        with mock.patch.object(dist, "init_process_group"), mock.patch.object(dist, "destroy_process_group"):
            return assert_resumes_exactly(program, tmp_path, fails_at=[20])["module.weight"]

    assert cluster.run("aa", on_ranks, agents=False) == [torch.load(tmp_path / "model.pt")["weight"].tolist()] * 2


def test_stop_early_and_keep_the_best_weights(tmp_path):
    """The validation loss is lowest in epoch 2. Each interruption is in the middle of an epoch."""
    bars = []

    def tqdm(loader, *, initial, disable):
        bars.append(initial)
        for item in loader:
            bars[-1] += 1
            yield item

    def program(training):
        weights = {}

        def losses(batch):
            epoch = sys._getframe(1).f_globals["epoch"]
            weights[epoch] = values_of(training.model.module.state_dict())
            return torch.full(batch.shape, abs(epoch - 2.0))

        names = {"dist": mock.Mock(get_rank=lambda: 0), "tqdm": tqdm}
        names |= {"validation_set": range(70), "loss_of_each_sample": losses}
        run_recipe(recipe("Stop early and keep the best weights"), training, **names)
        return weights

    weights, last_step, last_weights = attempt(program, tmp_path / "undisturbed", epochs=90)
    for step in (4, 20):
        assert attempt(program, tmp_path, fails_at=step, epochs=90) is None
    bars.clear()
    assert attempt(program, tmp_path, epochs=90)[1:] == (last_step, last_weights)
    assert set(bars) == {3}

    code = recipe("Load the results in the driver").replace("s3://bucket", str(tmp_path))
    results = run_recipe(code, Training(), build_model=lambda: Training().model.module)["results"]
    assert values_of(results["best_model"].state_dict()) == weights[2]
    assert results["history"] == [{"epoch": epoch, "val_loss": abs(epoch - 2)} for epoch in range(13)]


def with_no_sync(model):
    """test_loops_on_ranks.py runs the same recipe with DDP."""
    model.no_sync = contextlib.nullcontext
    return model


#: The further names that a recipe uses, by its heading.
RECIPES = {
    "Accumulate gradients": lambda training: {
        "contextlib": contextlib,
        "model": with_no_sync(training.model),
        "compute_loss": lambda _, batch: training.loss(batch),
    },
    "Count steps": lambda training: {
        "scheduler": torch.optim.lr_scheduler.ExponentialLR(training.optimizer, 0.9),
        "compute_loss": lambda _, batch: training.loss(batch),
        "export": lambda _: None,
    },
    "Use a sampler": lambda _: {
        "weights": [1, 2, 3] * 512,
        "sample_losses_on_all_ranks": lambda _: torch.rand(3 * 512),
    },
    "Add a scheduler that needs the loader": lambda training: {"compute_loss": lambda _, batch: training.loss(batch)},
    "Use your own generator of batches": lambda _: {
        "documents": ["Now is", "the winter of", "our", "discontent"],
        "tokenize": lambda text: list(text.encode()),
        "sequence_length": 5,
        "rank": 0,
        "world_size": 1,
    },
    "Read several datasets": lambda _: {"extra_dataset": range(300)},
    "Change the data between epochs": lambda _: {"dataset": range(6 * 512)},
}


@pytest.mark.parametrize("heading", mostly_nightly(RECIPES))
def test_a_recipe(tmp_path, caplog, heading):
    def program(training):
        run_recipe(recipe(heading), training, **RECIPES[heading](training))

    assert_resumes_exactly(program, tmp_path, fails_at=[3, 4, 7])
    assert said(caplog) == []


def test_train_longer(tmp_path):
    def program(training, epochs=4):
        run_recipe(recipe("Train longer, or with other hyperparameters").replace("120", str(epochs)), training)

    for name in ("undisturbed", "disturbed"):
        _, _, short_weights = attempt(lambda training: program(training, epochs=2), tmp_path / name)
    assert_resumes_exactly(program, tmp_path, fails_at=[7, 10], epochs=4)
    assert attempt(program, tmp_path / "disturbed", epochs=4)[2] != short_weights


def test_load_export_and_go_back(tmp_path, monkeypatch):
    from safetensors.torch import load_file

    def run(heading, training):
        code = recipe(heading).replace("s3://bucket", str(tmp_path)).replace("40_000", "2")
        return run_recipe(code, training, **RECIPES[first_heading](training))

    monkeypatch.chdir(tmp_path)
    first_heading = "Count steps"
    for steps in (2, 4):
        _, _, weights = attempt(lambda training: run(first_heading, training), tmp_path, steps=steps)

    assert values_of(run("Load the weights for inference", Training())["model"].state_dict()) == weights
    run("Export to safetensors", Training())
    assert values_of(load_file("model.safetensors")) == weights

    def goes_back(training):
        return run("Go back before a loss spike", training)["scheduler"].last_epoch

    assert assert_resumes_exactly(goes_back, tmp_path, fails_at=[6]) == 9


@pytest.mark.nightly
@pytest.mark.frameworks
@pytest.mark.parametrize(
    ("workers", "length"),
    [("num_workers=0", 100), ("num_workers=2", 100), ("num_workers=1, persistent_workers=True", 128)],
)
@pytest.mark.matrix
def test_read_a_stream(tmp_path, workers, length):
    """Some failures precede a worker's first batch after a resume or in an epoch. The last is at an epoch's end."""
    import datasets

    def program(training):
        stream = datasets.Dataset.from_dict({"id": range(length)}).to_iterable_dataset(num_shards=4)
        code = recipe("Read a stream").replace("num_workers=4", workers)
        names = run_recipe(code, training, stream=stream, train_step=lambda batch: training.step(batch["id"]))
        return names["state"]["stream_epoch"]

    assert assert_resumes_exactly(program, tmp_path, fails_at=[5, 6, 9, 12], steps=14) == 3


class WrappedStream(torch.utils.data.IterableDataset):
    """Programs wrap a stream like this in order to pack its tokens."""

    def __init__(self, stream):
        self.stream = stream
        self.set_epoch = stream.set_epoch

    def __iter__(self):
        yield from self.stream

    def state_dict(self):
        return {"streams": [self.stream.state_dict()]}

    def load_state_dict(self, state):
        self.stream.load_state_dict(state["streams"][0])


@pytest.mark.nightly
@pytest.mark.frameworks
@pytest.mark.matrix
def test_shuffle_a_stream(tmp_path, caplog):
    import datasets

    def program(training, shuffle=None):
        stream = datasets.Dataset.from_dict({"id": range(128)}).to_iterable_dataset(num_shards=4)
        code = shuffle or recipe("Shuffle a stream").replace("10_000", "40")
        if "max_buffer_input_shards" not in inspect.signature(stream.shuffle).parameters:
            code = code.replace(", max_buffer_input_shards=1", "")  # The guide gives this advice.
        code += "stream = wrap(stream)\n"
        code += recipe("Read a stream").replace("num_workers=4", "num_workers=2")
        run_recipe(
            code,
            training,
            random=random,
            wrap=WrappedStream,
            stream=stream,
            train_step=lambda batch: training.step(batch["id"]),
        )

    assert_resumes_exactly(program, tmp_path, fails_at=[5, 6])
    assert "Shuffle a stream" not in caplog.text
    shuffle = "stream = stream.shuffle(0).map(dict).select_columns('id')\n"
    with pytest.raises(raylaunch.StateError, match="Shuffle a stream"):
        attempt(lambda training: program(training, shuffle=shuffle), tmp_path / "new")


def test_pause_and_continue_in_the_next_job(tmp_path):
    def program(training, pauses_after=0):
        steps = itertools.count(1)
        run_recipe(
            recipe("Pause and continue in the next job"),
            training,
            entries=training.entries,
            time_is_up_on_all_ranks=lambda: next(steps) == pauses_after,
            export=lambda _: None,
        )

    with pytest.raises(raylaunch.PlannedExit):
        attempt(lambda training: program(training, pauses_after=4), tmp_path / "disturbed")
    assert raylaunch.State.peek(tmp_path / "disturbed/run-7").step == 4
    assert_resumes_exactly(program, tmp_path, fails_at=[7])


# -- the guide's prose, and its table "What State cannot see" --------------------------------------------------------

REMEDIES = []


def remedy(program):
    REMEDIES.append(program)
    return program


@remedy
def accumulate_micro_batches(training):
    with training.state() as state:
        loader = state.loader(range(25), 8, micro_batch_size=2)
        for _ in state.epochs(3):
            for index, batch in loader:
                training.loss(batch).backward()
                if (index + 1) % loader.batches_per_step == 0:
                    training.optimizer.step()
                    training.optimizer.zero_grad()


@remedy
def keep_a_hidden_state_in_per_rank(training):
    with training.state(per_rank={"hidden": torch.zeros(2)}) as state:
        for batch in batches_of(state):
            state["hidden"] = state["hidden"] / 2 + batch
            training.step(state["hidden"])


@remedy
def prefetch_with_workers_and_count_with_the_index(training):
    with training.state() as state:
        loader = state.loader(range(99), 2, num_workers=1, persistent_workers=True, pin_memory=True)
        for _ in state.epochs(3):
            for index, batch in loader:
                if index == 3:
                    break
                training.step(batch)


@remedy
def seed_the_split_and_pass_the_data_set_of_a_loader_with_a_seed(training):
    subset, _ = random_split(range(9), [6, 3], generator=torch.Generator().manual_seed(0))
    with training.state() as state:
        batches = state.loader(DataLoader(subset).dataset, global_batch_size=2, seed=5).endless()
        for _, batch in zip(state.steps(9), batches, strict=False):
            training.step(batch)


@remedy
def add_a_buffer_that_the_state_dict_omits(training):
    training.model.register_buffer("total", torch.zeros(2), persistent=False)
    with training.state(total=training.model.total) as state:
        for batch in batches_of(state):
            training.step(training.model.total.add_(batch))


@remedy
def add_the_inner_optimizer(training):
    outer = torch.optim.Optimizer(training.model.parameters(), defaults={})
    inner = torch.optim.Adam(outer.param_groups)
    outer.param_groups = inner.param_groups  # SAM shares the groups in this way, so that a schedule reaches `inner`.
    training.optimizer = inner
    with training.state(optimizer=outer, inner=inner) as state:
        for batch in batches_of(state):
            training.step(batch)
            outer.param_groups[0]["lr"] *= 0.9


@pytest.mark.nightly
@pytest.mark.frameworks
@pytest.mark.matrix
def test_make_a_metric_persistent(tmp_path):
    import torchmetrics

    def program(training):
        metric = torchmetrics.SumMetric()
        metric.persistent(mode=True)
        with training.state(per_rank={"metric": metric}) as state:
            for batch in batches_of(state):
                metric.update(batch)
                training.step(batch)
        return metric.compute().item()

    assert assert_resumes_exactly(program, tmp_path) == 45


@pytest.mark.nightly
@pytest.mark.frameworks
def test_use_a_schedule_free_optimizer(tmp_path):
    from schedulefree import AdamWScheduleFree

    def use_schedule_free(training):
        training.optimizer = training.entries["optimizer"] = AdamWScheduleFree(training.model.parameters(), lr=0.05)
        return training

    def program(training):
        run_recipe(recipe("Use a schedule-free optimizer"), use_schedule_free(training))
        return values_of(training.model.state_dict())

    def export(folder, *names):
        training = use_schedule_free(Training())
        raylaunch.State.load(tmp_path / folder / "run-7", {name: training.entries[name] for name in names})
        training.optimizer.eval()
        return values_of(training.model.state_dict())

    assert assert_resumes_exactly(program, tmp_path) == export("disturbed", "model")
    attempt(program, tmp_path / "unfinished", fails_at=4)
    assert export("unfinished", "model", "optimizer") != export("unfinished", "model")


@pytest.mark.nightly
def test_save_the_state_of_a_communication_hook(cluster, tmp_path):
    from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

    def program(training):
        model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16)))
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        hook_state = PowerSGDState(process_group=None, start_powerSGD_iter=2)
        state = run_recipe(
            recipe("Save the state of a communication hook"),
            training,
            model=model,
            optimizer=optimizer,
            hook_state=hook_state,
            powerSGD_hook=powerSGD_hook,
            example_input=torch.ones(1, 16),
        )["state"]
        with state:
            for _ in state.steps(9):
                model(torch.randn(4, 16) + dist.get_rank()).square().mean().backward()
                optimizer.step()
                optimizer.zero_grad()
        return values_of(model.state_dict())

    first, second = cluster.run("aa", assert_resumes_exactly, program, tmp_path, agents=False)
    assert isinstance(first, dict), first
    assert first == second


def test_set_flags_in_every_epoch(tmp_path):
    def program(training):
        with training.state() as state:
            loader = state.loader(range(6), 2)
            for epoch in state.epochs(3):
                training.model.module[0].requires_grad_(epoch >= 2)
                training.model.train(epoch < 1)
                for _, batch in loader:
                    training.step(batch)

    assert_resumes_exactly(program, tmp_path, fails_at=[4, 7])


@remedy
def create_views_in_the_set_up(training):
    whole = torch.zeros(4)
    view = whole[:2]
    with training.state(whole=whole, view=view) as state:
        for batch in batches_of(state):
            view += batch
            training.step(whole)


@remedy
def evaluate_with_a_plain_loader_that_has_its_own_generator(training):
    evaluation = DataLoader(range(2), num_workers=1, persistent_workers=True, generator=torch.Generator())
    with training.state() as state:
        for batch in batches_of(state):
            training.step(batch)
            list(evaluation)


def test_put_try_around_the_block_and_name_files_after_the_step(tmp_path):
    def run(name, failures):
        files = {}

        def program(training):
            with contextlib.suppress(InjectedError), training.state() as state:
                for batch in batches_of(state):
                    files[state.step] = training.loss(batch).item()
                    training.step(batch)

        for step in failures:
            attempt(program, tmp_path / name, fails_at=step)
        return files

    assert run("disturbed", [4, None]) == run("undisturbed", [None])


def test_record_an_early_stop_in_an_entry_and_close_without_a_block(tmp_path):
    def program(training):
        state = training.state(has_stopped=False)
        for batch in batches_of(state):
            training.step(batch)
            if state.step == 7:
                state["has_stopped"] = True
                break
        state.close()
        return state["has_stopped"]

    assert assert_resumes_exactly(program, tmp_path)
    assert attempt(program, tmp_path / "disturbed")[0]


# -- the messages about the loop and the loaders ---------------------------------------------------------------------


@remedy
def choose_the_phase_by_the_step_after_a_first_step(training):
    with raylaunch.State(training.entries, first_step=1) as state:
        phases = [state.loader(data, 2).endless() for data in (range(3), range(10, 15))]
        for step in state.steps(9):
            training.step(next(phases[step >= 3]))


def test_use_another_state_for_a_second_loop(tmp_path):
    def program(training):
        for path, total in (("first", 2), ("second", 9)):
            with raylaunch.State(training.entries, path=path) as state:
                for _ in state.steps(total):
                    training.step(torch.rand(2))

    assert_resumes_exactly(program, tmp_path)


def test_pass_a_larger_total(tmp_path):
    def program(training):
        with training.state() as state:
            for batch in batches_of(state):
                training.step(batch)

    attempt(program, tmp_path / "disturbed", epochs=1)
    assert_resumes_exactly(program, tmp_path)


@remedy
def reset_sums_and_change_the_indices_at_the_end_of_the_epoch(training):
    subset = Subset(range(99), list(range(6)))
    with training.state(indices=subset.indices, total=0) as state:
        loader = state.loader(subset, 2)
        for _ in state.epochs(3):
            for _, batch in loader:
                state["total"] += int(batch.sum())
                training.step(batch + state["total"])
            state["total"] = 0
            subset.indices[:] = torch.randperm(99)[: len(subset) + 2].tolist()


@remedy
def zip_the_shorter_loader_first_and_read_another_below_the_loop(training):
    with training.state() as state:
        shorter = state.loader(range(6), 2)
        longer = state.loader(range(9), 2)
        others = state.loader(range(9), 2).endless()
        for _ in state.epochs(3):
            for (_, first), (_, second) in zip(shorter, longer, strict=False):
                training.step(first + second)
            training.model.module[0].bias.data += next(others)[0] / 9


class ShuffledCopy(list):
    def __iter__(self):
        indices = self[:]
        random.shuffle(indices)
        return iter(indices)


@remedy
def shuffle_a_copy_and_change_the_size_of_a_batch_sampler(training):
    with training.state() as state:
        loader = state.loader(range(9), batch_sampler=BatchSampler(ShuffledCopy(range(9)), 3, drop_last=False))
        for epoch in state.epochs(3):
            loader.batch_sampler.batch_size = 3 + epoch
            for _, batch in loader:
                training.step(batch)


# -- the messages about entries --------------------------------------------------------------------------------------


@dataclasses.dataclass
class TopLevelRecord:
    total: int = 0


class Counter:
    total = 0

    def state_dict(self):
        return {"total": self.total}

    def load_state_dict(self, state):
        self.total = state["total"]


@remedy
def use_state_dict_or_a_dataclass_or_a_dict_with_plain_keys(training):
    counter = Counter()
    counts = {}
    with training.state(counter=counter, counts=counts) as state:
        for batch in batches_of(state):
            counter.total += 1
            counts.setdefault(int(batch[0]), TopLevelRecord()).total += counter.total
            training.step(batch)
    return counts


@remedy
def leave_initialized_objects_in_place_and_record_their_roles(training):
    layers = [nn.LazyBatchNorm1d(affine=False) for _ in range(3)]
    for layer in layers:
        layer(torch.rand(2, 1))
    with training.state(layers=layers, active=0, in_use=3) as state:
        for batch in batches_of(state):
            training.step(layers[state["active"]](batch.float().view(2, 1)))
            if state.step == 2:
                state["in_use"] = 2
                state["late"] = nn.Linear(1, 1).state_dict()
            state["active"] = (state["active"] + 1) % state["in_use"]
    return values_of(nn.ModuleList(layers).state_dict()), values_of(state["late"])


@remedy
def rename_a_tensor_with_an_ambiguous_name(training):
    with training.state(sums={"loss": torch.zeros(2)}, sums_loss=torch.zeros(2)) as state:
        for batch in batches_of(state):
            training.step(state["sums"]["loss"].add_(batch) * state["sums_loss"].add_(1))


@pytest.mark.filterwarnings("ignore:.*pin_memory")  # Without a GPU, torch pins nothing.
@pytest.mark.parametrize("program", mostly_nightly(REMEDIES), ids=lambda program: program.__name__)
def test_a_remedy(tmp_path, caplog, program):
    assert_resumes_exactly(program, tmp_path)
    assert said(caplog) == []


# -- advice for several ranks ----------------------------------------------------------------------------------------


def move_zero_to_per_rank_and_break_together(training):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    training.model = nn.parallel.DistributedDataParallel(training.model)
    training.optimizer = ZeroRedundancyOptimizer(training.model.parameters(), torch.optim.Adam)
    sampler = DistributedSampler(range(6), num_replicas=1, rank=0)
    with raylaunch.State({"model": training.model}, per_rank={"optimizer": training.optimizer}) as state:
        batches = state.loader(range(6), 2, sampler=sampler).endless()
        for step in state.steps(9):
            training.step(next(batches))
            votes = torch.tensor(int(step == 6 + dist.get_rank()))
            dist.all_reduce(votes)
            if votes:
                break
        dist.barrier()


def pass_the_group_and_keep_reduced_dtensors_in_the_entries(training):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Partial, Shard

    mesh = init_device_mesh("cpu", (1, 2), mesh_dim_names=("dp", "tp"))
    partial = DTensor.from_local(torch.ones(2), mesh["tp"], [Partial()])
    sharded = partial.redistribute(placements=[Shard(0)])
    with training.state(sharded=sharded, full=partial.full_tensor()) as state:
        batches = state.loader(range(6), 2, group=mesh["dp"].get_group()).endless()
        for _ in state.steps(9):
            state["full"] = state["full"] + sharded.add_(1).full_tensor()
            training.step(next(batches) + state["full"])


def make_each_group_one_sample_or_gather_the_embeddings(training):
    from torch.distributed.nn.functional import all_gather

    training.model = nn.parallel.DistributedDataParallel(training.model)
    groups = torch.arange(12.0).view(6, 2)
    with training.state() as state:
        loader = state.loader(groups, global_batch_size=2)
        scattered_batches = state.loader(groups.view(12, 1), batch_sampler=groups.int().tolist()).endless()
        for _ in state.epochs(3):
            for _, batch in loader:
                assert batch.diff().item() == 1
                embeddings = training.model(next(scattered_batches).sin())
                torch.cat(all_gather(embeddings)).var().backward()
                training.step(batch)


def wait_longer_for_a_busy_rank_and_declare_its_tensor_in_per_rank(training):
    training.model = nn.parallel.DistributedDataParallel(training.model)
    state = training.state(per_rank={"last": None})
    for batch in batches_of(state):
        training.step(batch if state["last"] is None else batch + state["last"])
        if dist.get_rank() == 0:
            state["last"] = batch
        if state.step == 5:
            state.save(timeout=600)
        if state.step == 7:
            break
    state.close(timeout=600)
    return None if state["last"] is None else state["last"].tolist()


def name_the_stages_differently_and_pass_the_world_as_the_group(training):
    stage = nn.ModuleDict({f"stage{dist.get_rank()}": training.model})
    with raylaunch.State({**training.entries, "model": stage}, pipeline_stage=dist.get_rank()) as state:
        batches = state.loader(range(6), 2, group=dist.group.WORLD).endless()
        for _ in state.steps(9):
            training.step(next(batches))


@pytest.mark.nightly
@pytest.mark.parametrize(
    "program",
    [
        move_zero_to_per_rank_and_break_together,
        pass_the_group_and_keep_reduced_dtensors_in_the_entries,
        make_each_group_one_sample_or_gather_the_embeddings,
        wait_longer_for_a_busy_rank_and_declare_its_tensor_in_per_rank,
        name_the_stages_differently_and_pass_the_world_as_the_group,
    ],
)
def test_a_remedy_on_ranks(cluster, tmp_path, program):
    def on_ranks():
        assert_resumes_exactly(program, tmp_path)
        return True

    assert cluster.run("aa", on_ranks, agents=False) == [True, True]


def test_the_samples_are_read_in_order(tmp_path):
    batches = []
    code = recipe("Read the samples in order").replace("s3://bucket", str(tmp_path)).replace("epochs(90)", "epochs(2)")
    run_recipe(code, Training(), train_step=batches.append)
    assert torch.cat(batches).tolist() == 2 * list(range(3 * 512))


def test_a_value_of_one_rank_resumes(tmp_path):
    def program(training):
        def train_step(batch):
            training.step(batch)
            return training.loss(batch).item()

        return run_recipe(recipe("Keep a value for each rank"), training, train_step=train_step)["state"]["loss_sum"]

    assert assert_resumes_exactly(program, tmp_path) > 0
