"""The node agent's part of early imports: it tells a spare where its import record is."""

from __future__ import annotations

from pathlib import Path

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices
from raylaunch._internal.core.protocol.commands import ImportEarly
from raylaunch._internal.plugins.early_imports.rank_record import record_path


def hooks(agent: AgentServices) -> AgentHooks:
    def import_record(command: ImportEarly) -> Path:
        return record_path(agent.config.directory, command.rank, command.generation)

    return AgentHooks(import_record=import_record)
