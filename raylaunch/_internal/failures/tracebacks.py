"""Finds the user's failing line in a printed traceback, so that the error of a run can end with that line.

The text is the only source that all ranks have, because a script reports its exception through torch's error file. The
text also includes the frames of a data loader's worker, which torch quotes in the exception's message.
"""

from __future__ import annotations

import re

#: The traceback of an `Ending` is truncated to this number of characters.
TRACEBACK_LIMIT = 20_000

#: A frame, and its source line if there is one. torch and exception groups add a prefix to each line.
_FRAME = re.compile(
    r'^(?P<prefix>.*?)  (?P<place>File "(?P<path>.+)", line \d+(, in .+)?)$(\n(?P=prefix)    (?P<source>.+))?',
    re.MULTILINE,
)
#: The paths of Python, torch, Ray and raylaunch, and of the code that torch generates.
_RUNTIME_PATH = re.compile(
    r"/lib(64)?/python3[^/]*/(?!\w+-packages/)|-packages/(torch|ray|raylaunch)/|/torchinductor_|^<frozen |^<eval_with_"
    f"|^{re.escape(__file__.rpartition('_internal')[0])}"
)
#: The paths of installed packages, and of code without a file. Such code is usually a library, but may be the program.
_LIBRARY_PATH = re.compile(r"/(site|dist)-packages/|^<(?!ipython-)")


def failing_frame(traceback: str) -> list[str]:
    """Return the lines of the program's innermost frame, or an empty list if the text has no frames."""
    frames = list(_FRAME.finditer(traceback))
    if not frames:
        return []
    for foreign_path in (_RUNTIME_PATH, _LIBRARY_PATH):
        frames = [frame for frame in frames if not foreign_path.search(frame["path"])] or frames
    place, source = frames[-1].group("place", "source")
    return [f"  {place}", f"    {source}"] if source else [f"  {place}"]
