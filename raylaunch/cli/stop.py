"""`raylaunch stop`: stops a run from any node, as Ctrl-C in its driver does."""

from __future__ import annotations

import time
from collections.abc import Callable

from raylaunch.cli.runs import COORDINATOR_TIMEOUT, ask_coordinator, connected, find
from raylaunch.coordinator.run_status import ENDED, RunStatus
from raylaunch.errors import ConfigError

#: Poll interval while waiting for the run to end. Ray's key-value store has no notifications.
POLL_INTERVAL = 0.2


def stop(run: str, *, at_once: bool, log: Callable[[str], None]) -> RunStatus:
    """Stop a run, and wait for its end. Return its last status. Raises `ConfigError`.

    Stopping has no timeout, because the ranks may save a checkpoint. Only the driver's acknowledgement has one.
    """
    with connected():
        status = find(run)
        ask_coordinator(status, "request_stop", run_id=status.run, at_once=at_once)
        log(f"run {status.run} is being stopped{'' if at_once else '; its ranks may save a checkpoint'}")
        deadline = time.monotonic() + COORDINATOR_TIMEOUT
        while (now := find(status.run, ended=True)).state not in ENDED:
            if now.written == status.written and time.monotonic() > deadline:
                driver = f"process {now.driver_pid} on {now.driver_host}"
                raise ConfigError(f"run {now.run}: its driver doesn't answer: end {driver} to end the run")
            time.sleep(POLL_INTERVAL)
        return now
