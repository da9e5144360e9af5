"""Integrations that let Lightning and Hugging Face Transformers resume training automatically.

A handwritten training loop uses `raylaunch.State` directly. A framework owns its loop, so an integration creates the
State and drives it from the framework's callbacks. All of this code runs in the ranks.

- `lightning/` provides the callback `Snapshots`.
- `transformers/` provides the function `train`.
- `_resume_trainer.py` makes an unmodified script call that function, for `--resume-trainer`.
- `_common.py` checks the arguments, and gives warnings and refusals.
- `_starting_point.py` has the rules for choosing where training resumes.
- `_fallback.py` decides when the fallback saves, and handles a failed checkpoint.
- `_global_batch.py` keeps the global batch when the world size changes.
- `_counts.py` keeps totals and intervals, such as `max_steps`, when the world size changes.
- `_calls.py` separates the training runs of a program that trains several times.
- `_metrics.py` saves the states of torchmetrics.
- `_pretrained.py` chooses the frozen weights of a PEFT model that aren't saved.
- `_attributes.py` inspects and patches the frameworks' objects.

Training can resume from three sources:

- A snapshot is a copy of the training state that State keeps in the nodes' memory and updates frequently.
- A State checkpoint contains the same data on storage.
- A framework checkpoint is written by the framework, in its own format.

If State doesn't support a program, for example because the program uses DeepSpeed, the integration warns and uses only
framework checkpoints. This mode is called the fallback.

Importing this package imports neither framework. docs/how-to/frameworks.md is the user's guide.
"""
