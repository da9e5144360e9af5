"""Corrects how a Hugging Face `IterableDataset` resumes. The behavior was checked with datasets 4.0, 5.2 and 5.3.

Until an iteration's first read, such a stream reports an outdated position, which a loader saves for each worker that
hasn't had its turn yet. Before 5.3, the stream returns to its loaded position in every iteration without `set_epoch`.
Since 5.3, loading a position of an earlier epoch undoes the program's `set_epoch`. All this happens in the loader's
workers, where only the stream's own methods run, so the stream receives a subclass.
"""

from __future__ import annotations

import functools
from typing import Any

from datasets import IterableDataset


class _ResumableStream(IterableDataset):  # type: ignore[misc]
    _original_class: type
    _has_begun_since_load = False

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        # An epoch other than 0 is the program's choice, which datasets 5.3 would replace with the saved epoch.
        if state_dict and self.epoch in (0, state_dict["epoch"]):
            super().load_state_dict(state_dict)
        self._starting_state_dict = state_dict  # The first read ignores an empty position, or one of another epoch.
        self._state_dict = state_dict  # `state_dict` returns a copy of this attribute, and the first read replaces it.
        self._has_begun_since_load = False

    def __iter__(self) -> Any:
        self._begin_iteration()
        return super().__iter__()

    def iter(self, *arguments: Any, **keywords: Any) -> Any:
        self._begin_iteration()
        return super().iter(*arguments, **keywords)

    def _begin_iteration(self) -> None:
        if self._has_begun_since_load:
            _ResumableStream.load_state_dict(self, {})  # An empty state means the beginning.
        self._has_begun_since_load = True

    def __reduce__(self) -> tuple[Any, ...]:
        return _new_stream, (self._original_class,), self.__getstate__()


def make_resumable(stream: Any) -> None:
    """Let a loaded position apply only to the stream's next iteration. Leave a stream of an unknown layout alone."""
    has_known_layout = hasattr(stream, "_starting_state_dict") and "epoch" in (getattr(stream, "_state_dict", {}) or {})
    if has_known_layout and not isinstance(stream, _ResumableStream):
        original: type = type(stream)
        stream.__class__ = _resumable_class(original)


@functools.cache
def _resumable_class(original: type) -> type:
    # The methods of the program's own subclass come first, because its state may have another form.
    bases = (_ResumableStream,) if original is IterableDataset else (original, _ResumableStream)
    return type(original.__name__, bases, {"_original_class": original})


def _new_stream(original: type) -> object:
    """Create an empty stream in a spawned worker, which can't import a class that was made at run time."""
    return object.__new__(_resumable_class(original))
