"""`Snapshots`, a callback that makes the `Trainer` of Lightning resume by itself.

callback.py     the public callback, which passes Lightning's hooks to the current call of `fit`
support.py      Lightning's undocumented names, and the programs that State can't serve
fit.py          one call of `fit`: chooses the starting point, and finds the boundaries between the steps
resume.py       brings a new process back to the boundary at which a snapshot was taken
resizing.py     converts the settings that are counted in batches to another world size
loader.py       follows the loaders that Lightning creates
data.py         resumes the training loader in the middle of an epoch, at any world size
contents.py     the parts of a training that State saves, and their restoration
fallback.py     resumes from Lightning's own checkpoints where State can't serve
files.py        keeps the names of Lightning's checkpoints the same when steps are repeated
"""

from raylaunch.integrations.lightning.callback import Snapshots

__all__ = ["Snapshots"]
