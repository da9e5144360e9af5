"""Encodes and decodes RAYLAUNCH_WORLD_SIZES, the variable through which an agent tells ranks the possible world sizes.

The value is normally a list, such as `8,16,32`. The maximum size of an elastic run may be arbitrarily large, so a long
range is written as `start:stop:step` instead.
"""

from __future__ import annotations

from collections.abc import Sequence

#: A range with more sizes than this isn't expanded into a list.
MAX_EXPANDED_SIZES = 1024


def encode_world_sizes(sizes: Sequence[int]) -> str:
    """Encode a sorted sequence of world sizes as the value of the variable."""
    if isinstance(sizes, range) and len(sizes) > MAX_EXPANDED_SIZES:
        return f"{sizes.start}:{sizes.stop}:{sizes.step}"
    return ",".join(map(str, sizes))


def decode_world_sizes(text: str) -> Sequence[int]:
    """Decode the value of the variable, which may be empty. Raises `ValueError` if the value is malformed."""
    if ":" in text:
        start, stop, step = map(int, text.split(":"))
        return range(start, stop, step)
    return tuple(int(size) for size in text.split(",") if size)
