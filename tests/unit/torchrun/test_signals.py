"""How a launcher handles signals."""

from __future__ import annotations

import os
import signal
import time

import pytest

from raylaunch._internal.core.driver import signals
from raylaunch._internal.torchrun.execution import SignalExit, raise_on_signals


@pytest.mark.usefixtures("without_nohup")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_a_signal_is_raised_and_restored(number, code):
    before = signal.getsignal(number)
    with pytest.raises(SignalExit) as stopped, raise_on_signals([number]):
        os.kill(os.getpid(), number)
    assert stopped.value.code == code
    assert signal.getsignal(number) is before


def test_two_signals_at_once_are_one_request(monkeypatch):
    """`timeout` sends two: to its child, and to the child's process group."""
    with raise_on_signals([signal.SIGTERM]):
        with pytest.raises(SignalExit):
            os.kill(os.getpid(), signal.SIGTERM)
        os.kill(os.getpid(), signal.SIGTERM)
        monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + signals.DEBOUNCE_SECONDS)
        with pytest.raises(SignalExit):
            os.kill(os.getpid(), signal.SIGTERM)


def test_a_launcher_under_nohup_survives_its_terminal():
    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with raise_on_signals([signal.SIGTERM, signal.SIGHUP]):
            os.kill(os.getpid(), signal.SIGHUP)
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, before)
