"""Compare raylaunch with its peers in one interleaved run.

`make bench` runs it. README.md in this folder explains the method.

python -m benchmarks.bench [--rounds 5] [--only kill,node] [--peers raylaunch,torchrun] [--quick] [--write]
python -m benchmarks.bench --table SAMPLES [--write]
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from benchmarks.experiment import ROOT
from benchmarks.report import ROWS, report, write_pages
from benchmarks.scenarios import PEERS, SCENARIOS, Scenario
from benchmarks.table import MEDIAN_SAMPLES, Sample, read

#: The scenarios of `--quick`, unless `--only` is given. The others take minutes.
QUICK = ("import", "ddp", "kill")


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # like Ctrl-C, so that running processes are cleaned up
    options = arguments()
    samples = read(options.table or measure(options))
    print(f"\n{report(samples)}")
    if options.write:
        write_pages(ROOT, samples)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.bench", description=__doc__.partition("\n")[0])
    parser.add_argument(
        "--rounds",
        type=int,
        default=MEDIAN_SAMPLES,
        help="number of experiments for each peer and scenario (default: 5)",
    )
    parser.add_argument(
        "--quick", action="store_true", help="one round with one kill, to check that the benchmark works"
    )
    parser.add_argument("--kills", type=int, help="number of ranks to kill in an experiment, for all peers")
    parser.add_argument("--only", type=names(SCENARIOS), help=", ".join(SCENARIOS))
    parser.add_argument("--peers", type=names(PEERS), default=tuple(PEERS), help=", ".join(PEERS))
    parser.add_argument("--out", default=os.path.join(ROOT, "build", "bench"), help="folder for samples and outputs")
    parser.add_argument(
        "--write", action="store_true", help="replace the READMEs' tables that this run has samples for"
    )
    parser.add_argument("--table", metavar="SAMPLES", help="print the table of an earlier run, without measuring")
    parser.add_argument("--minutes", type=float, default=0, help="stop after this time, with the finished experiments")
    parser.add_argument("--resume", metavar="SAMPLES", help="take an earlier run's samples, and measure only the rest")
    options = parser.parse_args()
    options.only = options.only or (QUICK if options.quick else tuple(SCENARIOS))
    return options


def names(allowed: Mapping[str, object]) -> Callable[[str], tuple[str, ...]]:
    """Return a parser for a comma-separated list of these names."""

    def parse(text: str) -> tuple[str, ...]:
        chosen = tuple(name.strip() for name in text.split(","))
        unknown = [name for name in chosen if name not in allowed]
        if unknown:
            raise argparse.ArgumentTypeError(f"there is no {unknown[0]!r}; the names are {', '.join(allowed)}")
        return chosen

    return parse


def measure(options: argparse.Namespace) -> str:
    """Run all experiments. Returns the path of the samples."""
    folder = os.path.abspath(os.path.join(options.out, time.strftime("%Y%m%d-%H%M%S")))
    os.makedirs(folder)
    path = os.path.join(folder, "samples.jsonl")
    print(f"samples and outputs: {folder}")
    scenarios = runnable(options.only)
    started = time.monotonic()
    earlier = read(options.resume) if options.resume else []
    finished = {(sample.what, sample.peer, sample.round) for sample in earlier}
    pending = [
        (name, peer, number)
        for number in range(1, 1 + (1 if options.quick else options.rounds))
        for name in scenarios
        for peer in turns(SCENARIOS[name], options.peers, number)
        if (SCENARIOS[name].what[0], peer, number) not in finished
    ]

    signal.signal(signal.SIGALRM, signal.default_int_handler)  # The time limit acts like Ctrl-C.
    signal.alarm(round(60 * options.minutes))
    with open(path, "w", buffering=1, encoding="ascii") as file:
        file.writelines(sample.line() + "\n" for sample in earlier)
        try:
            for name, peer, number in pending:
                file.writelines(sample.line() + "\n" for sample in experiment(name, peer, number, folder, options))
        except KeyboardInterrupt:
            print(f"stopped early; to measure the rest, repeat the command with --resume {path}")
    signal.alarm(0)
    print(f"{time.monotonic() - started:.0f} s in all")
    return path


def runnable(chosen: Sequence[str]) -> list[str]:
    """Return the scenarios that this user can run, and print which ones are skipped."""
    skipped = [name for name in chosen if SCENARIOS[name].needs_root and os.geteuid() != 0]
    for name in skipped:
        print(f"skipping the scenario {name!r}, because its network namespaces need root")
    return [name for name in chosen if name not in skipped]


def turns(scenario: Scenario, chosen: Sequence[str], number: int) -> list[str]:
    """Return the order of the peers in a round. Each round begins with another peer, to avoid effects of the order."""
    peers = [peer for peer in scenario.peers if peer in chosen]
    first = (number - 1) % len(peers) if peers else 0
    return peers[first:] + peers[:first]


def experiment(name: str, peer: str, number: int, folder: str, options: argparse.Namespace) -> list[Sample]:
    """Run one experiment, and print its results."""
    kills = options.kills or (1 if options.quick else SCENARIOS[name].kills or PEERS[peer].kills)
    place = os.path.join(folder, f"{number}-{name}-{peer.replace('/', '-')}")
    started = time.monotonic()
    samples: list[Sample] = []
    try:
        samples.extend(SCENARIOS[name].run(replace(PEERS[peer], kills=kills), number, place))
    except Exception as error:  # an error of the benchmark: show it in the table, and continue
        samples.append(Sample(SCENARIOS[name].what[0], peer, number, None, f"error in the benchmark: {error!r}"))
    print(f"round {number}  {name:12} {peer:22} {time.monotonic() - started:5.0f} s ", end="")
    for what in SCENARIOS[name].what:
        row = next(row for row in ROWS if row.what == what)
        found = [sample for sample in samples if sample.what == what]
        shown = (
            f"{s.value * row.factor:.{row.digits}f}" if s.value is not None else f"FAILED ({s.why})" for s in found
        )
        if found:
            print(f" {what}: {' '.join(shown)}", end="")
    print(flush=True)
    return samples


if __name__ == "__main__":
    main()
