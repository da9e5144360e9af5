"""The text in RAYLAUNCH_WORLD_SIZES, from which a rank learns the world sizes that its run can have.

The text is a list, such as `8,16,32`. The maximum of an elastic run may be arbitrarily large, so a long range is
written as `start:stop:step`.
"""

from __future__ import annotations

from collections.abc import Sequence

#: A range with more sizes than this isn't expanded into a list.
MAX_EXPANDED_SIZES = 1024


def encode_world_sizes(sizes: Sequence[int]) -> str:
    """Return the text for a sorted sequence of world sizes."""
    if isinstance(sizes, range) and len(sizes) > MAX_EXPANDED_SIZES:
        return f"{sizes.start}:{sizes.stop}:{sizes.step}"
    return ",".join(map(str, sizes))


def decode_world_sizes(text: str) -> Sequence[int]:
    """Return the world sizes that a text describes. An empty text describes none. Raises ValueError."""
    if ":" in text:
        start, stop, step = map(int, text.split(":"))
        return range(start, stop, step)
    return tuple(int(size) for size in text.split(",") if size)
