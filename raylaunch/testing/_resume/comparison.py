"""Finds the differences between the recordings of two runs of `check_resume`. verdicts.py judges them."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raylaunch.state._entries import tree
from raylaunch.state._entries.restore import is_same
from raylaunch.testing._resume.recording import Recording

#: The recording of each rank.
Run = Sequence[Recording]


class Difference(NamedTuple):
    """A saved value that differs between two runs."""

    key: str
    rank: int
    step: int
    expected: Any
    actual: Any


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """Compares runs with one reference run."""

    reference: Run
    ignored: Collection[str]
    rtol: float
    atol: float

    def of_entries(self, run: Run) -> Iterator[Difference]:
        """Yield the differences of the entries and of the position, the earliest first."""
        # The recording of a run with a failure begins at the resumed step, so compare only the common boundaries.
        for boundary in sorted(self.reference[0].entries.keys() & run[0].entries.keys()):
            for rank, recordings in enumerate(zip(self.reference, run, strict=False)):
                expected, actual = (recording.entries.get(boundary, {}) for recording in recordings)
                for key in {**expected, **actual}:
                    if self._differs(key, expected.get(key), actual.get(key)):
                        yield Difference(key, rank, boundary.step, expected.get(key), actual.get(key))

    def of_results(self, run: Run) -> dict[str, str]:
        """Return the keys of the values outside the entries that differ, each with the name of its source."""
        names_by_key: dict[str, str] = {}
        for expected, actual in zip(self.reference, run, strict=True):
            for name, summaries in expected.results.items():
                # A file that the restart hasn't written again is from the steps before the failure.
                if name in actual.results or not name.startswith("export."):
                    others = actual.results.get(name, {})
                    names_by_key |= {
                        key: name for key in summaries if self._differs(key, summaries[key], others.get(key))
                    }
        return names_by_key

    def of_constants(self, stopped: Run, resized: Run) -> Iterator[Difference]:
        """Yield the entries that the loop leaves alone, and that the program computes from the world size."""
        end = max(stopped[0].entries)
        reference_values = self.reference[0].given.get(end.state_index, {})
        stopped_values = stopped[0].given.get(end.state_index, {})
        resized_values = resized[0].given.get(end.state_index, {})
        for key, saved in stopped[0].entries[end].items():
            # A drawn seed already differs between two starts of one size.
            is_constant = key in reference_values and all(
                self._is_close(values.get(key), saved) for values in (reference_values, stopped_values)
            )
            if is_constant and self._differs(key, saved, resized_values.get(key, saved)):
                yield Difference(key, 0, end.step, expected=resized_values[key], actual=saved)

    def _differs(self, key: str, first: Any, second: Any) -> bool:
        return not self._is_close(first, second) and not tree.belongs_to(key, self.ignored)

    def _is_close(self, first: Any, second: Any) -> bool:
        if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
            return len(first) == len(second) and all(map(self._is_close, first, second))

        are_floats = isinstance(first, float) and isinstance(second, float)
        if are_floats and math.isclose(first, second, rel_tol=self.rtol, abs_tol=self.atol):
            return True
        return is_same(first, second)
