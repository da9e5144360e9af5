"""Reports the outcome of a run through `torch.distributed.elastic.events`, as torchrun 2.13 does.

The launcher records these events for monitoring tools that were written for torchrun. They are unrelated to the events
of raylaunch's coordinator.
"""

from __future__ import annotations

import json
import socket
import sys
import time
import traceback
from typing import TYPE_CHECKING, Any

from raylaunch._internal.failures.errors import ConfigError, RunFailedError
from raylaunch._internal.options.spellings import given
from raylaunch._internal.torchrun.failure import error_data, process_exit_code

if TYPE_CHECKING:
    from raylaunch._internal.torchrun.plan import Plan
    from raylaunch._result import RunResult

#: torch's default handler, which discards events. The launcher calls `events.record` anyway, because a program may
#: patch `events.record` or listen to its logger.
DEFAULT_HANDLER = "null"


class ElasticEventRecorder:
    """Records torch's elastic events for the outcome of one run.

    Raises:
        ConfigError: torch doesn't know the event log handler that the plan names.
    """

    def __init__(self, plan: Plan) -> None:
        self._handler = plan.event_log_handler
        self._role = plan.command.role
        self._entry_point = plan.command.target
        self._run_id = plan.run_id or ""
        self._started_at = time.monotonic()
        if self._handler != DEFAULT_HANDLER:
            from torch.distributed.elastic.events import get_logging_handler

            try:
                get_logging_handler(self._handler)
            except KeyError:
                raise ConfigError(f"{given('event_log_handler', self._handler)}: torch has no such handler") from None

    def record_success(self, result: RunResult) -> None:
        self._run_id = result.run_id
        for rank in range(result.world_size):
            self._record("SUCCEEDED", rank=rank, world_size=result.world_size, restarts=result.restart_count)
        self._record("SUCCEEDED", world_size=result.world_size, restarts=result.restart_count)

    def record_failure(self, error: BaseException) -> None:
        """Record a FAILED event for each failed rank, or for the launcher if no rank failed."""
        if not isinstance(error, RunFailedError) or not error.failures:
            self._record("FAILED", raw_error="".join(traceback.format_exception(error)))
            return
        self._run_id = error.run_id
        for rank, failure in error.failures.items():
            self._record(
                "FAILED",
                rank=rank,
                raw_error=json.dumps(error_data(error, failure)),
                exit_code=process_exit_code(failure),
                worker_pid=failure.pid,
                local_rank=failure.local_rank,
            )
        # torch reports that its elastic agent has succeeded even if the ranks have failed, so do the same here.
        self._record("SUCCEEDED")

    def _record(self, state: str, *, rank: int | None = None, raw_error: str | None = None, **details: Any) -> None:
        """Record an event for a rank. If `rank` is None, the event is for the launcher, which torch calls the agent."""
        if self._handler == DEFAULT_HANDLER and "torch" not in sys.modules:
            return  # No listener can exist before torch is imported, and importing torch is slow.
        from torch.distributed.elastic import events
        from torch.distributed.elastic.agent.server import api as agent

        worker_metadata: dict[str, list[Any]] = {}
        if rank is not None:
            worker_metadata["role_rank"] = [rank]
            worker_metadata["role_world_size"] = [details.get("world_size")]
        for key in ("local_rank", "exit_code", "worker_pid"):
            if key in details:
                worker_metadata[key] = [details[key]]

        metadata = {
            "run_id": self._run_id,
            "global_rank": rank,
            "group_rank": None,
            "worker_id": None if rank is None else str(details.get("worker_pid", "")),
            "role": self._role,
            "hostname": socket.gethostname(),
            "state": state,
            "total_run_time": int(time.monotonic() - self._started_at),
            "rdzv_backend": "ray",
            "raw_error": raw_error,
            "metadata": json.dumps({"group_world_size": None, "entry_point": self._entry_point, **worker_metadata}),
            "agent_restarts": details.get("restarts"),
            "duration_ms": None,
        }

        # torch calls `events.record` for the agent and `agent.record` for a worker. Do the same here, because a program
        # may patch either name.
        if rank is None:
            record = events.record
            source = events.EventSource.AGENT
        else:
            record = agent.record
            source = events.EventSource.WORKER
        event = events.Event(f"torchelastic.worker.status.{state}", source, metadata=metadata)
        record(event, self._handler)
