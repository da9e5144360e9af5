"""Reads the parts of a journal that every later release understands: its header and its facts (see `facts.py`)."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

from raylaunch._internal.core.protocol.facts import Fact

T = TypeVar("T")

FORMAT = 2


@dataclass(frozen=True)
class Header:
    """The first line of a journal: when and where the run began."""

    run: str
    #: The start time in seconds since the epoch.
    time: float
    #: The start time on the driver's monotonic clock, which events and facts use too.
    clock: float
    host: str
    user: str
    #: The script that the ranks run, or else the driver's script. The fact `Identified` has the arguments.
    program: str
    #: The fingerprints of the run's secret variables. See `system/masking.py`.
    secrets: Sequence[str] = ()
    #: The headers of the formats 0 and 1 have no format number and no version.
    format: int | None = None
    version: str = ""


def decode(cls: type[T], data: object) -> T:
    """Decode parsed JSON. Unknown keys are ignored, and missing fields take their defaults.

    Raises:
        ValueError: A required field is missing, or a value doesn't match the annotation of its field.
    """
    import msgspec  # A launch only encodes, and shouldn't wait for this import.

    return msgspec.convert(data, cls)


def read_header(path: str) -> Header | None:
    """Return a journal's header, or None if the header hasn't been written yet.

    Raises:
        OSError: The file can't be read.
        ValueError: The first line isn't a valid header, or the journal has a later format.
    """
    with open(path, "rb") as file:
        line = file.readline()
    if not line.endswith(b"\n"):
        return None
    try:
        fields = json.loads(line)["header"]
        if (fields.get("format") or 0) <= FORMAT:
            return decode(Header, fields)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{path}: not a journal of raylaunch: {error}") from error
    raise ValueError(
        f"{path} has format {fields['format']}, and this release reads the formats up to {FORMAT}. Upgrade to raylaunch"
        f" {fields.get('version')}, which has written the journal"
    )


def read_lines(path: str) -> Iterator[dict[str, Any]]:
    """Parse the lines of a journal. A killed driver may have left an incomplete last line, which is skipped."""
    with open(path, "rb") as file:
        yield from (json.loads(line) for line in file if line.endswith(b"\n"))


def read_facts(path: str) -> Iterator[Fact]:
    """Iterate over a journal's facts, except for the kinds of facts that a later release has added."""
    kinds = {kind.__name__: kind for kind in Fact.__subclasses__()}
    return (decode(kinds[line["fact"]], line) for line in read_lines(path) if line.get("fact") in kinds)
