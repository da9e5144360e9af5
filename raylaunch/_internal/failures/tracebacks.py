"""Finds the user's failing line in a printed traceback, so that the error of a run can end with that line.

The text is the only source that all ranks have, because a script reports its exception through torch's error file. The
text also includes the frames of a data loader's worker, which torch quotes in the exception's message.
"""

from __future__ import annotations

import re

from raylaunch._internal.own_code import PYTHON, is_own_code, library_of

#: The traceback of an `Ending` is truncated to this number of characters.
TRACEBACK_LIMIT = 20_000

#: A frame, and its source line if there is one. torch and exception groups add a prefix to each line.
_FRAME = re.compile(
    r'^(?P<prefix>.*?)  (?P<place>File "(?P<path>.+)", line \d+(, in .+)?)$(\n(?P=prefix)    (?P<source>.+))?',
    re.MULTILINE,
)
#: The paths of the code that torch generates.
_GENERATED_BY_TORCH = re.compile(r"/torchinductor_|^<eval_with_")
#: These libraries are never the program, whereas another installed package or code without a file may be.
_RUNTIME = (PYTHON, "torch", "ray", "raylaunch")


def failing_frame(traceback: str) -> list[str]:
    """Return the lines of the program's innermost frame, or an empty list if the text has no frames."""
    frames = list(_FRAME.finditer(traceback))
    if not frames:
        return []
    frames = [frame for frame in frames if not _GENERATED_BY_TORCH.search(frame["path"])] or frames
    frames = [frame for frame in frames if library_of(frame["path"]) not in _RUNTIME] or frames
    frames = [frame for frame in frames if is_own_code(frame["path"])] or frames
    place, source = frames[-1].group("place", "source")
    return [f"  {place}", f"    {source}"] if source else [f"  {place}"]
