"""The fixture that launches the programs in `programs/`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raylaunch.state._checks.experiment import data
from tests.frameworks.launchers import NO_RANK, AsFunction, AsScript
from tests.helpers.forked_ranks import SAMPLE_SECONDS
from tests.helpers.harness import nothing_is_left


@pytest.fixture(autouse=True)
def _patient_with_samples(monkeypatch):
    monkeypatch.setattr(data, "SAMPLE_SECONDS", SAMPLE_SECONDS)


@pytest.fixture(autouse=True)
def _without_lightnings_seed() -> Iterator[None]:
    """`seed_everything` sets these variables, from which the ranks of later tests would seed themselves."""
    yield
    for name in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):
        os.environ.pop(name, None)


@pytest.fixture
def program(one_node: Any, tmp_path: Path) -> Iterator[Callable[..., Any]]:
    """Start programs on the module's cluster; afterwards none of their processes may be left."""
    started = []

    def start(
        form: type[AsFunction | AsScript], name: str, *, victim: int = NO_RANK, ranks: int = 2, **more: Any
    ) -> Any:
        env = {"TEST_VICTIM": str(victim)}
        started.append(form(one_node, name, tmp_path, ranks, env, **more))
        return started[-1]

    yield start
    for one in started:
        one.end()
    nothing_is_left(tmp_path / "runs")
