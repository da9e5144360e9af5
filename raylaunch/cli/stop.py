"""`raylaunch stop`: stops a run from any node, as Ctrl-C in its driver does."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from raylaunch.cli.runs import COORDINATOR_TIMEOUT, FoundRun, Runs, choose, listed
from raylaunch.core.coordinator.journal import user_name
from raylaunch.errors import ConfigError
from raylaunch.plugins.status.coordinator import ENDED, RunStatus

#: Poll interval while waiting for the run to end. Ray's key-value store has no notifications.
POLL_INTERVAL = 0.2


def stop(run: str | None, *, at_once: bool, log: Callable[[str], None]) -> RunStatus:
    """Stop a run, and wait for its end. None: the only run. Return its last status. Raises `ConfigError`.

    Stopping has no timeout, because the ranks may save a checkpoint. Only the driver's acknowledgement has one.
    """
    with Runs() as runs:
        found = only_run(runs.known(), runs.unanswered) if run is None else runs.find(run)
        status = found.status
        runs.ask_coordinator(found, "request_stop", run_id=status.run, at_once=at_once)
        log(f"run {status.run} is being stopped{'' if at_once else '; its ranks may save a checkpoint'}")
        deadline = time.monotonic() + COORDINATOR_TIMEOUT
        while (now := runs.refresh(found)).state not in ENDED:
            if now.written == status.written and time.monotonic() > deadline:
                pid = now.driver_pid  # SIGTERM has no effect on a suspended process
                raise ConfigError(
                    f"run {now.run}: its driver, process {pid} on {now.driver_host}, doesn't answer. If it is"
                    f" suspended, continue it with `fg` or `kill -CONT {pid}`. `kill -KILL {pid}` ends the run without"
                    " a checkpoint"
                )
            time.sleep(POLL_INTERVAL)
        return now


def only_run(known: Sequence[FoundRun], unanswered: Sequence[str]) -> FoundRun:
    """Return the run to stop without an id. Raises `ConfigError` if the user may mean another one."""
    found = choose(known, None)
    others = [one for one in known if one.status.state not in ENDED and one is not found]
    if unanswered:
        doubt = f"there may be more runs ({'; '.join(unanswered)})"
    elif others:
        doubt = f"there are launchers between two runs too ({listed(others)})"
    elif found.status.driver_user != user_name():
        doubt = f"the only run belongs to the user {found.status.driver_user!r}"
    else:
        return found
    raise ConfigError(f"{doubt}, so give the id: `raylaunch stop {found.status.run}`")
