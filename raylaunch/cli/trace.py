"""A run as a trace in Chrome's JSON format, for https://ui.perfetto.dev: nodes are processes, and ranks are threads."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any, TextIO

from raylaunch.cli.history import History, Stage
from raylaunch.errors import short_id

#: The trace's process for the whole run.
RUN = 0


def write_trace(history: History, file: TextIO) -> None:
    """Write the trace, one event per line."""
    events = (json.dumps(event, separators=(",", ":")) for event in _events(history))
    file.write(f'{{"traceEvents":[{next(events)}')
    file.writelines(f",\n{event}" for event in events)
    file.write("]}\n")


def _events(history: History) -> Iterator[dict[str, Any]]:
    processes = {node.id: number for number, node in enumerate(history.nodes, RUN + 1)}
    yield _name(RUN, f"run {history.header.run}")
    for node in history.nodes:
        yield _name(processes[node.id], f"node {short_id(node.id)} {node.host}")

    def slice_of(name: str, process: int, thread: int, began: float, ended: float) -> dict[str, Any]:
        place = {"pid": process, "tid": thread}
        return {"ph": "X", "name": name, **place, "ts": _micro(history, began), "dur": round(1e6 * (ended - began))}

    for one in history.generations:
        if (assigned := one.assigned or one.ended) > one.began:
            waited = one.spent[Stage.WAITING] > one.spent[Stage.STARTING]
            name = Stage.WAITING if waited else Stage.STARTING
            yield slice_of(name.value, RUN, 0, one.began, assigned)
        if not one.assigned:
            continue
        formed = one.formed or one.ended
        places = [(RUN, 0), *((processes[node], rank) for node, ranks in one.ranks.items() for rank in ranks)]
        for process, thread in places:
            yield slice_of(Stage.FORMING.value, process, thread, one.assigned, formed)
            if one.formed:
                yield slice_of(f"generation {one.number}", process, thread, one.formed, one.ended)
    for failure in history.failures:
        cause = failure.cause
        place = {"pid": processes.get(cause.node, RUN), "tid": cause.rank or 0}
        yield {"ph": "i", "s": "p", "name": failure.text, **place, "ts": _micro(history, failure.at)}
    for at, step in history.curve:
        yield {"ph": "C", "name": "step", "pid": RUN, "ts": _micro(history, at), "args": {"step": step}}


def _name(process: int, name: str) -> dict[str, Any]:
    return {"ph": "M", "name": "process_name", "pid": process, "args": {"name": name}}


def _micro(history: History, at: float) -> int:
    """Return a time in microseconds since the beginning."""
    return round(1e6 * (at - history.began))
