"""Collects the copies, and gives each node the copies that it lacks. See the package's docstring."""

from __future__ import annotations

import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from types import ModuleType

from raylaunch._internal.core.driver.hooks import Driver, RunHooks
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.source_store import is_own_code, read_file
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.plugins.kept_sources.messages import ReceiveSources, SourceKept


def configure(config: WorkerConfig, options: Options) -> WorkerConfig:
    if options.apply_edits:
        return config
    # The driver's modules are read now, because the run may wait for its nodes before any rank imports them.
    sources = ReceiveSources(started_at=time.time(), texts=_imported_sources() if config.calls_function else {})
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

    def collect(message: SourceKept) -> None:
        texts.setdefault(message.path, message.text)
        paths_by_node[message.node].add(message.path)

    def distribute(_workers: Sequence[int], nodes: list[str]) -> None:
        sources = settings["kept_sources"]
        sources = replace(sources, first_generation_at=min(sources.first_generation_at, time.time()))
        settings["kept_sources"] = sources
        for node in set(nodes):
            new_texts = {path: texts[path] for path in texts.keys() - paths_by_node[node]}
            paths_by_node[node].update(new_texts)
            driver.workers.reply(node, replace(sources, texts=new_texts))

    return RunHooks(messages={SourceKept: collect}, before_generation=distribute)
