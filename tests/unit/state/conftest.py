from __future__ import annotations

import gc

import pytest

from raylaunch.state._checks.experiment import data
from raylaunch.testing._resume import check
from tests.helpers.forked_ranks import SAMPLE_SECONDS
from tests.unit.state.rehearsals import run_in_forks


@pytest.fixture(autouse=True)
def _patient_with_samples(monkeypatch):
    monkeypatch.setattr(data, "SAMPLE_SECONDS", SAMPLE_SECONDS)


@pytest.fixture(scope="module", autouse=True)
def _without_earlier_imports():
    """Hide from State's searches what has been imported since the collection, such as `torch._dynamo`."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def forked_rehearsals(forked_ranks, tmp_path, monkeypatch):
    """Let `check_resume` launch forked ranks instead of Ray's, in an empty working directory."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(check, "run", run_in_forks)
