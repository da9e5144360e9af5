"""Keeps the samples of each `Trainer` step the same after a resume, at any world size.

Trainer doesn't save its position in the data. It derives the position, the total number of steps and the schedule from
the number of finished steps and the length of its loader. A resume is therefore exact only if an epoch is divided into
the same steps as before. The integration ensures this with `adapted_accumulation`, which preserves the global batch
size, and `RepeatableSampler`, which preserves the order and the length of an epoch. A custom batch sampler gets
`RepeatableBatches` instead, which preserves them only at the same world size.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from raylaunch._client import can_resize
from raylaunch._internal.failures.errors import StateError
from raylaunch.integrations._common import refuse_mistake, warn_once
from raylaunch.integrations._global_batch import accumulation_steps, check_world_sizes
from raylaunch.integrations.transformers._support import global_batch_sampler
from raylaunch.state._framework import get_generator_states, preserve_cpu_generators, refuses, set_generator_states

_ACCUMULATION_OPTION = "gradient_accumulation_steps"


@dataclass(frozen=True, kw_only=True)
class StepLayout:
    """How an optimizer step is divided: each of `world_size` ranks runs `accumulation` batches of `batch_size` samples.

    The *initial* layout, with which training began, is saved and determines the global batch size from then on.
    """

    world_size: int
    batch_size: int
    accumulation: int

    @classmethod
    def from_arguments(cls, args: Any) -> StepLayout:
        return cls(
            world_size=args.world_size,
            batch_size=args.train_batch_size,
            accumulation=args.gradient_accumulation_steps,
        )

    @property
    def samples_per_pass(self) -> int:
        """The number of samples in one forward pass of all ranks."""
        return self.batch_size * self.world_size

    @property
    def global_batch_size(self) -> int:
        """The number of samples in one step."""
        return self.samples_per_pass * self.accumulation


def continued_layout(saved: StepLayout, current: StepLayout, *, requested: Any, policy: str) -> StepLayout:
    """Return the initial layout with which training continues.

    A program may choose another global batch only if it has `requested` a checkpoint with `resume_from_checkpoint`.

    Raises:
        StateError: A new run asks for another global batch, which the saved training run would ignore.
    """
    has_same_share = current.batch_size * current.accumulation == saved.batch_size * saved.accumulation
    if has_same_share or current.global_batch_size == saved.global_batch_size:
        return saved
    if requested:
        warn_once(
            f"a step had {saved.global_batch_size} samples, and has {current.global_batch_size} from now on. Trainer"
            " computes its position from the number of steps, so samples may be repeated or skipped",
            topic="batch size",
        )
        return current
    if refuses("batch", policy=policy):
        raise StateError(
            f"the saved training run has {saved.global_batch_size} samples in a step, but the program asks for"
            f" {current.global_batch_size}. For a new experiment, choose another output_dir, and another path if you"
            ' pass one. To continue with the saved global batch, pass hyperparameter_policy="saved". To continue with'
            " the new one, pass resume_from_checkpoint=True"
        )
    return saved


def adapted_accumulation(initial: StepLayout, current: StepLayout, *, ignored: Collection[str]) -> int:
    """Return the value of `gradient_accumulation_steps` that preserves the initial global batch size.

    Raises:
        StateError: The global batch can't be divided evenly at the current batch size and world size, or at a size
            to which the run can shrink.
    """
    batches_per_step, remainder = divmod(initial.global_batch_size, current.batch_size)
    if remainder:
        raise StateError(
            f"the saved training run has {initial.global_batch_size} samples in a step, which can't be divided into"
            f" batches of {current.batch_size}. Set per_device_train_batch_size={initial.batch_size} again, or pass"
            " resume_from_checkpoint=True to continue with another global batch"
        )

    accumulation = accumulation_steps(batches_per_step, option=_ACCUMULATION_OPTION)
    check_world_sizes(batches_per_step, option=_ACCUMULATION_OPTION, ignored=ignored)

    has_batch_size_changed = current.batch_size != initial.batch_size
    has_unexpected_accumulation = current.accumulation not in (initial.accumulation, accumulation)
    if has_batch_size_changed or has_unexpected_accumulation:
        warn_once(
            f"the training began with batches of {initial.batch_size} and"
            f" {_ACCUMULATION_OPTION}={initial.accumulation}, but the program now sets {current.batch_size} and"
            f" {current.accumulation}. A step keeps its {initial.global_batch_size} samples, so"
            f" {_ACCUMULATION_OPTION} is {accumulation}."
            " For another global batch, pass resume_from_checkpoint=True",
            topic="batch size",
        )
    return accumulation


class RepeatableSampler:
    """Wraps a loader's sampler so that an epoch's order can be repeated. The constructor installs it in the loader.

    Accelerate pads or truncates an epoch so that all ranks have the same number of batches. The result depends on the
    world size, so this sampler gives each epoch the length that it had at the initial world size.

    Attributes:
        generators: The states of the global random generators when the current epoch was shuffled, or None before the
            shuffle. Assigning saved states makes the next iteration repeat the saved order.
    """

    def __init__(self, loader: Any, *, initial: StepLayout, current: StepLayout, even_batches: bool) -> None:
        batch_sampler = global_batch_sampler(loader)
        self._sampler = batch_sampler.sampler
        self._initial = initial
        self._current = current
        self._drops_last = batch_sampler.drop_last
        self._has_even_batches = even_batches
        self.generators: dict[str, Any] | None = None
        batch_sampler.sampler = self

        _, padding = self._measure_epoch(len(self._sampler))
        if padding:
            warn_once(
                f"on {current.world_size} ranks, the last step of each epoch has {padding} more samples than before,"
                " because all ranks need a full batch. To avoid that, make the length of the data set a multiple of"
                f" {initial.global_batch_size}",
                topic="last step",
            )

    def _measure_epoch(self, length: int) -> tuple[int, int]:
        """Return an epoch's length with the initial layout, and the padding that the current layout needs in addition.

        The result isn't stored, because the `length` of a data set may change between epochs.
        """
        initial = self._initial
        current = self._current
        if initial.world_size == current.world_size and initial.batch_size == current.batch_size:
            return length, 0

        # Round the length down or up to a whole number of forward passes, as happened with the initial layout.
        if self._drops_last:
            length -= length % initial.samples_per_pass
        elif initial.world_size > 1 and self._has_even_batches:
            length += -length % initial.samples_per_pass

        needs_full_pass = self._drops_last or current.world_size > 1
        return length, -length % current.samples_per_pass if needs_full_pass else 0

    def order_seed(self) -> int | None:
        """Return the seed of Accelerate's `SeedableRandomSampler`, or None for other samplers."""
        return getattr(self._sampler, "initial_seed", None)

    def restore_seed(self, seed: int | None) -> None:
        """Apply a saved `order_seed`, because a program may choose another seed at each start."""
        if seed is not None and self.order_seed() is not None:
            self._sampler.initial_seed = seed

    def __getattr__(self, name: str) -> Any:
        if name == "_sampler":  # The object is being copied or unpickled.
            raise AttributeError(name)
        return getattr(self._sampler, name)  # Accelerate calls `set_epoch` if the sampler has that method.

    def __len__(self) -> int:
        return sum(self._measure_epoch(len(self._sampler)))

    def __iter__(self) -> Iterator[int]:
        if self.generators is None:
            self.generators = get_generator_states(cuda=False)
            indices = list(self._sampler)
        else:
            with preserve_cpu_generators():
                set_generator_states(self.generators)
                indices = list(self._sampler)

        # If the epoch is padded, the extra samples come from its beginning.
        yield from itertools.islice(itertools.cycle(indices), sum(self._measure_epoch(len(indices))))


class RepeatableBatches(RepeatableSampler):
    """Wraps a custom batch sampler that has `set_epoch`. The constructor installs the wrapper in the loader.

    The batches are drawn only as the loader needs them, because such a sampler may read every sample to form them.
    `generators` also contains the epoch's number and its first batch.

    Raises:
        StateError: The run's size can change, or differs from the `initial` layout.
    """

    def __init__(self, loader: Any, *, initial: StepLayout, current: StepLayout, ignored: Collection[str]) -> None:
        self._sampler = global_batch_sampler(loader)
        self._epoch: int | None = None
        self.generators = None
        if can_resize() or current != initial:
            refuse_mistake(
                "resize",
                f"{type(self._sampler).__name__} forms its own batches, so another world size or batch size may change"
                " the samples of a step, and a loss that compares them. Give the run the fixed world size"
                f" {initial.world_size}, with batches of {initial.batch_size}",
                ignored=ignored,
            )
        owner = loader.base_dataloader if loader.batch_sampler is self._sampler else loader.batch_sampler
        vars(owner)["batch_sampler"] = self  # DataLoader forbids assigning this attribute.

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch
        self._sampler.set_epoch(epoch)

    def __len__(self) -> int:
        return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        if self.generators is None:
            states = get_generator_states(cuda=False)
            first_batch, batches = self._begin_epoch()
            self.generators = states | {"epoch": self._epoch, "first_batch": first_batch}
        else:
            batches = self._repeat_epoch(self.generators)
        yield from batches  # A DataLoader with workers also creates an iterator that it never advances.

    def _repeat_epoch(self, saved: dict[str, Any]) -> Iterator[Any]:
        # On several ranks, the loader that skips the finished batches doesn't pass on the epoch (Accelerate 1.15).
        if saved.get("epoch") is not None:
            self.set_epoch(saved["epoch"])
        with preserve_cpu_generators():
            set_generator_states(saved)
            first_batch, batches = self._begin_epoch()
        if first_batch != saved.get("first_batch"):
            warn_once(
                f"{type(self._sampler).__name__} forms other batches than before the resume, so samples may be repeated"
                " or skipped in this epoch. Let its order depend only on a constant seed and on set_epoch",
                topic="batches",
            )
        return batches

    def _begin_epoch(self) -> tuple[str, Iterator[Any]]:
        """Let the sampler shuffle. Return a description of its first batch, and an iterator over all batches."""
        batches = iter(self._sampler)
        first_batches = list(itertools.islice(batches, 1))
        return repr(first_batches), itertools.chain(first_batches, batches)
