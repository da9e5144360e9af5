"""A user's tests, which test_ranks_marker.py runs. Each name begins with the expected outcome."""

import logging
import os
import random
import signal
import unittest
import warnings

import numpy as np
import pytest
import torch
import torch.distributed as dist

import raylaunch

pytestmark = pytest.mark.ranks(2)

# This line starts OpenMP's threads, for which a plain fork would wait forever.
TOTAL = torch.ones(2**22).sum()
SETTINGS = {"scale": 1}


def gather(value):
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


@pytest.fixture
def patched_scale(monkeypatch):
    monkeypatch.setitem(SETTINGS, "scale", 2)


@pytest.fixture(scope="session")
def leaks():
    found = []
    yield found
    assert not found


@pytest.mark.ranks(1, 3)
@pytest.mark.parametrize("word", ["a", "b"])
def test_passes_with_builtin_fixtures(word, tmp_path, caplog, capsys):
    print(word)
    logging.getLogger("theirs").warning(word)
    assert capsys.readouterr().out.splitlines()[-1] == word
    assert caplog.messages == [word]
    assert set(gather(tmp_path)) == {tmp_path}


def test_passes_with_openmp():
    assert torch.ones(2**22).sum() == TOTAL


def test_passes_with_different_random_numbers():
    for number in (random.random(), np.random.rand(), torch.rand(4).tolist()):  # noqa: NPY002
        first, second = gather(number)
        assert first != second


def test_passes_with_context_and_state(tmp_path):
    context = raylaunch.get_context()
    assert (context.rank, context.world_size) == (dist.get_rank(), 2)
    for last_step in (2, 3):
        total = torch.zeros(1)
        with raylaunch.State({"total": total}, path=tmp_path / "checkpoints") as state:
            steps = []
            for step in state.steps(last_step):
                total += 1
                steps.append(step)
        assert total.item() == last_step
    assert steps == [2]


@pytest.mark.ranks(2, backend=None)
def test_passes_with_its_own_group():
    dist.init_process_group("gloo")
    assert gather(dist.get_rank()) == [0, 1]


@pytest.mark.ranks(16, use_gpu=True)
def test_skips_without_enough_gpus():
    raise AssertionError


def test_skips_on_one_rank():
    if dist.get_rank() == 1:
        pytest.skip("Only rank 1 executes this line.")


def test_fails_with_a_diff():
    print("output of rank", dist.get_rank())
    assert [7, dist.get_rank()] == [7, 0]
    dist.barrier()


@pytest.mark.filterwarnings("error")
def test_fails_through_a_warning_filter():
    warnings.warn("outdated", stacklevel=1)


def test_fails_through_the_patch_of_a_fixture(patched_scale):
    assert SETTINGS["scale"] == 1


def test_fails_in_the_teardown(leaks):
    leaks.extend(range(dist.get_rank()))


@pytest.mark.xfail(raises=KeyError)
def test_fails_despite_the_expected_error_of_a_peer():
    raise [KeyError, ValueError][dist.get_rank()]


class TestWithUnittest(unittest.TestCase):
    @pytest.fixture(autouse=True)
    def _use_doubles(self):
        torch.set_default_dtype(torch.float64)

    def setUp(self):
        self.rank = dist.get_rank()

    def test_passes_after_its_setup(self):
        assert gather(self.rank) == [0, 1]

    def test_fails_through_an_autouse_setting(self):
        assert torch.ones(1).dtype == torch.float32

    def test_fails_despite_the_skip_of_a_peer(self):
        raise [unittest.SkipTest, ValueError][self.rank]

    def test_fails_in_a_subtest(self):
        for number in range(3):
            with self.subTest(number=number):
                assert self.rank * number != 1


def wait_for_a_collective():
    dist.barrier()


def wait_for_a_message():
    dist.recv(torch.ones(1), src=1 - dist.get_rank())


@pytest.mark.ranks(2, timeout=5)
def test_fails_in_a_deadlock():
    [wait_for_a_collective, wait_for_a_message][dist.get_rank()]()


@pytest.mark.timeout(5)
def test_fails_at_the_limit_of_pytest_timeout():
    wait_for_a_message()


def test_fails_if_a_peer_omits_a_collective():
    if dist.get_rank() == 0:
        dist.barrier()


def test_fails_after_a_crash():
    dist.barrier()
    if dist.get_rank() == 1:
        signal.raise_signal(signal.SIGSEGV)


def test_fails_after_an_exit():
    dist.barrier()
    if dist.get_rank() == 1:
        os._exit(0)


def test_fails_at_a_breakpoint():
    breakpoint()  # noqa: T100


@pytest.mark.ranks(0)
def test_fails_with_an_invalid_size():
    pass


@pytest.mark.ranks(2)
@pytest.mark.ranks(1)
def test_fails_with_two_markers():
    pass


def test_fails_although_pickle_is_patched(monkeypatch):
    monkeypatch.setattr("pickle.dump", lambda *_: None)
    assert dist.get_rank() == 0


class Unreadable:
    def __reduce__(self):
        return int, ("no number",)


def test_fails_with_an_unreadable_report(record_property):
    record_property("value", Unreadable())
