"""Checks the facts in a message, and not its wording."""

import re


def facts(text: str) -> str:
    """Convert `text` to a regular expression. " ... " matches any text within a line."""
    return ".*".join(map(re.escape, text.split(" ... ")))
