"""Counts and describes amounts of Ray's resources."""

from __future__ import annotations

from collections.abc import Mapping


def describe_resources(resources: Mapping[str, float]) -> str:
    """Return resources as text, such as `{CPU: 1, GPU: 0.5}`."""
    entries = [f"{name}: {amount:g}" for name, amount in sorted(resources.items()) if amount]
    return "{" + ", ".join(entries) + "}"


def count_fitting(request: Mapping[str, float], capacity: Mapping[str, float]) -> int:
    """Return how many copies of a resource request fit into the capacity of a node."""
    counts = []
    for name, amount in request.items():
        if amount:
            # Ray counts resources in whole ten-thousandths. Doing the same avoids floating-point errors.
            available_units = round(capacity.get(name, 0.0) * 1e4)
            requested_units = round(amount * 1e4)
            counts.append(available_units // requested_units)
    return min(counts)
