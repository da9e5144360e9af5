"""Checks the facts in a message, and not its wording."""

import re


def facts(text: str) -> str:
    """Return a regular expression for `text`, in which " ... " stands for any words on the same line."""
    return ".*".join(map(re.escape, text.split(" ... ")))
