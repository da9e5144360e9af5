"""Draw the picture in the README: `python docs/record.py` trains with four ranks, kills one, and records the terminal.

The picture is an SVG without scripts and fonts. Its lines appear one after another; long pauses are shortened.
Messages from before the first step are left out.
"""
# ruff: noqa: INP001, T201 - a script

from __future__ import annotations

import contextlib
import os
import pty
import re
import signal
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator
from html import escape
from pathlib import Path

from raylaunch._internal.core.driver.console_logging import ERASE

PICTURE = Path(__file__).with_name("killed-rank.svg")
SCRIPT = Path(__file__).parent.parent / "examples" / "resume_script.py"
COMMAND = ("raylaunch", "run", "--standalone", "--nproc-per-node=4", "--no-use-gpu", "--max-restarts=3", SCRIPT.name)
#: The terminal's width in characters, and the size of a character in the picture.
COLUMNS, WIDTH, HEIGHT = 96, 8.43, 20
#: The longest pause between two lines in the picture, in seconds.
PAUSE = 1.0

Line = tuple[float, str, str]


def record() -> list[Line]:
    """Run the command in a terminal, and kill a rank. Return the lines: time, style and text."""
    lines = [(time.monotonic(), "typed", f"$ {' '.join(COMMAND)}")]
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / SCRIPT.name).write_text(SCRIPT.read_text(encoding="utf-8"), encoding="utf-8")
        ours, theirs = pty.openpty()
        program = (os.path.join(os.path.dirname(sys.executable), COMMAND[0]), *COMMAND[1:])
        with subprocess.Popen(program, cwd=folder, stdin=theirs, stdout=theirs, stderr=theirs) as launcher:
            os.close(theirs)
            victim = killed = 0
            for text in printed(ours):
                print(text, flush=True)
                if processes := re.search(r"processes \[(.*)\]", text):
                    victim = victim or int(processes[1].split(",")[2])
                if victim:  # what comes before it depends on how fast this machine starts Ray
                    lines.append((time.monotonic(), "launcher" if text.startswith("raylaunch") else "rank", text))
                if "the spares are ready" in text and killed != victim:
                    killed = victim
                    time.sleep(3)
                    lines.append((time.monotonic(), "typed", f"$ kill -9 {victim}  # in another terminal"))
                    os.kill(victim, signal.SIGKILL)
        os.close(ours)
    if launcher.returncode:
        raise SystemExit(f"the run ended with exit code {launcher.returncode}")
    return lines


def printed(terminal: int) -> Iterator[str]:
    """Yield the lines that stay on a terminal, until its last process has ended."""
    # The OSError is Linux's way to report that no process has the terminal open any more.
    with open(terminal, encoding="utf-8", newline="\n", closefd=False) as screen, contextlib.suppress(OSError):
        while line := screen.readline():
            yield line.rpartition(ERASE)[2].rstrip()


def drawn(lines: list[Line]) -> str:
    """Return the lines as an SVG that looks the same on light and dark pages."""
    rows: list[str] = []
    shown_at, before = 0.5, lines[0][0]
    for at, style, text in lines:
        shown_at += min(at - before, PAUSE)
        before = at
        for part in textwrap.wrap(text, COLUMNS, subsequent_indent="  ") or [""]:
            y = HEIGHT * len(rows) + 30
            rows.append(
                f'<text class="{style}" x="16" y="{y}" style="animation-delay:{shown_at:.2f}s">{escape(part)}</text>'
            )
    width, height = round(COLUMNS * WIDTH) + 32, HEIGHT * len(rows) + 28
    return f"""<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}">
<style>
text {{ font: 14px ui-monospace, SFMono-Regular, Menlo, Consolas, "DejaVu Sans Mono", monospace }}
text {{ white-space: pre; fill: #c9d1d9 }}
.typed {{ fill: #7ee787; font-weight: bold }}
.launcher {{ fill: #ffa657 }}
@media (prefers-reduced-motion: no-preference) {{
  text {{ animation: appear 0.01s both }}
  @keyframes appear {{ from {{ opacity: 0 }} to {{ opacity: 1 }} }}
}}
</style>
<rect width="{width}" height="{height}" rx="8" fill="#161b22"/>
{chr(10).join(rows)}
</svg>
"""


if __name__ == "__main__":
    PICTURE.write_text(drawn(record()), encoding="utf-8")
