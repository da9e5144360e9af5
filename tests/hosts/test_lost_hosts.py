"""Hosts come late, fall silent, come back and die while a function and a script train on them."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

from tests.helpers.harness import eventually, journal_lines
from tests.helpers.several_hosts import BIN, Hosts
from tests.hosts.recorded_steps import PROGRAM, Step, steps

#: Within how many seconds after a cut the others must train again, with default settings.
LIMIT = 15.0
#: Within how many seconds after a failure its cause is settled.
CAUSE_SECONDS = 4.0


class Training:
    """A run on all hosts, seen from outside."""

    def __init__(self, hosts: Hosts, folder: Path, *command: str) -> None:
        folder.mkdir()
        self.folder = folder
        self.driver = hosts.start(1, [*command, PROGRAM, str(folder)], RAY_ADDRESS="auto")
        self.generation = 0

    def group(self, size: int) -> dict[str, int]:
        """Wait until a newer generation of this size has made steps; return the rank on each host."""

        def there() -> dict[str, int] | None:
            assert self.driver.poll() is None, self.driver.communicate()[0]
            found = [path for path in self.folder.glob("*-*") if int(path.name.split("-")[0]) > self.generation]
            newest = max((int(path.name.split("-")[0]) for path in found), default=0)
            ranks = [path for path in found if path.name.startswith(f"{newest}-") and steps(path)]
            if len(ranks) < size:
                return None
            self.generation = newest
            return {steps(path)[0].host: int(path.name.split("-")[1]) for path in ranks}

        return eventually(there, f"{size} ranks after generation {self.generation} in {self.folder}", 120)

    def steps_of(self, rank: int) -> list[Step]:
        """Return the steps of a rank of the newest generation."""
        return steps(self.folder / f"{self.generation}-{rank}")

    def warm(self) -> None:
        """Wait until the spares for the next failure are ready, if there are any."""
        journals = list(self.folder.glob("logs/*/latest/journal.jsonl"))
        for journal in journals:
            eventually(lambda: _has_spares(journal), "ready spares")  # noqa: B023 - it is waited for here

    def ends(self) -> str:
        """Let the training end well; return the driver's output."""
        (self.folder / "enough").touch()
        output, _ = self.driver.communicate(timeout=60)
        assert self.driver.returncode == 0, output
        return output


def _has_spares(journal: Path) -> bool:
    events = [line["event"] for line in journal_lines(journal) if "event" in line]
    joined = len(events) - 1 - events[::-1].index("WorkerJoined")
    return events[joined:].count("WorkerReady") >= 3


def test_a_host_falls_silent_returns_and_dies(hosts, tmp_path):
    cluster = hosts(3)
    cluster.start_ray(1)
    runs = [
        Training(cluster, tmp_path / "function", sys.executable),
        Training(cluster, tmp_path / "script", str(BIN / "raylaunch"), "run", "--nnodes=2:3", "--max-restarts=3"),
    ]
    cluster.start_ray(2)  # the minimum is there only after the runs have started
    for run in runs:
        run.group(2)
    cluster.start_ray(3)
    late = [run.group(3)["h3"] for run in runs]

    cluster.cut(3)
    time.sleep(6)  # An elastic run waits for 9 s, and the healing can take two seconds on a busy machine.
    cluster.heal(3)
    healed = time.monotonic()
    for run, rank in zip(runs, late, strict=True):
        eventually(lambda: run.steps_of(rank)[-1].at > healed, "a step after a short cut")  # noqa: B023
        run.warm()

    cluster.cut(3)
    cut = time.monotonic()
    old = [run.steps_of(rank)[0].pid for run, rank in zip(runs, late, strict=True)]
    for run in runs:
        assert run.group(2).keys() == {"h1", "h2"}
        seconds = run.steps_of(0)[0].at - cut
        assert seconds < LIMIT, f"with a load of {os.getloadavg()[0]:.0f}"
    for pid in old:  # they end themselves, while their host is still cut off
        cluster.run(3, ["sh", "-c", f"while kill -0 {pid}; do sleep 0.1; done 2>/dev/null"])
    cluster.heal(3)
    healed = time.monotonic()
    back = [run.group(3)["h3"] for run in runs]
    for run in runs:
        committed = [step.at for step in steps(run.folder / "commits") if step.host == "h3"]
        assert not [at for at in committed if cut + 0.5 < at < healed]

    cluster.kill(3)
    for run, rank in zip(runs, back, strict=True):
        assert run.group(2).keys() == {"h1", "h2"}
        trained = lambda: run.steps_of(0)[-1].at - run.steps_of(0)[0].at  # noqa: B023, E731
        eventually(lambda: trained() > CAUSE_SECONDS, "training until the cause is known")  # noqa: B023
        output = run.ends()
        assert output.count("was lost with rank") >= 2
        assert f"was lost with rank {rank}" in output
