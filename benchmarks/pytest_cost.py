"""Compares a test with `pytest.mark.ranks(2)` to the same test with `torch.multiprocessing.spawn`.

    python -m benchmarks.pytest_cost --rounds 5

Both tests make one all-reduce, and alternate in one pytest session. The first round waits for the imports of the
process that forks the ranks, and isn't counted. The CPU time is that of the whole machine, which must be idle.
"""

import argparse
import json
import statistics
import time
from collections.abc import Generator
from pathlib import Path
from typing import cast

import psutil
import pytest
import torch
import torch.distributed as dist


def all_reduce() -> None:
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total.item() == 2


def spawned_rank(rank: int, store: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=2)
    all_reduce()
    dist.destroy_process_group()


@pytest.mark.ranks(2)
@pytest.mark.usefixtures("round_number")
def test_marker() -> None:
    all_reduce()


@pytest.mark.usefixtures("round_number")
def test_spawn(tmp_path: Path) -> None:
    torch.multiprocessing.spawn(spawned_rank, args=(tmp_path / "store",), nprocs=2)


def clocks() -> dict[str, float]:
    times = psutil.cpu_times()
    return {"wall": time.monotonic(), "CPU": times.user + times.nice + times.system}


class Measurement:
    """A pytest plugin that repeats the tests and measures them."""

    def __init__(self, rounds: int) -> None:
        self.rounds = rounds
        self.samples: dict[str, list[dict[str, float]]] = {"test_marker": [], "test_spawn": []}

    def pytest_generate_tests(self, metafunc: pytest.Metafunc) -> None:
        metafunc.parametrize("round_number", range(self.rounds + 1))

    def pytest_collection_modifyitems(self, items: list[pytest.Function]) -> None:
        items.sort(key=lambda item: cast("int", item.callspec.params["round_number"]))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Function) -> Generator[None, object, object]:
        before = clocks()
        result = yield
        self.samples[item.originalname].append({name: now - before[name] for name, now in clocks().items()})
        return result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--samples", type=Path, help="a JSON file to write the samples to")
    options = parser.parse_args()
    measurement = Measurement(options.rounds)
    if pytest.main([__file__, "-q", "-p", "no:cacheprovider"], plugins=[measurement]):
        raise SystemExit("a test has failed")
    if options.samples:
        options.samples.write_text(json.dumps({test: samples[1:] for test, samples in measurement.samples.items()}))
    for clock in ("wall", "CPU"):
        marker, spawn = (
            statistics.median(sample[clock] for sample in samples[1:]) for samples in measurement.samples.values()
        )
        print(f"{clock} time: marker {marker:.1f} s, mp.spawn {spawn:.1f} s, ratio {marker / spawn:.2f}")


if __name__ == "__main__":
    main()
