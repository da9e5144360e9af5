"""The public class `Steps`, which groups a loader's batches into optimizer steps, and gives each batch its weight.

The gradient of a global batch's mean loss is the sum of the gradients of its batches' mean losses, each multiplied by
that batch's share of the samples or tokens. DDP and FSDP divide by the number of ranks, so the weights undo that.
"""

from __future__ import annotations

import contextlib
import copy
import io
import itertools
import math
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import torch

from raylaunch._internal.failures.errors import StateError
from raylaunch._public import set_public_module

if TYPE_CHECKING:
    from raylaunch.state._loop.iteration import TrainingLoop
    from raylaunch.state._loop.loaders import Source

#: A training is refused if this many steps at its start have no tokens.
_EMPTY_STEPS_LIMIT = 100
#: Each model's open `no_sync` context. Iterations may overlap, as in `zip`, but these contexts must not: each restores
#: the setting that it has found (torch 2.13), so the one that ends last could turn the averaging off for good.
_no_sync_contexts: weakref.WeakKeyDictionary[Any, contextlib.ExitStack] = weakref.WeakKeyDictionary()


class Steps:
    """The optimizer steps of a loader. Create this object with `Loader.steps`.

    Like the loader, it is either iterated once in each epoch, or read with `endless`. Its length is the number of steps
    in a full epoch, at any world size.
    """

    def __init__(self, source: Source, loop: TrainingLoop, *, count: Callable[[Any], Any] | None, no_sync: Any) -> None:
        self._source = source
        self._loop = loop
        self._count = count
        self._empty_steps = 0
        self._models = list(no_sync) if isinstance(no_sync, list | tuple) else [no_sync]
        if count is not None and not callable(count):
            raise StateError(f"count={count!r}: must be a function that returns the number of tokens in a batch")
        if not all(hasattr(model, "no_sync") for model in self._models):
            raise StateError("no_sync: must be a DDP model, or a list of such models. With FSDP2, omit the argument")
        # DDP would fail only when a step has several batches, which may first happen after a shrink.
        if any(getattr(model, "static_graph", False) for model in self._models):
            raise StateError("no_sync: DDP doesn't support this with static_graph=True. Omit one of the two arguments")

    def __len__(self) -> int:
        """Return the number of steps in a full epoch. Raise `TypeError` if the sampler or the shard has no length."""
        steps = self._source.steps_per_epoch()
        if steps is None:
            raise TypeError("the loader has no length, because its sampler or its shard has none")
        return steps

    def __iter__(self) -> Iterator[tuple[int, Iterable[tuple[Any, float]]]]:
        """Yield `(index, batches)` for each remaining step of the current epoch. `index` counts the epoch's steps."""
        with contextlib.closing(self._loop.epoch_batches(self._source)) as pairs:
            for index, first in pairs:
                stream = itertools.chain([first], (batch for _, batch in pairs))
                yield index // self._source.batches_per_step, self._take_step(stream)

    def endless(self) -> Iterator[Iterable[tuple[Any, float]]]:
        """Return an infinite iterator over the `batches` of each step, for use in a loop over `State.steps`.

        As with `Loader.endless`, the last step of an epoch is filled from the next epoch.
        """
        self._loop.status.reraise_planned_exit()
        batches = map(self._loop.loaders.next_batch, itertools.repeat(self._source))
        return map(self._take_step, itertools.repeat(batches))

    def _take_step(self, stream: Iterator[Any]) -> _Batches:
        self._refuse_second_division()
        batches = []
        counts: list[float] = []
        for batch in itertools.islice(stream, self._source.batches_per_step):
            batches.append(batch)
            samples = self._source.batch_samples
            counts.append(_checked(self._count(batch)) if samples and self._count is not None else samples)
        if self._count is None:
            mean = self._source.mean_samples(sum(counts))
        else:
            # Ranks that have the same batches, as with tensor parallelism, don't change the mean.
            peers = self._loop.peers
            totals = peers.maximum([sum(counts) if rank == peers.rank else 0 for rank in range(peers.size)])
            mean = sum(totals) / peers.size
            if mean:
                batches = self._replace_empty(batches, counts=counts, totals=totals)
            else:
                self._refuse_empty_training()
        # A step without any tokens has no loss. All ranks know that, so they can all skip their passes.
        pairs = [(batch, count / mean) for batch, count in zip(batches, counts, strict=True)] if mean else []
        return _Batches(pairs, models=self._models, loop=self._loop)

    def _refuse_second_division(self) -> None:
        """Refuse Accelerate's accumulation, whose `backward` divides each loss as the weights do (Accelerate 1.15)."""
        accelerate = sys.modules.get("accelerate.state")
        divisor = 1 if accelerate is None else accelerate.GradientState().num_steps
        if divisor != 1:
            self._loop.messages.refuse_at_first_start(
                "gradients",
                f"the Accelerator has gradient_accumulation_steps={divisor}, so its backward divides each loss by that"
                " number, although the weights of loader.steps() already contain the accumulation. Remove that setting,"
                " also from the configuration of `accelerate launch`, and pass micro_batch_size to state.loader",
                harmless_if="the program undoes that division, or doesn't call accelerator.backward",
            )

    def _refuse_empty_training(self) -> None:
        """Count a step without tokens. If there are only such steps, the run would succeed with an untrained model."""
        self._empty_steps += 1
        limit = min(self._source.steps_per_epoch() or _EMPTY_STEPS_LIMIT, _EMPTY_STEPS_LIMIT)
        if self._empty_steps == limit and self._loop.status.position.step < limit:
            self._loop.messages.refuse_at_once(
                "gradients",
                f"count has returned 0 for all batches of the first {limit} steps, so nothing was trained. Check that"
                " function, and that masking or truncation leaves some labels",
                harmless_if="only later steps have tokens",
            )

    def _replace_empty(self, batches: list[Any], *, counts: list[float], totals: list[float]) -> list[Any]:
        """Replace each batch whose count is 0. Its mean loss would be NaN, even with the weight 0.

        Such a batch can't be skipped, because the other ranks wait for this rank's forward and backward passes.
        """
        substitute = batches[counts.index(max(counts))]
        if not all(totals):
            peers = self._loop.peers
            donor = totals.index(max(totals))
            gifts = {}
            if peers.rank == donor:
                torch.save(substitute, file := io.BytesIO())
                gifts = {rank: file.getvalue() for rank, total in enumerate(totals) if not total}
            for gift in peers.exchange(gifts).values():
                substitute = torch.load(io.BytesIO(gift), map_location=_on_own_device, weights_only=False, mmap=False)
        # The program may change a batch in place, as in `batch.pop("labels")`.
        return [batch if count else copy.deepcopy(substitute) for batch, count in zip(batches, counts, strict=True)]


def _checked(count: Any) -> float:
    with contextlib.suppress(TypeError, ValueError, RuntimeError):
        if 0 <= (number := float(count)) < math.inf:
            return number
    raise StateError(f"count: must return one number of at least 0, such as mask.sum(), but has returned {count!r}")


def _on_own_device(storage: Any, location: str) -> Any:
    """Move the storage of another rank's batch to this rank's current device of the same type."""
    return storage if location == "cpu" else storage.to(device=torch.device(torch.device(location).type))


class _Batches:
    """The `(batch, weight)` pairs of one step on one rank. They can be iterated again, as for a second model."""

    def __init__(self, pairs: list[tuple[Any, float]], *, models: list[Any], loop: TrainingLoop) -> None:
        self._pairs = pairs
        self._models = models
        self._loop = loop
        self._has_yielded_all = False
        self._token = object()  # The optimizers' global hook must not keep the batches or the loop alive.

    def __len__(self) -> int:
        return len(self._pairs)

    def __iter__(self) -> Iterator[tuple[Any, float]]:
        loop = self._loop
        for number, pair in enumerate(self._pairs, start=1):
            is_last = number == len(self._pairs)
            # The last pair completes the step, because `zip` doesn't ask its second iterator for a further item.
            self._has_yielded_all |= is_last
            if self._has_yielded_all:
                loop.checks.partial_batches.iterations.discard(self._token)
            else:
                loop.checks.partial_batches.iterations.add(self._token)
            update_count = loop.checks.omissions.update_count
            loop.micro_batches.update_count_at_batch = update_count
            with contextlib.ExitStack() as contexts:
                for model in self._models:
                    context = contexts.enter_context(_no_sync_contexts.setdefault(model, contextlib.ExitStack()))
                    context.close()
                    if not is_last:
                        context.enter_context(model.no_sync())
                yield pair
            if loop.checks.omissions.update_count > update_count:
                loop.messages.refuse_mistake(
                    "gradients",
                    "an optimizer has stepped inside the loop over a step's batches, so its batch size depends on the"
                    " world size. Move optimizer.step() and optimizer.zero_grad() below that loop",
                    harmless_if="that optimizer should step for each micro-batch",
                )


set_public_module("raylaunch.state", Steps)
