"""The fixtures of tests on several hosts. They need root; `make test-hosts` runs them."""

from __future__ import annotations

import os

import pytest

from tests.helpers.several_hosts import Hosts


@pytest.fixture
def hosts(tmp_path):
    """Make hosts with `hosts(3)`; they are gone after the test."""
    if os.geteuid():
        pytest.skip("network namespaces need root")
    made: list[Hosts] = []

    def make(count: int, **options) -> Hosts:
        made.append(Hosts(count, tmp_path, **options))
        return made[-1]

    yield make
    for one in made:
        one.down()
