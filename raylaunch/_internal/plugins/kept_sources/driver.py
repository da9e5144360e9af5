"""Collects the copies, gives each node those that it lacks, and names the edits. See the package's docstring."""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from types import ModuleType

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.messages import UserMessage
from raylaunch._internal.core.system.background import call_within
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.own_code import is_own_code
from raylaunch._internal.plugins.kept_sources.messages import (
    ReceiveSources,
    SourceKept,
    SourceReleased,
    SourcesEdited,
    TimesRequested,
)
from raylaunch._internal.plugins.kept_sources.store import read_file
from raylaunch._internal.text import list_first

#: The maximum number of files that a message names.
MAX_LISTED_FILES = 10
#: How long the driver waits for a comparison of its files with their copies, in seconds. A mount may hang.
COMPARISON_SECONDS = 1.0


def configure(config: WorkerConfig, options: Options) -> WorkerConfig:
    if options.apply_edits:
        return config
    # The driver's modules are read now, because the run may wait for its nodes before any rank imports them.
    sources = ReceiveSources(unedited_at=time.monotonic(), texts=_imported_sources() if config.calls_function else {})
    return replace(config, plugin_settings={**config.plugin_settings, "kept_sources": sources})


def _imported_sources() -> dict[str, bytes]:
    texts = {}
    for module in list(sys.modules.values()):
        # An ordinary attribute access would make a lazy module import its code.
        is_module = issubclass(type(module), ModuleType)
        path = object.__getattribute__(module, "__dict__").get("__file__") if is_module else None
        if not isinstance(path, str) or not path.endswith(".py"):
            continue
        if is_own_code(path) and (text := read_file(path)) is not None:
            texts[path] = text
    return texts


def hooks(driver: Driver) -> RunHooks:
    # The driver passes these settings to each agent that it starts, so they are kept up to date.
    settings = driver.config.plugin_settings
    if "kept_sources" not in settings:
        return RunHooks()
    texts: dict[str, bytes] = settings["kept_sources"].texts
    initial_paths = set(texts)
    paths_by_node: dict[str, set[str]] = defaultdict(initial_paths.copy)
    edited_paths: set[str] = set()
    released_paths: set[str] = set()

    def collect(message: SourceKept) -> None:
        texts.setdefault(message.path, message.text)
        paths_by_node[message.node].add(message.path)

    def release(message: SourceReleased) -> None:
        released_paths.add(message.path)

    def distribute(_workers: Sequence[int], nodes: list[str]) -> None:
        sources = settings["kept_sources"]
        now = time.monotonic()
        sources = replace(sources, first_generation_at=min(sources.first_generation_at, now))
        sources = replace(sources, released_paths=tuple(released_paths))
        if _differing_files({path: texts[path] for path in texts.keys() - released_paths}) == set():
            # A node that has booted during the run has new files too, but their differences are no edits.
            sources = replace(sources, unedited_at=now)
        settings["kept_sources"] = sources
        for node in set(nodes):
            new_texts = {path: texts[path] for path in texts.keys() - paths_by_node[node]}
            paths_by_node[node].update(new_texts)
            driver.workers.reply(node, replace(sources, texts=new_texts, sent_at=time.monotonic()))

    def send_times(message: TimesRequested) -> None:
        driver.workers.reply(message.node, replace(settings["kept_sources"], texts={}, sent_at=time.monotonic()))

    def show_edits(message: SourcesEdited) -> None:
        edited_paths.update(message.paths)
        text = _describe(message.paths)
        driver.show_message(UserMessage(text, topic=text))

    def explain_failure() -> str:
        # No rank imports the script of a function, so only the driver can notice an edit of that file.
        paths = edited_paths.union(_differing_files({path: texts[path] for path in initial_paths}) or ())
        return f"An edit may have caused this failure: {_describe(paths)}." if paths else ""

    return RunHooks(
        messages={SourceKept: collect, SourceReleased: release, SourcesEdited: show_edits, TimesRequested: send_times},
        before_generation=distribute,
        explain_failure=explain_failure,
    )


def _differing_files(texts: dict[str, bytes]) -> set[str] | None:
    """Return the paths at which the driver's machine has another text or no file, or None after a timeout."""
    copies = list(texts.items())
    try:
        return call_within(COMPARISON_SECONDS, lambda: {path for path, text in copies if read_file(path) != text})
    except TimeoutError:
        return None


def _describe(paths: Collection[str]) -> str:
    files = list_first(sorted(paths), MAX_LISTED_FILES, more="more files")
    return (
        f"the run keeps its first version of {files}, despite an edit or a deletion. To let a restart read the"
        " edited files, start the run with apply_edits=True (--apply-edits)"
    )
