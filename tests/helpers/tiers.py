"""Divides the variants of a test between the two tiers, which CONTRIBUTING.md describes."""

import pytest


def mostly_nightly(variants, *, first_tier=2):
    """Return the parameters of a test, of which only the first few run in CI."""
    parameters = [variant if hasattr(variant, "marks") else pytest.param(variant) for variant in variants]
    later = [one._replace(marks=[*one.marks, pytest.mark.nightly]) for one in parameters[first_tier:]]
    return [*parameters[:first_tier], *later]


def selected_cases(request):
    """Return each selected value of the parameter `case` in the module, for a fixture that runs all of them at once."""
    return [item.callspec.params["case"] for item in request.session.items if item.path == request.path]
