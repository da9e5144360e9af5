"""`Snapshots`, a callback that lets Lightning's `Trainer` resume automatically after a failure or a change of size.

Lightning's own checkpoints don't restore the position in an ordinary DataLoader, and are too slow to write after every
step. The callback therefore saves the training with `raylaunch.State`, and restores Lightning's loop and data order
itself. For this purpose it wraps a few of Lightning's methods for the duration of `Trainer.fit`.

Read the modules in this order:

- _callback.py defines the public callback, which forwards Lightning's hooks to a `FitHandler`.
- _fit.py defines `FitHandler`, which chooses where to resume from, and saves between steps.
- _resume.py returns a new process to the point at which a snapshot was taken.
- _experiment.py refuses a program that differs from the saved experiment.
- _contents.py saves and restores callbacks, schedulers and other state besides the weights and optimizers.
- _data.py defines a batch sampler that can resume in the middle of an epoch, at any world size.
- _loader.py installs that batch sampler in each training loader.
- _resizing.py adjusts settings such as `accumulate_grad_batches` to a new world size.
- _files.py lets `ModelCheckpoint` overwrite the files of steps that are repeated after a failure.
- _cli.py lets LightningCLI start again in a directory that has its `config.yaml`.
- _fallback.py resumes from Lightning's own checkpoints if State doesn't support the program.
- _support.py lists the Lightning internals that the integration uses, and detects unsupported programs.
"""

from raylaunch._public import set_public_module
from raylaunch.integrations.lightning._callback import Snapshots

__all__ = ["Snapshots"]
set_public_module(__name__, *(globals()[name] for name in __all__))
