"""Helpers that format the messages for users. Every process may import this module, including the coordinator."""

from __future__ import annotations


def plural(count: int, singular_noun: str, plural_noun: str | None = None) -> str:
    """Return a count with the matching form of a noun, such as "1 node" or "3 nodes".

    The plural form defaults to the singular form followed by "s".
    """
    if count == 1:
        return f"1 {singular_noun}"
    if plural_noun is None:
        plural_noun = f"{singular_noun}s"
    return f"{count} {plural_noun}"
