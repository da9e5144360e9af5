"""`train`, a function that lets the Hugging Face `Trainer` resume automatically after a failure or a change of size.

`train(trainer)` replaces `trainer.train()`, and saves the training with `raylaunch.State`. A callback alone isn't
enough, because Trainer determines its position in the data before it calls any callback.

Read the modules in this order:

- _api.py defines `train`, which chooses between State and the fallback.
- _resume.py chooses where to resume from, and makes Trainer start at that step.
- _snapshots.py defines the callback that creates the State and saves between steps.
- _contents.py defines the data that is saved in addition to the model, the optimizer and the scheduler.
- _data.py keeps the samples of each step the same at any world size.
- _loss_scale.py keeps the scale of the gradient the same at any world size.
- _checkpoints.py finds and reads Trainer's own checkpoints.
- _fallback.py resumes from Trainer's checkpoints if State doesn't support the program.
- _old_releases.py adapts the Trainer of releases from Transformers 4.57 on.
- _support.py lists the internals of Transformers, Accelerate and TRL in use, and detects unsupported programs.
"""

from raylaunch._public import set_public_module
from raylaunch.integrations.transformers._api import train

__all__ = ["train"]
set_public_module(__name__, *(globals()[name] for name in __all__))
