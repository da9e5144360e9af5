"""Decides whether a generation hangs, and which rank is the cause.

The node agents report idle ranks periodically (`node/hang_watch.py`). An idle rank may be waiting for an active one, so
a generation hangs only if all ranks that haven't returned are idle. At least one of them must be known to train:
servers are idle between requests.

On GPUs, a rank that waits for its peers usually spins. From outside it looks like a rank that computes in a long C
call, which its idle peers may legitimately wait for. So busy ranks count as waiting only if some idle ranks are outside
a collective, which makes those the cause, and the busy ranks outnumber them.

A second hang at the same step is reported but not restarted: either a restart doesn't help, or the ranks are waiting
for something slow.
"""

from __future__ import annotations

from collections import defaultdict

from raylaunch.coordinator import failures
from raylaunch.coordinator.cluster_state import Worker, WorkerState
from raylaunch.coordinator.commands import KeepStacks, Level
from raylaunch.coordinator.phase import Phase
from raylaunch.coordinator.root_cause import ranges
from raylaunch.coordinator.state import State
from raylaunch.errors import Ending, EndKind

#: With `timeouts.hang="auto"`, the timeout while any rank is busy. The first checkpoint may take minutes.
BUSY_SECONDS = 300.0


def end_if_hung(state: State) -> None:
    """End the live generation if it hangs."""
    if state.phase is not Phase.RUNNING or state.generation.exiting:
        return
    idle = state.generation.idle
    running = [worker for worker in state.members() if worker.state is WorkerState.RUNNING]
    if not running or any(worker.id not in idle for worker in running):
        return
    reports = [idle[worker.id] for worker in running]
    if not any(report.trains for report in reports):
        return
    busy = sum(report.busy for report in reports)
    if busy and not 0 < sum(not report.waits and not report.busy for report in reports) < busy:
        return
    if busy and state.spec.timeouts.hang == "auto" and min(report.seconds for report in reports) < BUSY_SECONDS:
        return  # the agents report again
    places: dict[tuple[str, bool], list[Worker]] = defaultdict(list)
    for worker, report in zip(running, reports, strict=True):
        places[report.place, report.waits or report.busy].append(worker)
    # The cause is a rank that isn't waiting for its peers. If all are waiting, blame the smallest set of ranks.
    cause = min(places, key=lambda place: (place[1], len(places[place])))
    culprit = places[cause][0]
    found = sorted(places, key=lambda place: place != cause)
    where = [f"{_ranks(places[place])} {'in' if not place[1] else 'waiting in'} {place[0]}" for place in found]
    message = f"nothing has moved for {idle[culprit.id].seconds:.0f} s: {'; '.join(where)}"
    step = max((report.step, report.since) for report in reports)
    if step in state.run.hangs.positions:
        if state.generation.first_warning("hang"):
            state.log(f"{message}. Not restarting: the last restart at this step didn't help", Level.WARNING)
        return
    state.run.hangs.add(step, state.generation.number)
    stacks = "\n\n".join([f"{_ranks(places[place])}:\n{idle[places[place][0].id].stack}" for place in found])
    state.output.add(KeepStacks(state.generation.number, stacks))
    failures.fail(state, culprit, Ending(EndKind.HUNG, message=message, traceback=stacks))


def _ranks(workers: list[Worker]) -> str:
    return ranges([worker.rank for worker in workers if worker.rank is not None])
