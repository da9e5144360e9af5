"""Corrects how a Hugging Face `IterableDataset` resumes. The behavior was checked with datasets 5.2.

Without `set_epoch`, such a stream returns to its loaded position in every iteration. Until an iteration's first read,
it also reports an outdated position, which a loader saves for each worker that hasn't had its turn yet. Both happen in
the loader's workers, where only the stream's own methods run, so the stream receives a subclass.
"""

from __future__ import annotations

import functools
from typing import Any

from datasets import IterableDataset


class _ResumableStream(IterableDataset):  # type: ignore[misc]
    _original_class: type
    _has_begun_since_load = False

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        super().load_state_dict(state_dict)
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
    """Let a loaded position apply only to the stream's next iteration."""
    if not isinstance(stream, _ResumableStream):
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
