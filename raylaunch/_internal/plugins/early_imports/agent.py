"""The node agent's part of early imports: it locates import records, and forwards the reports of ranks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raylaunch._internal.core.node.hooks import AgentHooks, AgentServices
from raylaunch._internal.core.protocol.commands import ImportEarly
from raylaunch._internal.plugins.early_imports.events import VariableChanged
from raylaunch._internal.plugins.early_imports.rank_record import record_path
from raylaunch._internal.plugins.early_imports.rank_variables import VARIABLE_CHANGED


def hooks(agent: AgentServices) -> AgentHooks:
    def import_record(command: ImportEarly) -> Path:
        return record_path(agent.config.directory, command.rank, command.generation)

    def forward(fields: dict[str, Any]) -> bool:
        agent.emit(VariableChanged(**fields))
        return True

    return AgentHooks(import_record=import_record, requests={VARIABLE_CHANGED: forward})
