"""Compares raylaunch with its peers in interleaved rounds. README.md in this folder explains the method."""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks import report
from benchmarks.experiment import ROOT, Failed
from benchmarks.peers import OURS
from benchmarks.report import Result, Sample
from benchmarks.scenarios import SCENARIOS, Scenario


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The running experiment must clean up.
    options = arguments()
    results = report.load(options.table) if options.table else measure(options.only, rounds=options.rounds)
    for name in results:
        print("", *report.section(results, (name,)), sep="\n")
    if options.write:
        report.publish(Path(ROOT), results)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.bench", description=__doc__)
    parser.add_argument("--only", type=scenario_names, default=list(SCENARIOS), help=",".join(SCENARIOS))
    parser.add_argument("--rounds", type=int, default=report.ROUNDS)
    parser.add_argument("--write", action="store_true", help="store the results, and rewrite the READMEs' tables")
    parser.add_argument(
        "--table", type=Path, metavar="RESULTS", help="take an earlier run's results, and don't measure"
    )
    return parser.parse_args()


def scenario_names(text: str) -> list[str]:
    names = text.split(",")
    for name in names:
        if name not in SCENARIOS:
            raise argparse.ArgumentTypeError(f"there is no {name!r}; the scenarios are {', '.join(SCENARIOS)}")
    return names


def new_folder() -> Path:
    return Path(ROOT, "build", "bench", f"{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}")


def measure(names: list[str], *, rounds: int) -> dict[str, Result]:
    """Run the rounds. After Ctrl-C, return the results of the finished experiments."""
    folder = new_folder()
    folder.mkdir(parents=True)
    print(f"results and outputs: {folder}")
    results: dict[str, Result] = {}
    try:
        for name, samples in experiments(names, rounds=rounds, folder=folder):
            results.setdefault(name, Result()).samples.extend(samples)
            report.store(folder / "results.json", results)
    except KeyboardInterrupt:
        print("stopped early")
    return results


def experiments(names: list[str], *, rounds: int, folder: Path) -> Iterator[tuple[str, list[Sample]]]:
    for number in range(1, rounds + 1):
        for name in names:
            scenario = SCENARIOS[name]
            if scenario.needs_root and os.geteuid() != 0:
                print(f"skipping the scenario {name!r}, because its network namespaces need root")
            elif scenario.run is not None:
                # The launchers take turns in going first, to cancel effects of the order.
                launchers = (OURS, scenario.peer) if number % 2 else (scenario.peer, OURS)
                for launcher in launchers:
                    place = folder / f"{number}-{name}-{launcher.replace(' ', '-')}"
                    yield name, experiment(scenario, launcher, place)
            elif number == 1:
                yield name, pytest_session(rounds=rounds, path=folder / "test.json")


def experiment(scenario: Scenario, launcher: str, folder: Path) -> list[Sample]:
    """Run one experiment. A failure counts against the figure that was being measured."""
    assert scenario.run is not None
    started = time.monotonic()
    samples = []
    try:
        for figure, value in scenario.run(launcher, str(folder)):
            samples.append(Sample(figure, launcher, round(value, 4)))
    except Failed as failure:
        samples.append(Sample(list(scenario.figures)[len(samples)], launcher, None, why=str(failure)))
    figures = ", ".join(f"{sample.figure} {sample.why or sample.value}" for sample in samples)
    print(f"{folder.name} ({time.monotonic() - started:.0f} s): {figures}", flush=True)
    return samples


def pytest_session(*, rounds: int, path: Path) -> list[Sample]:
    """Run all rounds of the scenario `test` in one session, because the tests of a session share their imports."""
    command = [sys.executable, "-m", "benchmarks.pytest_cost", f"--rounds={rounds}", f"--samples={path}"]
    if subprocess.call(command, cwd=ROOT):
        return [Sample("wall", OURS, None, why="the pytest session has failed")]
    launchers = {"test_marker": OURS, "test_spawn": SCENARIOS["test"].peer}
    return [
        Sample(clock, launchers[test], round(seconds, 4))
        for test, samples in json.loads(path.read_text()).items()
        for sample in samples
        for clock, seconds in sample.items()
    ]


if __name__ == "__main__":
    main()
