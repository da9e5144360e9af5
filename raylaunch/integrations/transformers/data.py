"""Keeps the samples of each step of a `Trainer` the same after a resume, at any world size.

Trainer doesn't save its position in the data. It computes the position, the number of steps and the schedule from the
number of finished steps and the length of its loader. So the loader must have the same steps in every process.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from raylaunch.errors import StateUsageError
from raylaunch.integrations.common import accumulation_steps, warn_about_world_sizes, warn_once
from raylaunch.integrations.transformers.support import batch_sampler
from raylaunch.state.generators import get_generators, preserve_cpu_generators, set_generators

_OPTION = "gradient_accumulation_steps"


@dataclass(frozen=True, kw_only=True)
class StepLayout:
    """How a step is divided into batches. The layout with which a training has begun is saved."""

    world_size: int
    batch_size: int
    accumulation: int

    @classmethod
    def of(cls, args: Any) -> StepLayout:
        """Return the layout that `TrainingArguments` describe."""
        return cls(
            world_size=args.world_size,
            batch_size=args.train_batch_size,
            accumulation=args.gradient_accumulation_steps,
        )

    @property
    def samples_per_round(self) -> int:
        """The number of samples in one forward pass of all ranks."""
        return self.batch_size * self.world_size

    @property
    def global_batch_size(self) -> int:
        """The number of samples in one step."""
        return self.samples_per_round * self.accumulation


def adapted_accumulation(first: StepLayout, current: StepLayout) -> int:
    """Return the accumulation that keeps the first global batch. Raises `StateUsageError` if there is none."""
    batches, remainder = divmod(first.global_batch_size, current.batch_size)
    if remainder:
        raise StateUsageError(
            f"the saved training has {first.global_batch_size} samples in a step, which can't be divided into batches"
            f" of {current.batch_size}. Set per_device_train_batch_size={first.batch_size} again, or begin a new"
            " training in another output_dir"
        )
    accumulation = accumulation_steps(batches, option=_OPTION)
    warn_about_world_sizes(batches, option=_OPTION)
    if current.batch_size != first.batch_size or current.accumulation not in (first.accumulation, accumulation):
        warn_once(
            f"the training began with batches of {first.batch_size} and {_OPTION}={first.accumulation}, but the program"
            f" now sets {current.batch_size} and {current.accumulation}. A step keeps its {first.global_batch_size}"
            f" samples, so {_OPTION} is {accumulation}. For another global batch, begin a training in a new output_dir",
            topic="batch size",
        )
    return accumulation


class SampleOrder:
    """Replaces the sampler of a loader. It yields the indices of that sampler, and can repeat the current epoch.

    Accelerate fills or cuts the end of an epoch, so that all ranks have equally many batches. The result depends on the
    world size, so this sampler gives each epoch the length that it had at the first world size.

    Attributes:
        generators: The global generators from which the current epoch has drawn its order, or None before that.
    """

    def __init__(self, loader: Any, *, first: StepLayout, current: StepLayout, even_batches: bool) -> None:
        batches = batch_sampler(loader)
        self._sampler = batches.sampler
        self._length = len(self._sampler)
        self.generators: dict[str, Any] | None = None
        batches.sampler = self

        if (first.world_size, first.batch_size) == (current.world_size, current.batch_size):
            return
        if batches.drop_last:
            self._length -= self._length % first.samples_per_round
        elif first.world_size > 1 and even_batches:
            self._length += -self._length % first.samples_per_round
        missing = -self._length % current.samples_per_round
        if missing and (batches.drop_last or current.world_size > 1):
            self._length += missing
            warn_once(
                f"on {current.world_size} ranks, the last step of each epoch has {missing} more samples than before,"
                " because all ranks need a full batch. To avoid that, make the length of the data set a multiple of"
                f" {first.global_batch_size}",
                topic="last step",
            )

    def __getattr__(self, name: str) -> Any:
        if name == "_sampler":  # The object is being copied or unpickled.
            raise AttributeError(name)
        return getattr(self._sampler, name)  # Accelerate calls `set_epoch` if the sampler has that method.

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[int]:
        if self.generators is None:
            self.generators = get_generators(cuda=False)
            indices = list(self._sampler)
        else:
            with preserve_cpu_generators():
                set_generators(self.generators)
                indices = list(self._sampler)
        yield from itertools.islice(itertools.chain.from_iterable(itertools.repeat(indices)), self._length)
