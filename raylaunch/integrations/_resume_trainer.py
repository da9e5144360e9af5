"""The patch behind `--resume-trainer`, which routes Transformers' `Trainer.train` through our `train` (ADR 22).

A script's rank calls `install` before the script starts. This module is outside the package `transformers/`,
because importing that package imports Transformers.
"""

from __future__ import annotations

import functools
import sys
from typing import Any

from raylaunch._client import when_imported
from raylaunch.integrations._attributes import override_attributes

TRAINER_MODULE = "transformers.trainer"


def install() -> None:
    """Patch `Trainer` as soon as the program has imported that class."""
    when_imported(TRAINER_MODULE, patch_trainer)


def patch_trainer() -> None:
    """Wrap `Trainer.train`. A subclass that overrides the method reaches the wrapper through `super().train()`."""
    trainer_class = sys.modules[TRAINER_MODULE].Trainer
    plain_train = trainer_class.train

    @functools.wraps(plain_train)
    def train(
        self: Any,
        resume_from_checkpoint: Any = None,
        trial: Any = None,
        ignore_keys_for_eval: Any = None,
        **options: Any,
    ) -> Any:
        from raylaunch.integrations import _calls
        from raylaunch.integrations.transformers import _api, _support

        options.update(trial=trial, ignore_keys_for_eval=ignore_keys_for_eval)
        # The program has called our `train` itself, or a callback trains another model as a part of a step.
        if _api.active_trainers:
            return plain_train(self, resume_from_checkpoint, **options)
        _calls.request_cleanup(self.args.output_dir)
        # Our `train` calls `self.train`, which must not enter a subclass's method a second time.
        overrides = {"train": functools.partial(plain_train, self), _support.UNMODIFIED_FLAG: True}
        with override_attributes(self, **overrides):
            return _api.train(self, resume_from_checkpoint, **options)

    trainer_class.train = train
