"""The program of train_transformers.py, either with raylaunch's `train` or with checkpoints at the same cost."""

from __future__ import annotations

from typing import Any

from transformers import TrainerCallback

from benchmarks.programs.steps import StepRecorder
from benchmarks.programs.train_transformers import build_trainer, last_checkpoint, parse_arguments


class RecordSteps(TrainerCallback):  # type: ignore[misc]
    def __init__(self, recorder: StepRecorder) -> None:
        self._recorder = recorder

    def on_step_begin(self, _args: Any, state: Any, _control: Any, **_: Any) -> None:
        self._recorder.begin_step(state.global_step)

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save = self._recorder.end_step(state.global_step)


def main() -> None:
    args = parse_arguments()
    recorder = StepRecorder(args.output_dir)
    trainer = build_trainer(args)
    trainer.add_callback(RecordSteps(recorder))
    if recorder.uses_state:
        from raylaunch.integrations.transformers import train  # torchrun's ranks don't pay for this import.

        train(trainer)
    else:
        trainer.train(resume_from_checkpoint=last_checkpoint(args.output_dir))


if __name__ == "__main__":
    main()
