"""The node agent's part of early imports: it locates import records, and forwards the ranks' advice to the driver."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from raylaunch.core.node.hooks import AgentHooks, AgentServices
from raylaunch.core.protocol.commands import ImportEarly
from raylaunch.core.protocol.messages import UserMessage
from raylaunch.plugins.early_imports.rank_advice import IMPORT_ADVICE
from raylaunch.plugins.early_imports.rank_record import record_path


def hooks(agent: AgentServices) -> AgentHooks:
    config = agent.config

    def import_record(command: ImportEarly) -> Path:
        return record_path(config.directory, command.rank, command.generation)

    def forward_advice(fields: dict[str, Any]) -> bool:
        """Forward a rank's advice to the driver, unless the user has turned early imports off."""
        has_spares = config.spec.spares != 0
        spares_can_import = config.calls_function or config.forks_scripts
        if has_spares and spares_can_import:
            agent.emit(UserMessage(**fields))
        return True

    return AgentHooks(import_record=import_record, requests={IMPORT_ADVICE: forward_advice})
