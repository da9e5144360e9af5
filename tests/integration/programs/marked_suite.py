"""A user's tests, which test_ranks_marker.py runs. Each name begins with the expected outcome."""

import contextlib
import logging
import os
import random
import signal
import socket
import time
import unittest
import warnings
from multiprocessing.shared_memory import SharedMemory

import numpy as np
import pytest
import torch
import torch.distributed as dist
from hypothesis import assume, example, given, settings
from hypothesis import strategies as st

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
    with contextlib.ExitStack() as other_programs:
        # The store listens on all addresses, so no program may get its port on any address.
        for family, address in [(socket.AF_INET, "127.0.0.2"), (socket.AF_INET6, "::1")]:
            with contextlib.suppress(OSError):
                other_program = other_programs.enter_context(socket.socket(family))
                other_program.bind((address, int(os.environ["MASTER_PORT"])))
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


@pytest.mark.xfail(strict=True)
def test_skips_with_a_known_bug_on_one_rank():
    assert dist.get_rank() == 0


@pytest.mark.xfail(raises=AssertionError)
def test_skips_with_a_known_bug_before_a_collective():
    assert dist.get_rank() == 0
    dist.barrier()


def test_skips_with_an_imperative_xfail():
    if dist.get_rank() == 1:
        pytest.xfail("a known bug")
    dist.barrier()


@pytest.mark.xfail(strict=True)
def test_fails_without_the_known_bug():
    pass


@pytest.mark.ranks(2, timeout=2)
@pytest.mark.xfail
def test_fails_in_a_hang_beside_a_known_bug():
    assert dist.get_rank() == 0
    time.sleep(1000)


@pytest.mark.flaky(reruns=2, only_rerun="AssertionError")
def test_passes_in_the_last_attempt(request):
    assert gather(request.node.execution_count) == [3, 3] or dist.get_rank() == 0
    dist.barrier()


@pytest.mark.flaky(reruns=1)
def test_passes_in_the_attempt_after_a_crash(request):
    if request.node.execution_count == 1:
        os._exit(1)


@pytest.mark.flaky(reruns=1)
def test_fails_in_each_attempt(request):
    dist.barrier()
    assert dist.get_rank() == 0, f"attempt {request.node.execution_count}"


@pytest.mark.flaky(reruns=1, only_rerun="KeyError")
def test_fails_despite_the_flaky_error_of_a_peer(request):
    dist.barrier()
    if request.node.execution_count == 1:
        raise [KeyError, ValueError][dist.get_rank()]


@settings(max_examples=20, derandomize=False, deadline=None)
@example(number=-1).xfail()
@given(number=st.integers(min_value=0))
def test_passes_with_the_same_examples(number):
    assume(number % 2)
    assert gather(number) == [abs(number)] * 2


@pytest.mark.ranks(2, timeout=3)
@given(size=st.integers(1, 50))
def test_fails_for_an_example_on_one_rank(size):
    dist.all_reduce(torch.ones(size))
    assert size * dist.get_rank() < 20
    dist.barrier()


@settings(deadline=None, derandomize=False)
@given(size=st.integers(1, 50))
def test_fails_for_an_example_as_advised(size):
    dist.all_reduce(torch.ones(size))
    assert max(gather(size * dist.get_rank())) < 20
    dist.barrier()


def test_passes_with_the_same_examples_in_a_helper():
    @settings(max_examples=20, derandomize=False, deadline=None)
    @given(number=st.integers())
    def check(number):
        assert gather(number) == [number] * 2

    check()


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

    @unittest.expectedFailure
    def test_skips_as_unittest_expects(self):
        assert self.rank == 0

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


@pytest.mark.ranks(1)
@pytest.mark.parametrize("repetition", range(2))
def test_passes_although_an_earlier_test_has_left_its_shared_memory(repetition):
    SharedMemory(name=f"marked-suite-{os.getppid()}", create=True, size=1)
