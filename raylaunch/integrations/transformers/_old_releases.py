"""Adapts the `Trainer` of Transformers before 5.20, because tools such as LLaMA-Factory pin old releases.

Transformers 4.57 differs in three ways that matter to `train`:

- The loader that skips an epoch's finished batches forgets the epoch's number, and so has the first epoch's order.
- The sum of the losses since the last log is a local variable instead of the attribute `_tr_loss`. Without that sum,
  the first logged loss after a resume would be too low.
- The best model is loaded before the summary is logged. The final save would then combine the best weights with the
  last optimizer, and an extended training would continue from the wrong weights.
"""

# ruff: noqa: SLF001 - these releases no longer change

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

import torch
import transformers.trainer
from accelerate import skip_first_batches

from raylaunch.integrations._attributes import override_attributes
from raylaunch.integrations.transformers._support import SUMMARY_KEYS


@contextlib.contextmanager
def adapt_old_trainer(trainer: Any) -> Iterator[None]:
    """Adapt the Trainer for one training run. A current release needs no adaptation."""
    release = tuple(int(number) for number in transformers.__version__.split(".")[:2])
    if release >= (5, 20):
        yield
        return

    plain_after_step = trainer._maybe_log_save_evaluate
    plain_load_best_model = trainer._load_best_model
    plain_log = trainer.log
    restored_loss = torch.zeros((), device=trainer.args.device)  # A resume fills this tensor before the first step.
    after_summary = contextlib.ExitStack()

    def after_step(tr_loss: torch.Tensor, *arguments: Any, **keywords: Any) -> Any:
        trainer._tr_loss = tr_loss.add_(restored_loss)
        restored_loss.zero_()
        return plain_after_step(tr_loss, *arguments, **keywords)

    def log(logs: dict[str, Any], *arguments: Any, **keywords: Any) -> None:
        is_summary = SUMMARY_KEYS.issubset(logs)
        if is_summary:
            trainer._total_loss_scalar += restored_loss.item()  # The value is 0 if a step has followed the resume.
        plain_log(logs, *arguments, **keywords)
        if is_summary:
            trainer._load_best_model = plain_load_best_model
            after_summary.close()

    with (
        override_attributes(transformers.trainer, skip_first_batches=_skip_first_batches),
        override_attributes(
            trainer,
            _tr_loss=restored_loss,
            _maybe_log_save_evaluate=after_step,
            _load_best_model=functools.partial(after_summary.callback, plain_load_best_model),
            log=log,
        ),
    ):
        yield


def _skip_first_batches(loader: Any, num_batches: int) -> Any:
    remaining_batches = skip_first_batches(loader, num_batches)
    if hasattr(loader, "iteration"):  # Accelerate's loaders keep the epoch in this attribute.
        remaining_batches.iteration = loader.iteration
    return remaining_batches
