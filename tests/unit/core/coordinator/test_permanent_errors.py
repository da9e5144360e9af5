"""An error that a restart can't cure ends the run at once, however the rank has reported the error."""

from __future__ import annotations

import pytest

from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.failures import errors
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.endings import Ending, EndKind
from tests.helpers.endings import explain, record_uncaught
from tests.helpers.scenario import CLOSED, Scenario, is_fatal

EXITED = Ending(EndKind.EXITED, exit_code=1)
LOST_PEER = RuntimeError("[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:553] Connection closed by peer")


class StateError(Exception):
    """A user's class that has the same name as ours."""


def raised(error, cause=None):
    """Return the error with a traceback, and with a cause that has a traceback."""
    try:
        raise error from (None if cause is None else raised(cause))
    except Exception as caught:
        return caught


def from_a_function(error, folder):
    return ending_of(error)


def from_the_exit_record(error, folder):
    record_uncaught(error, folder)
    return explain(EXITED, folder)


def from_torchs_error_file(error, folder):
    from torch.distributed.elastic.multiprocessing import errors as torch_errors

    class Handler(torch_errors.ErrorHandler):
        def initialize(self):
            """Leave pytest's fault handler in place."""

    def main():
        raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TORCHELASTIC_ERROR_FILE", str(folder / "error.json"))
        with pytest.raises(type(error)):
            torch_errors.record(main, Handler())()
    return explain(EXITED, folder)


@pytest.mark.parametrize(
    "report",
    [from_a_function, from_the_exit_record, pytest.param(from_torchs_error_file, marks=pytest.mark.nightly)],
)
def test_only_errors_that_would_recur_are_fatal(report, tmp_path):
    permanent = {
        "plain": raised(errors.StateError("an entry is refused")),
        "usage": raised(errors.StateError("keep=0")),
        "with a cause": raised(errors.StateError("an entry is refused"), cause=KeyError("weight")),
        "several lines": raised(errors.StateError("entries are refused:\n  model\nadvice: add a state_dict")),
    }
    curable = {
        "NaN": raised(errors.NotFiniteError("weight has NaN")),
        "storage": raised(errors.CheckpointError("the disk is full")),
        "the user's class": raised(StateError("an entry is refused")),
        "handled": raised(OSError("the disk is full"), cause=errors.StateError("an entry is refused")),
        "mentioned": raised(ValueError("seen before:\n  twice\nraylaunch.StateError: an entry is refused")),
        "lost peer": raised(errors.StateError(f"model doesn't accept its saved state: {LOST_PEER!r}"), cause=LOST_PEER),
    }
    fatal = set()
    for name, error in {**permanent, **curable}.items():
        (tmp_path / name).mkdir()
        if is_fatal(report(error, tmp_path / name)):
            fatal.add(name)
    assert fatal == set(permanent)
    assert report(curable["NaN"], tmp_path)._cause is Cause.DIVERGENCE


@pytest.mark.nightly
def test_a_script_is_restarted_if_it_has_handled_the_recorded_error(tmp_path):
    from_torchs_error_file(raised(errors.StateError("there are no earlier weights")), tmp_path)
    ending = explain(EXITED, tmp_path, is_script=True)
    assert not is_fatal(ending)


@pytest.mark.parametrize("report", [from_a_function, from_the_exit_record])
def test_a_subclass_is_as_permanent_as_its_base(report, tmp_path):
    assert is_fatal(report(raised(type("Refused", (errors.StateError,), {})()), tmp_path))
    assert not is_fatal(report(raised(type("Outage", (errors.CheckpointError,), {})()), tmp_path))


@pytest.mark.parametrize("report", [from_a_function, from_the_exit_record])
def test_the_run_ends_without_a_restart(report, tmp_path):
    ending = report(raised(errors.StateError("an entry is refused")), tmp_path)
    scenario = Scenario(2, max_restarts=-1).run("a", "b").warm()
    scenario.fail(1, ending)
    scenario.wait(5)
    assert (scenario.finish.outcome, scenario.finish.generation, scenario.finish.restart_count) == (
        Outcome.FAILED,
        1,
        0,
    )
    assert scenario.finish.root_cause.ending == ending
    assert "no_restart_on" not in scenario.finish.reason


def test_the_run_ends_although_a_peers_error_arrives_first(tmp_path):
    ending = from_the_exit_record(raised(errors.StateError("an entry is refused")), tmp_path)
    scenario = Scenario(2, max_restarts=-1).run("a", "b").warm()
    script = scenario.rank(1)
    scenario.probes_at_once = False
    scenario.fail(0, CLOSED)
    scenario.send(e.WorkerLost, script, ending, killed=False, certain=False, after=0.05)  # The script is still exiting.
    scenario.wait(5)
    assert (scenario.finish.outcome, scenario.finish.generation) == (Outcome.FAILED, 1)
    assert scenario.finish.root_cause.ending == ending


def test_the_log_leaves_a_functions_message_to_the_error_of_the_run():
    scenario = Scenario(2).run("a", "b").warm()
    scenario.fail(1, ending_of(raised(errors.StateError("an entry is refused"))))
    scenario.wait(5)
    assert "an entry is refused" in scenario.finish.reason
    assert "rank 1 raised" in scenario.logged()
    assert scenario.finish.reason not in scenario.logged()
