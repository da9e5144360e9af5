"""Finds a rank's incomplete collectives in torch's flight recorder. The inspector calls this module.

A rank with an incomplete collective is waiting for its peers. The stack alone doesn't show this, because NCCL's
collectives are asynchronous: the rank blocks later, on whichever line next waits for the GPU.

The flight recorder offers two kinds of data. Its *counters* are the numbers of the last enqueued and the last completed
collective of each process group, and are cheap to read. Its *entries* describe each recent collective, and are
expensive to read. This module reads the entries only while the counters stand still, so training isn't slowed down.
"""

from __future__ import annotations

import contextlib
import json
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from raylaunch._internal.core.rank.step_loop import AGREEMENT_GROUP
from raylaunch._internal.plugins.hangs.events import Collective
from raylaunch._internal.private_apis import torch_private

#: How long the counters must stand still before a collective counts as incomplete. NCCL's watchdog polls every 0.1 s.
SETTLE_SECONDS = 0.15


@dataclass(frozen=True)
class FlightRecord:
    """The state of the flight recorder. The fields mean the same as in `Inspection`."""

    counters: str = ""
    collectives: tuple[Collective, ...] = ()


class FlightRecorder:
    """Reads torch's flight recorder, and caches the result until the counters change."""

    def __init__(self) -> None:
        self._counters = ""
        #: The record that belongs to `_counters`, or None if the entries haven't been read yet.
        self._record: FlightRecord | None = None

    def read(self) -> FlightRecord:
        """Return the recorder's state. The record is empty if the recorder is off or its private API has changed."""
        try:
            return self._read()
        except Exception:
            return FlightRecord()

    def _read(self) -> FlightRecord:
        dumps = torch_private.dump_flight_recorders(entries=False)
        counters = _encode_counters(dumps)
        if counters != self._counters:
            self._counters = counters
            self._record = None
            group_statuses = (status for dump in dumps for status in dump["pg_status"].values())
            if not any(_has_pending_work(status) for status in group_statuses):
                return FlightRecord(counters)

            time.sleep(SETTLE_SECONDS)
            later_counters = _encode_counters(torch_private.dump_flight_recorders(entries=False))
            if later_counters != counters:
                return FlightRecord(counters)

        if self._record is None:
            self._record = _parse_dumps(torch_private.dump_flight_recorders(entries=True))
        return self._record


def is_enqueuing_collective() -> bool:
    """Return whether a thread is inside a call to NCCL, which blocks while it connects, or with CUDA_LAUNCH_BLOCKING.

    torch 2.14 records the entry before the call, but updates the counters only afterwards. This function is expensive.
    """
    with contextlib.suppress(Exception):  # The recorder's private API may have changed.
        for dump in torch_private.dump_flight_recorders(entries=True):
            for entry in dump.get("entries", ())[-1:]:
                last_enqueued = int(dump["pg_status"][str(entry["pg_id"])]["last_enqueued_collective"])
                if not entry["retired"] and entry["collective_seq_id"] != last_enqueued:
                    return True
    return False


def export_traces() -> dict[str, dict[str, Any]]:
    """Return the program's recent collectives by backend. `torchfrtrace` reads a pickle of each value.

    torch 2.13 can write such a pickle itself, but `torchfrtrace` fails on that file, because gloo doesn't record the
    members of its groups. The entries have no stacks, because torch would import its compiler to format them.
    """
    groups = {
        name: config for name, config in torch_private.group_configs().items() if config["desc"] != AGREEMENT_GROUP
    }
    traces: dict[str, dict[str, Any]] = {}
    for dump in torch_private.dump_flight_recorders(entries=True):
        for entry in dump.get("entries", ()):
            if entry["process_group"][0] in groups:
                backend, _, _ = entry["profiling_name"].partition(":")
                trace = traces.setdefault(backend, {**dump, "pg_config": groups, "entries": []})
                trace["entries"].append(entry)
    return traces


def longest_timeout() -> float | None:
    """Return the longest timeout of the program's own process groups in seconds, or None if it has no group."""
    timeouts = [seconds for name, seconds in torch_private.group_timeouts() if name != AGREEMENT_GROUP]
    return max(timeouts, default=None)


def _parse_dumps(dumps: list[dict[str, Any]]) -> FlightRecord:
    """Return a record with the first incomplete collective of each process group."""
    first_by_group: dict[str, Collective] = {}
    for dump in dumps:
        for collective in _incomplete_collectives(dump):
            first_by_group.setdefault(collective.group, collective)
    # The user is shown only the first collective in this list. So put the program's collectives before the collective
    # that raylaunch itself calls in `Context.between_steps`.
    collectives = sorted(first_by_group.values(), key=lambda collective: collective.operation == AGREEMENT_GROUP)
    return FlightRecord(_encode_counters(dumps), tuple(collectives))


def _incomplete_collectives(dump: dict[str, Any]) -> Iterator[Collective]:
    for entry in dump.get("entries", ()):
        if entry["retired"]:
            continue
        # torch 2.16 never retires a failed collective, even if the program continues, so check the counters too.
        group_status = dump["pg_status"][str(entry["pg_id"])]
        if not _has_pending_work(group_status):
            continue

        group_name = entry["process_group"][0]
        group_description = entry["process_group"][1]
        # Process groups that were split from the same parent may share a name. Their ranks tell them apart.
        ranks = dump["pg_config"].get(group_name, {}).get("ranks", "")
        ranks_checksum = zlib.crc32(ranks.encode())

        backend, _, operation = entry["profiling_name"].partition(":")
        # `batch_isend_irecv` is recorded as a coalesced operation.
        is_point_to_point = entry["is_p2p"] or "coalesced" in operation
        yield Collective(
            group=f"{backend} {group_name} {ranks_checksum:x}",
            sequence=None if is_point_to_point else entry["collective_seq_id"],
            operation=AGREEMENT_GROUP if group_description == AGREEMENT_GROUP else operation,
        )


def _has_pending_work(group_status: dict[str, str]) -> bool:
    return group_status["last_enqueued_collective"] != group_status["last_completed_collective"]


def _encode_counters(dumps: list[dict[str, Any]]) -> str:
    return json.dumps([dump["pg_status"] for dump in dumps]) if dumps else ""
