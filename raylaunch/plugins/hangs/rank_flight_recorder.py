"""Reads from torch's flight recorder which collectives this rank waits for.

A rank with an incomplete collective waits for its peers, whether it sleeps in gloo or spins for its GPU.
"""

from __future__ import annotations

import json
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from raylaunch import torch_private
from raylaunch.core.rank.step_loop import AGREEMENT_GROUP
from raylaunch.plugins.hangs.events import Collective

#: A collective counts as incomplete if it stays so for this many seconds. NCCL's watchdog polls every 0.1 s.
SETTLE_SECONDS = 0.15


@dataclass(frozen=True)
class Record:
    """See `Inspection` for the fields."""

    counters: str = ""
    collectives: tuple[Collective, ...] = ()


class FlightRecorder:
    """Reads the recorder's entries only while its counters stand still, so that a rank that trains pays nothing."""

    def __init__(self) -> None:
        self._counters = ""
        #: The record for these counters, once the entries have been read.
        self._record: Record | None = None

    def read(self) -> Record:
        """Return the recorder's state. It is empty if the recorder is off, or torch's private API has changed."""
        try:
            return self._read()
        except Exception:
            return Record()

    def _read(self) -> Record:
        dumps = torch_private.dump_flight_recorders(entries=False)
        if (counters := _counters(dumps)) != self._counters:
            self._counters, self._record = counters, None
            if not any(_is_behind(status) for dump in dumps for status in dump["pg_status"].values()):
                return Record(counters)
            time.sleep(SETTLE_SECONDS)
            if _counters(torch_private.dump_flight_recorders(entries=False)) != counters:
                return Record(counters)
        if self._record is None:
            self._record = _record_of(torch_private.dump_flight_recorders(entries=True))
        return self._record


def longest_timeout() -> float | None:
    """Return the longest timeout of the program's process groups, in seconds, or None if there is none."""
    return max((seconds for name, seconds in torch_private.group_timeouts() if name != AGREEMENT_GROUP), default=None)


def _record_of(dumps: list[dict[str, Any]]) -> Record:
    """Return the record of dumps with entries. The program's own collectives precede that of `between_steps`."""
    first: dict[str, Collective] = {}
    for dump in dumps:
        for collective in _incomplete(dump):
            first.setdefault(collective.group, collective)
    collectives = sorted(first.values(), key=lambda one: one.operation == AGREEMENT_GROUP)
    return Record(_counters(dumps), tuple(collectives))


def _incomplete(dump: dict[str, Any]) -> Iterator[Collective]:
    for entry in dump.get("entries", ()):
        # torch 2.16 never retires a collective that has failed, even if the program goes on.
        if entry["retired"] or not _is_behind(dump["pg_status"][str(entry["pg_id"])]):
            continue
        name, (backend, _, operation) = entry["process_group"][0], entry["profiling_name"].partition(":")
        # Groups that were split from one parent may share a name.
        ranks = zlib.crc32(dump["pg_config"].get(name, {}).get("ranks", "").encode())
        paired = entry["is_p2p"] or "coalesced" in operation  # as in `batch_isend_irecv`
        yield Collective(
            f"{backend} {name} {ranks:x}",
            None if paired else entry["collective_seq_id"],
            AGREEMENT_GROUP if _is_agreement(entry) else operation,
        )


def _is_agreement(entry: dict[str, Any]) -> bool:
    return bool(entry["process_group"][1] == AGREEMENT_GROUP)


def _is_behind(status: dict[str, str]) -> bool:
    return status["last_enqueued_collective"] != status["last_completed_collective"]


def _counters(dumps: list[dict[str, Any]]) -> str:
    return json.dumps([dump["pg_status"] for dump in dumps]) if dumps else ""
