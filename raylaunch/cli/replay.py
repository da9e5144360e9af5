"""`raylaunch replay`: prints the events of a journal, and checks that their decisions can be reproduced."""

from __future__ import annotations

import dataclasses
import time

from raylaunch.core.coordinator import journal
from raylaunch.core.protocol.commands import Promote
from raylaunch.core.protocol.events import Event
from raylaunch.errors import Ending, printable, short_id

#: Fields of events that are shown.
_SHOWN = ("worker", "generation", "group", "node", "waiting", "silent", "step")


def replay(path: str) -> int:
    """Print a journal, one line per event. Return the exit code. Raises OSError, ValueError."""
    header = journal.read_header(path)
    different: list[int] = []
    count = unrecorded = 0
    ranks: dict[int, int] = {}
    for step in journal.replay(path):
        assert header is not None, "a journal with events has a header"
        if not count:
            _print(f"{header.run}: {time.strftime('%Y-%m-%d', time.localtime(header.time))} on {header.host}")
        decision = step.decision
        change = decision.before.value
        if decision.after is not decision.before:
            change += f" -> {decision.after.value}"
        count += 1
        unrecorded += step.same is None
        mark = ""
        if step.same is False:
            different.append(step.seq)
            mark = "  (the recorded decision differs)"
        at = _time_of_day(step.event.at - header.clock + header.time)
        what = f"{_describe(step.event, ranks):42}  {change:24}  g{decision.generation}  {decision.reason}{mark}"
        _print(f"{step.seq:5}  {at}  {what}".rstrip())
        for command in decision.commands:
            if isinstance(command, Promote):
                ranks.update({worker: assigned.rank for worker, assigned in command.assignments()})
    if not count:
        raise ValueError(f"{path} contains no events")
    _print(_summary(count, unrecorded, different))
    return 1 if different else 0


def _print(text: str) -> None:
    print(printable(text))  # noqa: T201 - the command's output


def _time_of_day(at: float) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(at))}.{int(at * 1000) % 1000:03}"


def _describe(event: Event, ranks: dict[int, int]) -> str:
    """Return an event's line, such as `WorkerFailed rank=3 generation=1 raised`. `ranks`: those of the workers."""
    parts = [type(event).__name__]
    for field in dataclasses.fields(event):
        value = getattr(event, field.name)
        if isinstance(value, Ending):
            parts.append(value.kind.value)
        elif field.name == "worker" and value in ranks:
            parts.append(f"rank={ranks[value]}")
        elif field.name in _SHOWN:
            parts.append(f"{field.name}={short_id(value) if field.name == 'node' else value}")
    return " ".join(parts)


def _summary(count: int, unrecorded: int, different: list[int]) -> str:
    events = f"{count} event{'s'[: count != 1]}"
    if different:
        shown = ", ".join(map(str, different[:10])) + (", ..." if len(different) > 10 else "")
        return f"{events}; NOT the same decisions as recorded: {len(different)} differ, events {shown}"
    text = f"{events}; every recorded decision was reproduced"
    return text + (f" ({unrecorded} without a record: the driver ended before it was written)" if unrecorded else "")
