"""Measures how far resizes move a language model's weights: `python -m benchmarks.any_size`.

A tiny Llama trains on three local nodes, loses one, gets a new one, pauses, and finishes in a new job with two ranks.
The reference is one plain process, which passes each global batch to the model at once. The program needs Transformers.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_, parameters_to_vector
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, get_linear_schedule_with_warmup

import raylaunch
from raylaunch.state import evaluate
from raylaunch.testing import LocalCluster

TEXT = Path(__file__).parents[1] / "examples" / "richard_iii.txt"
TRAINING_SAMPLES = 650
VALIDATION_SAMPLES = 101
GLOBAL_BATCH_SIZE = 32
EPOCHS = 5
#: The next change is requested after this many steps of a size.
STEPS_PER_SIZE = 15
IGNORED = -100

Batch = dict[str, torch.Tensor]


def make_samples() -> tuple[list[Batch], list[Batch]]:
    """Return the training and validation samples. Each has a prompt of 8 bytes, and 1 to 56 bytes as targets."""
    text = torch.tensor(list(TEXT.read_bytes()))
    generator = torch.Generator().manual_seed(0)
    samples = []
    for _ in range(TRAINING_SAMPLES + VALIDATION_SAMPLES):
        start = int(torch.randint(len(text) - 64, (), generator=generator))
        tokens = text[start : start + int(torch.randint(9, 65, (), generator=generator))].clone()
        samples.append({"input_ids": tokens, "labels": tokens.index_fill(0, torch.arange(8), IGNORED)})
    return samples[:TRAINING_SAMPLES], samples[TRAINING_SAMPLES:]


def collate(samples: list[Batch]) -> Batch:
    """Pad on the right, where a causal model needs no attention mask."""
    return {
        name: pad_sequence([sample[name] for sample in samples], batch_first=True, padding_value=padding)
        for name, padding in (("input_ids", 0), ("labels", IGNORED))
    }


def count_targets(batch: Batch) -> torch.Tensor:
    return (batch["labels"][:, 1:] != IGNORED).sum()


def make_model() -> Any:
    torch.manual_seed(0)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=256, use_cache=False, **sizes))


class Learner:
    """A model with its optimizer and its schedule."""

    def __init__(self, model: Any, total_steps: int) -> None:
        self.model = model
        self.optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
        self.scheduler = get_linear_schedule_with_warmup(self.optimizer, 10, total_steps)

    def update(self) -> None:
        clip_grad_norm_(self.model.parameters(), 1.0)
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()

    def weights(self) -> torch.Tensor:
        return parameters_to_vector(self.model.parameters()).detach().double()

    def measure(self, batch: Batch) -> dict[str, torch.Tensor]:
        return {"loss": self.model(**batch).loss * count_targets(batch), "targets": count_targets(batch)}


def train(directory: Path, is_first_job: bool) -> tuple[list[int], dict[str, tuple[torch.Tensor, float]]]:
    """Train one model with the loader's weights, and one without. Return each step's world size, and the results."""
    torch.manual_seed(0)
    training_set, validation_set = make_samples()
    with raylaunch.State({"sizes": []}, path=directory / "checkpoints") as state:
        loader = state.loader(
            training_set, global_batch_size=GLOBAL_BATCH_SIZE, micro_batch_size=4, drop_last=False, collate_fn=collate
        )
        models = [DistributedDataParallel(make_model()) for _ in range(2)]
        steps = loader.steps(count=count_targets, no_sync=models)
        weighted, naive = (Learner(model, EPOCHS * len(steps)) for model in models)
        learners = {"weighted": weighted, "naive": naive}
        for name, learner in learners.items():
            for part, entry in vars(learner).items():
                state[f"{name}_{part}"] = entry

        for _ in state.epochs(EPOCHS):
            for _, batches in steps:
                for batch, weight in batches:
                    (weighted.model(**batch).loss * weight).backward()
                    (naive.model(**batch).loss / loader.batches_per_step).backward()
                weighted.update()
                naive.update()
                state["sizes"].append(dist.get_world_size())
                if is_first_job:
                    follow_plan(state, directory)

    results = {}
    for name, learner in learners.items():
        learner.model.eval()
        sums = evaluate(validation_set, learner.measure, batch_size=8, collate_fn=collate)
        results[name] = (learner.weights(), sums["loss"] / sums["targets"])
    return state["sizes"], results


def follow_plan(state: raylaunch.State, directory: Path) -> None:
    """Once a size has made its steps, ask the driver for the next change, or pause if this size is the third."""
    phases = count_phases(state["sizes"])
    if phases[-1][1] < STEPS_PER_SIZE:
        return
    if len(phases) == 3:
        state.pause()
    else:
        (directory / f"trained-with-{dist.get_world_size()}").touch()
        time.sleep(2)  # Otherwise, the training would end before the change.


def count_phases(sizes: list[int]) -> list[tuple[int, int]]:
    """Return each world size with its number of consecutive steps."""
    return [(size, len(list(steps))) for size, steps in itertools.groupby(sizes)]


def train_alone(*, reverse: bool) -> tuple[torch.Tensor, float]:
    """Train in one process. Reversing each batch changes only the rounding."""
    training_set, validation_set = make_samples()
    torch.manual_seed(0)
    with raylaunch.State({"number": 0}) as state:  # The loader provides only the order of the samples.
        loader = state.loader(range(TRAINING_SAMPLES), global_batch_size=GLOBAL_BATCH_SIZE, drop_last=False)
        order = []
        for _ in state.epochs(EPOCHS):
            for _, [(indices, _)] in loader.steps():
                order.append(indices.tolist())
    learner = Learner(make_model(), len(order))
    for indices in order:
        samples = [training_set[index] for index in (reversed(indices) if reverse else indices)]
        learner.model(**collate(samples)).loss.backward()
        learner.update()
    return learner.weights(), learner.model.eval()(**collate(validation_set)).loss.item()


def time_loading() -> dict[str, float]:
    """Return the median seconds that a rank takes to load a step's four batches. The loaders take turns."""
    torch.manual_seed(0)
    samples: Any = make_samples()[0] * 10
    plain = iter(DataLoader(samples, 4, shuffle=True, collate_fn=collate))
    seconds: dict[str, list[float]] = {}
    with raylaunch.State({"number": 0}) as state:
        loaders = [state.loader(samples, GLOBAL_BATCH_SIZE, micro_batch_size=4, collate_fn=collate) for _ in range(2)]
        streams: dict[str, Iterator[Iterable[Any]]] = {
            "a plain `DataLoader`": zip(plain, plain, plain, plain, strict=False),
            "`loader.steps()`": loaders[0].steps().endless(),
            "`loader.steps(count=...)`": loaders[1].steps(count=count_targets).endless(),
        }
        for step in state.steps(300):
            for label in sorted(streams, reverse=step % 2 == 1):
                dist.barrier()
                started_at = time.perf_counter()
                list(next(streams[label]))
                seconds.setdefault(label, []).append(time.perf_counter() - started_at)
    return {label: statistics.median(seconds[label]) for label in streams}


def main() -> None:
    logging.basicConfig(format="%(asctime)s  %(message)s", datefmt="%H:%M:%S")
    torch.set_num_threads(1)
    reference = train_alone(reverse=False)
    rows = {"One process": reference, "One process, with each batch reversed": train_alone(reverse=True)}

    with tempfile.TemporaryDirectory() as name, LocalCluster(nodes=3, cpus=1) as cluster:
        directory = Path(name)
        run = cluster.start_run(train, args=(directory, True), num_workers=(2, 3), max_restarts=1, use_gpu=False)
        run.wait_until((directory / "trained-with-3").exists, "training with 3 ranks", timeout=300)
        cluster.kill_node(cluster.nodes[1])
        run.wait_until((directory / "trained-with-2").exists, "training with 2 ranks", timeout=300)
        cluster.add_node()
        with contextlib.suppress(raylaunch.RunPausedError):
            run.result(timeout=300)
        sizes, results = raylaunch.run(train, args=(directory, False), num_workers=2, use_gpu=False)[0]
        loading = raylaunch.run(time_loading, num_workers=2, use_gpu=False)[0]

    phases = count_phases(sizes)
    assert [size for size, _ in phases] == [3, 2, 3, 2], f"the run didn't follow the plan: {phases}"
    print("Steps:", ", ".join(f"{steps} with {size} ranks" for size, steps in phases))
    rows["Resized, with the weights of `loader.steps`"] = results["weighted"]
    rows["Resized, with the mean of the batches' means"] = results["naive"]
    change = (reference[0] - parameters_to_vector(make_model().parameters()).detach()).norm()
    print("| Training | Distance | Validation loss |", "|---|---|---|", sep="\n")
    for label, (weights, loss) in rows.items():
        print(f"| {label} | {100 * (weights - reference[0]).norm() / change:.2g} % | {loss:.6f} |")
    for label, seconds in loading.items():
        print(f"Loading a step with {label}: {1000 * seconds:.2f} ms")


if __name__ == "__main__":
    main()
