"""The rows of the tables with what is expected of them, and the pages that show them."""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Sequence
from importlib import metadata

from benchmarks import overview, readme
from benchmarks.peers import LATER_STEPS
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
    UNSHARED,
    WITHOUT_CLUSTER,
)
from benchmarks.table import OURS, Goal, Row, Sample, failures, table, write_between

#: The packages whose versions a table states, if they are installed.
PACKAGES = ("raylaunch", "torch", "ray", "transformers", "lightning", "deepspeed")

COMPILED = "plain DDP with `torch.compile`"

OVERVIEW_ROWS = tuple(
    Row(
        f"{name}-{quantity}", f"{program.title}: {title}", unit, WITHOUT_CLUSTER, goals={}, digits=digits, factor=factor
    )
    for name, program in overview.PROGRAMS.items()
    for quantity, title, unit, digits, factor in (
        ("launch", "launch -> training begins", "s", 1, 1.0),
        ("step", "a training step", "ms", 1, 1e3),
        ("memory", "memory (PSS) of all processes", "MB", 0, 1e-6),
        ("spare", "private memory of a spare fork after its imports", "MB", 0, 1e-6),
        ("restored", "SIGKILL of a rank -> the state is restored", "s", 2, 1.0),
        ("next", "SIGKILL of a rank -> the next step has ended", "s", 2, 1.0),
        ("repeated", "repeated", "steps", 0, 1.0),
    )
)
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
LAUNCH_ROWS = (
    Row("launch", "a function, on a running cluster: launch -> first step", "s", (OURS, COLD, TORCHRUN), {}),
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
        "private memory of a spare that needs only `import torch`",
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
    "overview": OVERVIEW_ROWS,
    "programs": PROGRAM_ROWS,
    "compiled": COMPILED_ROWS,
    "frameworks": FRAMEWORK_ROWS,
    "launches": LAUNCH_ROWS,
    "cores": CORE_ROWS,
    "hosts": HOST_ROWS,
    "state": STATE_ROWS,
    "launchers": LAUNCHER_ROWS,
}
ROWS = tuple(row for rows in TABLES.values() for row in rows)


def write_pages(root: str, samples: Sequence[Sample]) -> None:
    """Replace the tables of benchmarks/README.md and the project's README for which there are samples."""
    for name, rows in TABLES.items():
        if measured := _samples_of(rows, samples):
            write_between(os.path.join(root, "benchmarks", "README.md"), name, report(measured))

    if _samples_of(OVERVIEW_ROWS, samples):
        readme.write(root, samples)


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


def _samples_of(rows: Sequence[Row], samples: Sequence[Sample]) -> list[Sample]:
    return [sample for sample in samples if any(row.what == sample.what for row in rows)]
