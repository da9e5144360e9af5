"""Matches the names that a user has given in `exclude_nodes` with the nodes of a cluster."""

from __future__ import annotations

from collections.abc import Sequence


def matching_exclusion(names: Sequence[str], node: str, address: str, hostname: str) -> str | None:
    """Return the entry of `exclude_nodes` that matches a node, or None if no entry matches.

    An entry can be the node's address, its hostname with or without the domain, or at least the first 8 characters of
    its id. As in messages, the hostname and a slash may precede the id.
    """
    hostname = hostname.lower()
    short_hostname = hostname.partition(".")[0]
    for name in names:
        lower_name = name.lower()
        short_name = lower_name.partition(".")[0]
        matches_hostname = "/" not in name and (hostname in (lower_name, short_name) or lower_name == short_hostname)
        id_prefix = lower_name.rpartition("/")[2]
        matches_id = len(id_prefix) >= 8 and node.startswith(id_prefix)
        if name == address or matches_hostname or matches_id:
            return name
    return None
