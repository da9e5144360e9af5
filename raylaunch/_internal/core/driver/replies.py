"""Waits for the reply of the coordinator or of an agent, without counting the driver's own delays against them."""

from __future__ import annotations

import asyncio
from typing import Any

#: A timeout is divided into this many waits.
WAITS_PER_TIMEOUT = 10


async def reply_within(reference: Any, seconds: float) -> Any:
    """Return the value of a call's `ObjectRef`, or raise `asyncio.TimeoutError` after at least `seconds`.

    A single timer would expire while the driver is busy or suspended, and hide a reply that has long arrived. Here, a
    delay of any length uses up only one of the waits.
    """
    reply = asyncio.wrap_future(reference.future())
    try:
        for _ in range(WAITS_PER_TIMEOUT):
            await asyncio.wait([reply], timeout=seconds / WAITS_PER_TIMEOUT)
            if reply.done():
                return reply.result()
        raise asyncio.TimeoutError
    finally:
        reply.cancel()
