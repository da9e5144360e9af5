"""The rows of the tables with what is expected of them, and the pages that show them."""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Sequence
from importlib import metadata

from benchmarks.peers import LATER_STEPS, OVERHEAD
from benchmarks.scenarios import (
    ALL,
    COLD,
    COMMAND,
    FRAMEWORKS,
    HOST_LAUNCHERS,
    LAUNCHED,
    MANY_CORES,
    PARALLEL,
    PROCESS,
    PROGRAMS,
    RAY_START,
    RAY_TRAIN,
    SAVING,
    SCRIPTED,
    STANDALONE,
    TORCHRUN,
    TRAINING_SECONDS,
    UNSHARED,
)
from benchmarks.table import OURS, Goal, Row, Sample, failures, median, read_between, table, write_between

#: The packages whose versions a table states, if they are installed.
PACKAGES = ("raylaunch", "torch", "ray", "transformers", "lightning", "deepspeed")

COMPILED = "plain DDP with `torch.compile`"
GIGABYTE = "FSDP2 with 1 GB of state"
#: The lines of the two tables in the project's README: their titles by scenario.
PROGRAM_LINES = {name: title for name, (title, _) in PROGRAMS.items()} | {"ddp-compiled": COMPILED}
STATE_LINES = {f"{name}-state": PROGRAMS[name][0] for name in FRAMEWORKS} | {"state-1gb": GIGABYTE}
NOT_MEASURED = "not measured"

PROGRAM_ROWS = tuple(
    row
    for name, (title, share) in PROGRAMS.items()
    for row in (
        Row(
            f"{name}-kill",
            f"{title}: SIGKILL of a rank -> next step",
            "s",
            SCRIPTED,
            {COMMAND: (Goal(share, of=UNSHARED),)},
        ),
        Row(f"{name}-later", f"{title}: the {LATER_STEPS} steps after that", "s", SCRIPTED, {}),
        Row(f"{name}-start", f"{title}: launch -> first step", "s", SCRIPTED, {}),
    )
)
FRAMEWORK_ROWS = tuple(
    row
    for name in FRAMEWORKS
    for row in (
        Row(
            f"{name}-state",
            f"{PROGRAMS[name][0]}: SIGKILL of a rank -> the step count is back",
            "s",
            SCRIPTED,
            {COMMAND: (Goal(0.1, of=UNSHARED),)},
        ),
        Row(f"{name}-state-steps", f"{PROGRAMS[name][0]}: repeated", "steps", SCRIPTED, {}, digits=1),
    )
)
COMPILED_ROWS = (
    Row("ddp-compiled-kill", f"{COMPILED}: SIGKILL of a rank -> next step", "s", SCRIPTED, goals={}),
    Row("ddp-compiled-later", f"{COMPILED}: the {LATER_STEPS} steps after that", "s", SCRIPTED, goals={}),
    Row("ddp-compiled-start", f"{COMPILED}: launch -> first step", "s", SCRIPTED, goals={}),
)
GIGABYTE_ROWS = (
    Row("state-1gb", f"{GIGABYTE}: SIGKILL of a rank -> the step count is back", "s", SCRIPTED, goals={}),
    Row("state-1gb-steps", f"{GIGABYTE}: repeated", "steps", SCRIPTED, goals={}, digits=1),
)
LAUNCH_ROWS = (
    Row("launch", "a function, on a running cluster: launch -> first step", "s", (OURS, COLD, TORCHRUN), {}),
    *(
        Row(
            f"{name}-standalone", f"{title}, with `--standalone`: launch -> first step", "s", (STANDALONE, TORCHRUN), {}
        )
        for name, (title, _) in PROGRAMS.items()
    ),
)
CORE_PEERS = (STANDALONE, MANY_CORES, TORCHRUN)
#: A launch must not cost more on many cores. The margin allows for noise.
CORE_GOALS: dict[str, tuple[Goal, ...]] = {MANY_CORES: (Goal(1.1, of=STANDALONE),)}
CORE_ROWS = (
    Row("cores-cpu", "CPU time until the first step", "s", CORE_PEERS, CORE_GOALS, digits=1),
    Row("cores-processes", "at the first step", "processes", CORE_PEERS, CORE_GOALS, digits=0),
    Row("cores-memory", "memory (PSS) at the first step", "MB", CORE_PEERS, CORE_GOALS, digits=0, factor=1e-6),
)
HOST_ROWS = (
    Row(
        "hosts-start",
        "launch -> first step on both hosts",
        "s",
        (*HOST_LAUNCHERS, RAY_START),
        {COMMAND: (Goal(1.0, of=UNSHARED, plus=RAY_START),)},
    ),
    Row("hosts-loss", "SIGKILL of the second host's processes -> next step", "s", tuple(HOST_LAUNCHERS), {}),
)
LAUNCHER_ROWS = (
    Row(
        "kill",
        "SIGKILL of a rank -> first all-reduce of the new group",
        "s",
        ALL,
        {OURS: (Goal(0.15),), PROCESS: (Goal(0.15),)},
    ),
    Row(
        "again",
        "another SIGKILL 3 s after a recovery -> first all-reduce",
        "s",
        (OURS, PROCESS, UNSHARED),
        {OURS: (Goal(1.0, of=UNSHARED),), PROCESS: (Goal(0.1, of=UNSHARED),)},
    ),
    Row(
        "node",
        "a node's raylet and workers killed -> first all-reduce of the survivors",
        "s",
        (OURS, TORCHRUN, UNSHARED, RAY_TRAIN),
        {OURS: (Goal(1.0),)},
    ),
    Row(
        "start",
        "launch on a running cluster -> first all-reduce",
        "s",
        ALL,
        {
            OURS: (Goal(1.0, of=TORCHRUN), Goal(1 / 3, of=RAY_TRAIN)),
            PROCESS: (Goal(0.6, of=TORCHRUN),),
        },
    ),
    Row(
        "eight",
        "the same with 8 ranks",
        "s",
        LAUNCHED,
        {OURS: (Goal(1.0, of=TORCHRUN),), PROCESS: (Goal(0.45, of=TORCHRUN),)},
    ),
    Row(
        "true",
        "one node of up to two, and `true`: until it has ended",
        "s",
        (COMMAND, TORCHRUN),
        {COMMAND: (Goal(5.0),)},
    ),
    Row(
        "grow",
        "a second node with 4 CPUs is free -> first step of all 8 ranks with DDP",
        "s",
        (OURS, PROCESS),
        {},
    ),
    Row(
        "digits",
        "training on the digits",
        "steps per second",
        (OURS, TORCHRUN),
        {OURS: (Goal(0.98, of=TORCHRUN, least=True),)},
        digits=1,
        more_is_better=True,
    ),
    Row(
        "spare",
        "private memory of a spare",
        "MB",
        (OURS, PROCESS),
        {PROCESS: (Goal(40),)},
        digits=0,
        factor=1e-6,
    ),
    Row("memory", "the coordinator's memory", "MB", (OURS,), {OURS: (Goal(150),)}, digits=0, factor=1e-6),
    Row(
        "import",
        "`import raylaunch`, without torch, Ray and numpy",
        "ms",
        (OURS,),
        {OURS: (Goal(50),)},
        digits=0,
        factor=1e3,
    ),
)
STATE_ROWS = (
    *(
        row
        for name, title in PARALLEL.items()
        for row in (
            Row(
                f"state-{name}",
                f"{title}: SIGKILL of a rank -> the step count is back",
                "s",
                SAVING,
                {OURS: (Goal(0.2, of=UNSHARED), Goal(0.2, of=RAY_TRAIN))},
            ),
            Row(f"state-{name}-steps", f"{title}: repeated", "steps", SAVING, {}, digits=1),
            Row(
                f"state-{name}-blocked",
                f"{title}: a save blocks training",
                "ms",
                (OURS, "copy_", "dcp.async_save", "dcp.save"),
                {OURS: (Goal(2, of="copy_"),)},
                digits=0,
                factor=1e3,
            ),
            Row(
                f"state-{name}-overhead",
                f"{title}: saving slows training",
                "%",
                (OURS, "dcp.async_save"),
                {OURS: (Goal(3),)},
                digits=1,
                factor=100,
            ),
        )
    ),
    Row("state-node", "FSDP2: one of two nodes killed -> the step count is back", "s", (OURS,), {}),
    Row("state-node-steps", "FSDP2: repeated after that", "steps", (OURS,), {}, digits=1),
)
#: The tables of benchmarks/README.md, by the name in their markers.
TABLES = {
    "programs": PROGRAM_ROWS,
    "compiled": COMPILED_ROWS,
    "frameworks": FRAMEWORK_ROWS,
    "launches": LAUNCH_ROWS,
    "cores": CORE_ROWS,
    "hosts": HOST_ROWS,
    "state": STATE_ROWS,
    "gigabyte": GIGABYTE_ROWS,
    "launchers": LAUNCHER_ROWS,
}
ROWS = tuple(row for rows in TABLES.values() for row in rows)


def write_pages(root: str, samples: Sequence[Sample]) -> None:
    """Replace the tables of benchmarks/README.md and the lines of the project's README for which there are samples."""
    for name, rows in TABLES.items():
        if measured := _samples_of(rows, samples):
            write_between(os.path.join(root, "benchmarks", "README.md"), name, report(measured))

    readme = os.path.join(root, "README.md")
    if _samples_of(PROGRAM_ROWS + COMPILED_ROWS, samples):
        published = read_between(readme, "programs")
        write_between(readme, "programs", summary(samples, published=published))
    if _samples_of(FRAMEWORK_ROWS + GIGABYTE_ROWS, samples):
        published = read_between(readme, "frameworks")
        write_between(readme, "frameworks", summary_of_frameworks(samples, published=published))


def report(samples: Sequence[Sample]) -> str:
    """Return the table, the failures, and a description of the machine."""
    installed = {package.name: package.version for package in metadata.distributions()}
    versions = ", ".join(f"{name} {installed[name]}" for name in PACKAGES if name in installed)
    rounds = max((sample.round for sample in samples), default=0)
    where = (
        f"{os.cpu_count()} cores, {platform.machine()}, Linux {platform.release()}, Python {platform.python_version()}"
    )
    text = f"{time.strftime('%Y-%m-%d')}; {where}; {versions}; rounds: {rounds}.\n\n{table(ROWS, samples)}"
    failed = failures(samples)
    return f"{text}\nWhat failed:\n\n{failed}" if failed else text


def summary(samples: Sequence[Sample], *, published: str) -> str:
    """Return the table of the project's README: one line of medians for each program."""
    lines = [
        "Seconds from `kill -9` of a rank to the next optimizer step, and from the launch to the first one. The",
        f"scripts are unmodified, with two ranks and tiny models on {os.cpu_count()} cores. The kill comes after",
        f"{TRAINING_SECONDS:g} s of training.",
        "",
        "| | after a kill: `raylaunch run` | `torchrun` | launch: `raylaunch run` | `torchrun` |",
        "|---|---|---|---|---|",
    ]
    for name, title in PROGRAM_LINES.items():
        cells = [_cell(samples, f"{name}-{event}", peer) for event in ("kill", "start") for peer in SCRIPTED]
        lines.append(_line(title, cells, published=published))
    lines += [
        "",
        f"These are medians of `python -m benchmarks.bench --only {','.join(PROGRAM_LINES)}`, on a running Ray",
        "cluster. torchrun has `TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1`, without which its restarts can fail with gloo.",
    ]
    return "\n".join(lines) + "\n"


def summary_of_frameworks(samples: Sequence[Sample], *, published: str) -> str:
    """Return the table of the project's README that shows State: one line of medians for each program."""
    lines = [
        "Seconds from `kill -9` of a rank until the step count is back, and the steps that were repeated. Under",
        "raylaunch, the programs use [State](docs/how-to/frameworks.md). Under torchrun, they save their own",
        f"checkpoints as often as the same budget allows, {OVERHEAD * 100:g} % of the time.",
        "",
        "| | seconds: `raylaunch run` | `torchrun` | repeated steps: `raylaunch run` | `torchrun` |",
        "|---|---|---|---|---|",
    ]
    for name, title in STATE_LINES.items():
        cells = [_cell(samples, what, peer) for what in (name, f"{name}-steps") for peer in SCRIPTED]
        lines.append(_line(title, cells, published=published))
    scenarios = ",".join(STATE_LINES)
    lines += ["", f"These are medians of `python -m benchmarks.bench --only {scenarios}`."]
    return "\n".join(lines) + "\n"


def _line(title: str, cells: Sequence[str], *, published: str) -> str:
    """Return a line of a table. If this run has measured none of its cells, keep the line of the published table."""
    start = f"| {title} | "
    if all(cell == NOT_MEASURED for cell in cells):
        for line in published.splitlines():
            if line.startswith(start):
                return line
    return f"{start}{' | '.join(cells)} |"


def _cell(samples: Sequence[Sample], what: str, peer: str) -> str:
    attempts = [sample.value for sample in samples if (sample.what, sample.peer) == (what, peer)]
    values = [value for value in attempts if value is not None]
    if not values:
        return "failed" if attempts else NOT_MEASURED
    failed = len(attempts) - len(values)
    return f"{median(values):.1f}" + (f" ({failed} of {len(attempts)} failed)" if failed else "")


def _samples_of(rows: Sequence[Row], samples: Sequence[Sample]) -> list[Sample]:
    return [sample for sample in samples if any(row.what == sample.what for row in rows)]
