"""`make matrix`: the demo, and the tests marked `matrix`, on every supported Python, with old and new libraries.

    python3 -m tests.matrix [ROW ...]

Without arguments, all rows run. A row is one of these:

    oldest      the oldest Python, with the latest patch of the oldest supported release of each library
    3.12        this Python, with the newest release of each library; `python3.12` must be on PATH
    tools       Python 3.11 with LLaMA-Factory, and with Transformers 4.57, which such tools still use
    FOLDER      an existing virtual environment that has raylaunch with the extras `test`, `examples`,
                `frameworks` and `data`, and the libraries that this file lists

The first row also begins the trainings of `tests/upgraded_training.py`, and each later row resumes a copy of them. So
name the oldest row first.

The program prints a table row by row, and the output of failures to stderr. A new environment takes some gigabytes of a
temporary folder (TMPDIR), and is removed before the next one is made. If `uv` is on PATH, it installs the packages,
which is several times faster than pip.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).absolute().parent.parent
PROJECT = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
PYTHONS = re.findall(r'"Programming Language :: Python :: (3\.\d+)"', PROJECT)
#: The libraries that have a column in the table.
COLUMNS = ("torch", "ray", "transformers", "lightning")
#: The libraries whose private names or behavior raylaunch uses, and whose oldest release pyproject.toml names.
LIBRARIES = (*COLUMNS, "accelerate", "peft", "datasets", "torchdata", "s3fs", "cloudpickle", "jsonargparse")
#: The other libraries of that kind. Each row has the newest release that its `LIBRARIES` permit. Mosaic's streaming is
#: missing, because it needs older releases of numpy and Transformers.
COMPANIONS = ("fsspec", "trl", "sentence-transformers", "deepspeed", "torchmetrics", "litdata", "joblib", "numba")
#: LightningCLI needs this extra, and Lightning 2.6 fails with release 5.
LIGHTNING_CLI = "jsonargparse[signatures]<5"
#: Without the first pin, pip prefers the newest Accelerate, and installs a LLaMA-Factory from 2024 that permits it.
#: LLaMA-Factory's Datasets limits fsspec, and pip doesn't find the matching S3 libraries without the other pins.
LLAMA_FACTORY = ("llamafactory==0.9.5", "datasets==4.0.0", "s3fs==2025.3.0", "boto3==1.41.5")
#: A program that prints the first cells of a row.
VERSIONS = f"""
import platform
from importlib.metadata import version
others = [name + " " + version(name) for name in {LIBRARIES + COMPANIONS} if name not in {COLUMNS}]
print(platform.python_version(), *map(version, {COLUMNS}), ", ".join(others), sep=" | ")
"""
#: Two test files run at a time, as in the Makefile.
PYTEST = ("pytest", "-m", "matrix", "-n", "2", "--dist", "loadfile", "--no-loadscope-reorder", "--max-worker-restart=0")


@dataclass(frozen=True, kw_only=True)
class Row:
    """A release of Python, and what it installs instead of, or besides, the newest libraries."""

    python: str
    pins: tuple[str, ...] = ()

    @property
    def requirements(self) -> tuple[str, ...]:
        return (*self.pins, *LIBRARIES, *COMPANIONS, LIGHTNING_CLI)


def main() -> int:
    """Test the requested rows. Return 1 if anything has failed, else 0."""
    rows = {"oldest": Row(python=PYTHONS[0], pins=(*map(oldest_release, LIBRARIES), "pytest==8.0.*"))}
    rows |= {python: Row(python=python) for python in PYTHONS}
    rows["tools"] = Row(python="3.11", pins=("transformers==4.57.*", *LLAMA_FACTORY))
    names = sys.argv[1:] or list(rows)
    check_arguments(names, rows)

    print("| Python | torch | Ray | Transformers | Lightning | other libraries | demo | resume | tests | date |")
    print("|---|---|---|---|---|---|---|---|---|---|", flush=True)
    with tempfile.TemporaryDirectory(prefix="raylaunch-matrix-") as folder:
        trainings = Path(folder, "trainings")
        results = [
            install_and_test(rows[name], trainings) if name in rows else passes(Path(name).absolute(), trainings)
            for name in names
        ]
    return int(not all(results))


def oldest_release(library: str) -> str:
    """Return a requirement for the lowest bound that pyproject.toml has for a library, such as "torch==2.9.*"."""
    bounds = re.findall(rf'"{library}(?:\[[\w,]+\])?>=([\d.]+)', PROJECT)
    lowest = min(tuple(map(int, bound.split("."))) for bound in bounds)
    major, minor, *_ = (*lowest, 0)
    return f"{library}=={major}.{minor}.*"


def check_arguments(names: list[str], rows: dict[str, Row]) -> None:
    """Exit with a message if a row is unknown or its interpreter is missing, before anything is installed."""
    for name in names:
        if name not in rows:
            if not Path(name, "bin", "python").exists():
                sys.exit(f"{name} is neither a virtual environment nor one of the rows {', '.join(rows)}.")
            continue
        interpreter = f"python{rows[name].python}"
        # Looking for the file isn't enough: pyenv has a shim also for a release that isn't activated.
        if subprocess.run(["env", interpreter, "-c", ""], capture_output=True, check=False).returncode:
            sys.exit(
                f"The row {name} needs {interpreter}, which isn't on PATH or doesn't start. Install it, for example"
                " with pyenv, conda or uv, and add its folder to PATH. Or name only the other rows:"
                " python3 -m tests.matrix ROW ..."
            )


def install_and_test(row: Row, trainings: Path) -> bool:
    """Test a row in a new environment, and print the result. Return whether everything has passed."""
    with tempfile.TemporaryDirectory(prefix="raylaunch-matrix-") as folder:
        python = f"{folder}/bin/python"
        installer = ["uv", "pip", "install", "-p", python] if shutil.which("uv") else [python, "-m", "pip", "install"]
        installed, _ = run(f"python{row.python}", "-m", "venv", "--upgrade-deps", folder)
        if installed:
            installed, _ = run(*installer, "-q", *row.requirements, "-e", ".[test,examples,frameworks,data]")
        if not installed:
            print_row(row.python, *[""] * len(COLUMNS), ", ".join(row.pins), "can't be installed", "", "")
            return False
        return passes(Path(folder), trainings)


def passes(environment: Path, trainings: Path) -> bool:
    """Run the demo, the resume and the tests in an environment, and print the result. Return whether all pass."""
    python = str(environment / "bin" / "python")
    _, versions = run(python, "-c", VERSIONS)
    # The first import compiles the libraries, which would otherwise count towards the timeouts of the first run.
    run(python, "-c", "import ray, torch, torch._dynamo, torch.distributed.checkpoint")
    demo_passed, _ = run(python, "examples/demo.py")
    resume_passed, resume = begin_or_resume(python, trainings)
    tests_passed, output = run(python, "-m", *PYTEST)
    summary = output.strip().rpartition("\n")[2]
    counts = re.findall(r"\d+ (?:passed|failed|errors?)", summary)
    print_row(versions.strip(), "passed" if demo_passed else "failed", resume, ", ".join(counts) or "failed")
    return demo_passed and resume_passed and tests_passed


def begin_or_resume(python: str, trainings: Path) -> tuple[bool, str]:
    """Begin the trainings if no row has, and otherwise resume them. Return whether that has passed, and the cell."""
    first_copy = trainings.with_name("first")
    if not first_copy.exists():
        has_begun, _ = run(python, "-m", "tests.upgraded_training", str(trainings), "0", "2")
        trainings.mkdir(exist_ok=True)
        trainings.rename(first_copy)
        return has_begun, "begun" if has_begun else "failed"
    # The copy has the first path, because the fallback of Lightning lists its checkpoints by their absolute paths.
    shutil.copytree(first_copy, trainings)
    has_resumed, _ = run(python, "-m", "tests.upgraded_training", str(trainings), "2", "4")
    shutil.rmtree(trainings)
    return has_resumed, "passed" if has_resumed else "failed"


def print_row(*cells: str) -> None:
    """Print a row of the table, with today's date as its last cell."""
    print(f"| {' | '.join(cells)} | {time.strftime('%Y-%m-%d')} |", flush=True)


def run(*command: str) -> tuple[bool, str]:
    """Run a command with this checkout of raylaunch. Return whether it exited with 0, and its output."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)  # Each process would compile torch anew.
    done = subprocess.run(
        command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    if done.returncode:
        print(f"{' '.join(command)} exited with {done.returncode}:\n{done.stdout}", file=sys.stderr, flush=True)
    return done.returncode == 0, done.stdout


if __name__ == "__main__":
    sys.exit(main())
