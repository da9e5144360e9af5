"""Matches the essential parts of a message, so that tests don't depend on its wording."""

import re


def message_pattern(text: str) -> str:
    """Convert `text` to a regular expression. " ... " matches any text within a line."""
    return ".*".join(map(re.escape, text.split(" ... ")))
