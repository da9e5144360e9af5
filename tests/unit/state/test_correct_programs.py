"""No correct program is refused after its first start, and none differs from its undisturbed run."""

from __future__ import annotations

import contextlib
import functools

import pytest
import torch

import raylaunch
from tests.frameworks import correct_programs as with_frameworks
from tests.helpers.five_ways import Harness, Program, Way, cases
from tests.unit.state import correct_programs as with_plain_state


def cases_of(package, *, quick, marks=()):
    return [
        pytest.param(package, *case.values, marks=[*case.marks, *marks], id=case.id)
        for case in cases(package.PROGRAMS, quick=quick)
    ]


CASES = [
    *cases_of(with_plain_state, quick=["vocabulary_and_padded_tokens", "data_set_from_a_restored_number"]),
    *cases_of(with_frameworks, quick=["trainer_with_lora"], marks=[pytest.mark.frameworks]),
]


@pytest.fixture(scope="module")
def harness_for(tmp_path_factory):
    """Return a function that starts one harness for each package, which imports only what that package needs."""
    with contextlib.ExitStack() as stack:

        @functools.cache
        def start(package):
            harness = Harness(tmp_path_factory.mktemp("programs"), package.MODULES)
            return stack.enter_context(contextlib.closing(harness))

        yield start


@pytest.mark.slow
@pytest.mark.parametrize(("package", "program", "way"), CASES)
def test_a_correct_program_gets_the_weights_of_its_undisturbed_run(harness_for, package, program, way):
    verdict = harness_for(package).judge(program, way)
    assert verdict.is_right, verdict.text


def forgets_a_variable(job):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    scale = 1.0
    entries = {"model": model, "optimizer": optimizer}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        for _ in state.steps(12):
            scale *= 0.9
            model(torch.tensor([scale])).backward()
            optimizer.step()
            optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.nightly
@pytest.mark.parametrize("way", [Way.RESTARTED, Way.REQUEUED, Way.RESIZED])
def test_the_harness_notices_a_wrong_resume(harness_for, way):
    verdict = harness_for(with_plain_state).judge(Program(__name__, "forgets_a_variable"), way)
    assert not verdict.is_right
    assert verdict.text.startswith("differs: by")
