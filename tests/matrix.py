"""`make matrix`: the demo, and the tests marked `matrix`, on every supported Python, with old and new torch and Ray.

python3 -m tests.matrix [ROW ...]    only these rows: `oldest`, or a Python such as 3.12 with the newest torch and Ray

Prints the table of docs/releases.md row by row; the output of failures goes to stderr. An environment takes some
gigabytes of a temporary folder (TMPDIR), and is removed before the next one is made.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parent.parent
PROJECT = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
PYTHONS = re.findall(r'"Programming Language :: Python :: (3\.\d+)"', PROJECT)
#: The first cells of a row.
VERSIONS = (
    "import platform; from importlib.metadata import version;"
    " print(platform.python_version(), version('torch'), version('ray'), sep=' | ')"
)


def main() -> int:
    """Test the requested rows. Return 1 if anything has failed, else 0."""
    # The newest patches of the oldest minor releases on the oldest Python; then the newest releases on each Python.
    oldest = {name: f"{name}=={version}.*" for name, version in re.findall(r'"(torch|ray)>=([\d.]+)"', PROJECT)}
    rows = {"oldest": (PYTHONS[0], oldest["torch"], oldest["ray"])}
    rows |= {python: (python, "torch", "ray") for python in PYTHONS}
    if unknown := [name for name in sys.argv[1:] if name not in rows]:
        sys.exit(f"no row {', '.join(unknown)}; the rows are {', '.join(rows)}")
    print("| Python | torch | Ray | demo | tests | date |\n|---|---|---|---|---|---|", flush=True)
    results = []
    for name in sys.argv[1:] or rows:
        python, torch, ray = rows[name]
        with tempfile.TemporaryDirectory(prefix="raylaunch-matrix-") as folder:
            run(f"python{python}", "-m", "venv", "--upgrade-deps", folder)
            results.append(passes(folder, python, torch, ray))
    return int(not all(results))


def passes(folder: str, python: str, torch: str, ray: str) -> bool:
    """Install these releases into the environment in `folder`, and print a row. Return whether everything passes."""
    own = f"{folder}/bin/python"
    passed, _ = run(own, "-m", "pip", "install", "-q", torch, ray, "-e", ".[test,examples]")
    cells = [python, torch, ray, "can't be installed", ""]
    if passed:
        _, versions = run(own, "-c", VERSIONS)
        demo, _ = run(own, "examples/demo.py")
        tests, output = run(own, "-m", "pytest", "-m", "matrix")
        counts = re.findall(r"\d+ (?:passed|failed|errors?)", output.splitlines()[-1])
        cells = [versions.strip(), "passed" if demo else "failed", ", ".join(counts)]
        passed = demo and tests
    print(f"| {' | '.join(cells)} | {time.strftime('%Y-%m-%d')} |", flush=True)
    return passed


def run(*command: str) -> tuple[bool, str]:
    """Run a command. Return whether it exited with 0, and its output."""
    done = subprocess.run(
        ["env", *command], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    if done.returncode:
        print(f"{' '.join(command)} left with {done.returncode}:\n{done.stdout}", file=sys.stderr, flush=True)
    return done.returncode == 0, done.stdout


if __name__ == "__main__":
    sys.exit(main())
