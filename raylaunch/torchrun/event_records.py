"""torch's elastic events (2.13): records the end of a run with the event handler that the user has chosen."""

from __future__ import annotations

import json
import socket
import sys
import time
import traceback
from typing import TYPE_CHECKING, Any

from raylaunch.errors import ConfigError, RunFailedError
from raylaunch.torchrun.failure import error_data, process_exit_code

if TYPE_CHECKING:
    from raylaunch.result import RunResult
    from raylaunch.torchrun.plan import Plan

#: torch's default handler, which does nothing. Programs may still replace `events.record`, or listen to its logger.
DEFAULT = "null"


class Reporter:
    """Records the end of one run.

    Raises `ConfigError` for a handler that torch doesn't know.
    """

    def __init__(self, asked: Plan) -> None:
        self._handler = asked.event_log_handler
        self._role = asked.command.role
        self._entry_point = asked.command.target
        self._run_id = asked.run_id or ""
        self._began = time.monotonic()
        if self._handler != DEFAULT:
            from torch.distributed.elastic.events import get_logging_handler

            try:
                get_logging_handler(self._handler)
            except KeyError:
                raise ConfigError(f"--event-log-handler={self._handler}: torch has no such handler") from None

    def succeeded(self, result: RunResult) -> None:
        """Record that every rank has succeeded."""
        self._run_id = result.run_id
        for rank in range(result.world_size):
            self._record("SUCCEEDED", rank=rank, world_size=result.world_size, restarts=result.restarts)
        self._record("SUCCEEDED", world_size=result.world_size, restarts=result.restarts)

    def failed(self, error: BaseException) -> None:
        """Record the ranks that failed, or the launcher's own error if no rank did."""
        if not isinstance(error, RunFailedError) or not error.failures:
            self._record("FAILED", raw_error="".join(traceback.format_exception(error)))
            return
        self._run_id = error.run_id
        for rank, failure in error.failures.items():
            raw = json.dumps(error_data(error, failure))
            code, pid, local = process_exit_code(failure), failure.pid, failure.local_rank
            self._record("FAILED", rank=rank, raw_error=raw, exit_code=code, worker_pid=pid, local_rank=local)
        self._record("SUCCEEDED")  # as torch does: its agent has succeeded, even if the ranks failed

    def _record(self, state: str, *, rank: int | None = None, raw_error: str | None = None, **known: Any) -> None:
        if self._handler == DEFAULT and "torch" not in sys.modules:
            return  # nothing can listen before torch is imported, and importing it takes 1.5 s
        from torch.distributed.elastic import events
        from torch.distributed.elastic.agent.server import api as agent

        worker = {} if rank is None else {"role_rank": [rank], "role_world_size": [known.get("world_size")]}
        worker |= {key: [known[key]] for key in ("local_rank", "exit_code", "worker_pid") if key in known}
        metadata = {
            "run_id": self._run_id,
            "global_rank": rank,
            "group_rank": None,
            "worker_id": None if rank is None else str(known.get("worker_pid", "")),
            "role": self._role,
            "hostname": socket.gethostname(),
            "state": state,
            "total_run_time": int(time.monotonic() - self._began),
            "rdzv_backend": "ray",
            "raw_error": raw_error,
            "metadata": json.dumps({"group_world_size": None, "entry_point": self._entry_point, **worker}),
            "agent_restarts": known.get("restarts"),
            "duration_ms": None,
        }
        # torch's launcher and agent call `record` by these names, and programs may replace either.
        record, source = events.record, events.EventSource.AGENT
        if rank is not None:
            record, source = agent.record, events.EventSource.WORKER
        record(events.Event(f"torchelastic.worker.status.{state}", source, metadata=metadata), self._handler)
