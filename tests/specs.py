"""A run's spec from keywords, for tests of the parts that get one."""

from __future__ import annotations

from typing import Any

from raylaunch.options import Options, RunSpec, random_id


def make_spec(*, run_id: str | None = None, max_restarts: int = 3, **options: Any) -> RunSpec:
    """Return the spec of `raylaunch.run` with these arguments."""
    return Options(**options).spec(run_id or random_id(), max_restarts)
