"""Trains a Llama on one GPU, and compares raylaunch with its peers. benchmarks/gpu/README.md explains the method."""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

from benchmarks.bench import new_folder
from benchmarks.experiment import ROOT
from benchmarks.gpu import table
from benchmarks.gpu.measure import Measurement, find_hardware
from benchmarks.gpu.records import Record, load
from benchmarks.gpu.scenarios import SCENARIOS
from benchmarks.gpu.settings import Settings


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The running experiment must clean up.
    options = arguments()
    try:
        records = [record for path in options.table for record in load(path)] if options.table else measure(options)
        print("", *table.lines(records), sep="\n")
        if options.write:
            table.publish(Path(ROOT), records)
    except table.UnfitResultsError as error:
        sys.exit(f"error: {error}")
    if not options.table and any(record.failure for record in records):
        sys.exit("error: some experiments have failed")


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.gpu", description=__doc__)
    add = parser.add_argument
    add("--only", nargs="+", choices=SCENARIOS, default=list(SCENARIOS), help="the scenarios, in their order")
    add("--rounds", type=positive, default=1, help="how often each experiment runs (default: 1)")
    add("--minute", type=positive, metavar="SECONDS", help="the length of a minute (default: 60; without a GPU, 2)")
    add("--layers", type=positive, help="the model's layers (default: 22; without a GPU, 2)")
    add("--sequences", type=positive, default=8, help="the size of a batch (default: 8)")
    add("--blocks", type=positive, default=5, help="how often each kind of copy is timed in a round (default: 5)")
    add("--patience", type=positive, default=180, metavar="SECONDS", help="the limit of each wait (default: 180)")
    add("--no-warm-up", action="store_true", help="omit the first launch, which only fills the page cache")
    add("--storage", type=Path, metavar="DIRECTORY", help="where to write checkpoints (default: the temporary one)")
    add("--results", type=Path, metavar="FILE", help="where to store the events (default: below build/bench)")
    add("--table", type=Path, nargs="+", metavar="FILE", help="take earlier results, and don't measure")
    add("--write", action="store_true", help="publish the results in benchmarks/gpu; they must come from a real GPU")
    return parser.parse_args()


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def measure(options: argparse.Namespace) -> list[Record]:
    hardware, machine = find_hardware()
    if options.write:
        table.require_real_gpu(hardware)
    is_real = hardware == "gpu"
    if not is_real:
        print("There is no real GPU, so the model is tiny, and the figures only show that the benchmark works.")
    settings = Settings(
        hardware=hardware,
        layers=options.layers or (22 if is_real else 2),
        sequences=options.sequences,
        minute_seconds=options.minute or (60 if is_real else 2),
        blocks=options.blocks,
        patience_seconds=options.patience,
    )
    results = options.results or new_folder() / "results.json"
    measurement = Measurement(settings, machine=machine, results=results, storage=options.storage)
    return measurement.run(options.only, rounds=options.rounds, warms_up=not options.no_warm_up)


if __name__ == "__main__":
    main()
