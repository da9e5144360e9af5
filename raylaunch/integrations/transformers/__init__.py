"""`train`, a function that makes the `Trainer` of Hugging Face Transformers resume by itself.

api.py          the public function, which chooses between State and the fallback
support.py      the undocumented names of Transformers, Accelerate and TRL, and the programs that State can't serve
resume.py       chooses the starting point, and gives Trainer its position
snapshots.py    the callback that creates the State, and finds the boundaries between the steps
contents.py     the parts of a training that State saves besides the tensors
data.py         keeps the samples of each step the same, at any world size
checkpoints.py  finds and reads Trainer's own checkpoints
fallback.py     resumes from those checkpoints where State can't serve
"""

from raylaunch.integrations.transformers.api import train

__all__ = ["train"]
