"""The agent's proxy for a worker that is a Ray actor, which is the default kind of worker.

This module runs in the agent. The code of the actor itself is in `rank_function.py`. The agent owns the actor, so
Ray kills the actor if the agent dies.
"""

from __future__ import annotations

import asyncio
import functools
import math
import os
from pathlib import Path
from typing import Any

import ray
import ray.exceptions
from ray.util.placement_group import PlacementGroup
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from raylaunch._internal.core.node.helper_process import log_path, read_log_tail
from raylaunch._internal.core.node.hooks import AgentServices
from raylaunch._internal.core.node.processes import ProcessHandle
from raylaunch._internal.core.node.ray_errors import ending_from, is_loss
from raylaunch._internal.core.node.worker import NodeWorker, WorkerFailedError, WorkerGoneError, WorkerKind, check_reply
from raylaunch._internal.core.protocol.commands import Assignment, Process, StartWorker
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.inline import to_pieces
from raylaunch._internal.core.protocol.worker_calls import unsendable_result_ending
from raylaunch._internal.core.system.background import mark_exception_retrieved
from raylaunch._internal.core.system.env import startup_env
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.options.run_spec import RunSpec
from raylaunch._internal.workers.actors.rank_function import WorkerActor

#: Ray counts resources in steps of 1/10,000.
_RESOURCE_PRECISION = 1e4


def worker_kind(agent: AgentServices) -> WorkerKind:
    return Actors(agent.config)


class Actors(WorkerKind):
    """The default kind of worker. The raylet starts the actors' processes, so no helper process is needed."""

    def __init__(self, config: WorkerConfig) -> None:
        self._config = config

    def create(self, command: StartWorker, placement_group: PlacementGroup) -> NodeWorker:
        return ActorWorker(command, placement_group, self._config)


class ActorWorker(NodeWorker):
    """Creates a `WorkerActor` in a bundle, and forwards the agent's calls to it."""

    def __init__(self, command: StartWorker, placement_group: PlacementGroup, config: WorkerConfig) -> None:
        super().__init__(command.worker, config)
        self._command = command
        self._placement_group = placement_group
        self._actor: Any = None

    async def start(self) -> Process:
        """Create the actor, and return its process once its constructor has finished."""
        # In Ray 2.60, creating a named actor blocks until the GCS replies, so it can't be done on the event loop.
        self._actor = await self._in_thread(self._create_actor)
        if self._closed:  # `close` was called in the meantime, when there was no actor to kill yet.
            self.close()

        try:
            self._process, devices = await self._actor.identify.remote()
        except ray.exceptions.RayActorError as error:
            if ending_from(error).kind is not EndKind.KILLED:
                raise
            output = read_log_tail(self._directory, self._startup_log_name) or str(error)
            ending = Ending(EndKind.KILLED, message="its actor died during startup", traceback=output)
            raise WorkerFailedError(ending) from error

        spec = self._config.spec
        workers_per_bundle = spec.bounds.unit
        if workers_per_bundle > 1 and spec.gpus_per_worker >= 1:
            self.own_devices = devices
        return self._process

    async def prepare(self) -> int | Ending:
        """Prepare the actor as a spare, and return the port of its store."""
        reply: int | Ending = await self._as_future(self._actor.prepare.remote())
        return reply

    async def import_early(self, record: Path) -> tuple[str, ...]:
        """Make the actor import the libraries in an import record. See `NodeWorker.import_early`."""
        reply: tuple[str, ...] | Ending = await self._as_future(self._actor.import_early.remote(record))
        return check_reply(reply)

    async def join(self, assignment: Assignment, *, function: Any, shards: Any) -> None:
        """Promote the actor to a rank, and wait until it has joined the process group.

        The actor's `run` call is queued right behind `join`, so that train_fn starts without another round trip.
        """
        settings = self._rank_settings(assignment)
        # Ray would wait for an ObjectRef argument before making the call, but not for an ObjectRef inside a list.
        joined = self._as_future(self._actor.join.remote(settings, function, [shards]))

        # `ps` and `ray list tasks` show this name.
        task_name = f"{self._config.spec.run_id} rank {assignment.rank} of {assignment.world_size}"
        self._run_reply = self._as_future(self._actor.run.options(name=task_name).remote())

        # The startup log is obsolete, because a rank writes to its own log files.
        log_path(self._directory, self._startup_log_name).unlink(missing_ok=True)
        check_reply(await joined)

    async def result(self) -> Any:
        """Return an ObjectRef for train_fn's return value. See `NodeWorker.result`."""
        # With two references, the agent can check for a failure without fetching the value, which may be large.
        failure_ref, value_ref = self._actor.collect.options(num_returns=2).remote()
        try:
            failure = await self._as_future(failure_ref)
        except ray.exceptions.RayTaskError as error:  # Ray's object store is full.
            failure = unsendable_result_ending(error.cause)
        return value_ref if failure is None else failure

    async def finish(self) -> None:
        await self._as_future(self._actor.finish.remote())

    def close(self) -> None:
        """Release the proxy's resources, and kill the actor if it is still a spare.

        A spare is killed through Ray, because the agent may not know its process yet.
        """
        super().close()
        is_spare = self._run_reply is None
        if is_spare:
            self.kill_actor()

    def dismiss(self) -> bool:
        """Kill a spare or a rank that has returned through Ray, if a task or an actor has started the run.

        Ray 2.60 reports any other death to the job's driver, and suggests the OOM killer. raylaunch can hide these
        messages only in its own driver (`hidden_workers`). The other ranks still need SIGKILL: see `kill_actor`.
        """
        is_idle = self._run_reply is None or self._has_returned
        is_dismissed = self._config.is_nested and is_idle
        if is_dismissed:
            self.kill_actor()
        return is_dismissed

    def kill_actor(self) -> None:
        """Kill the actor with `ray.kill`. Ray 2.60 frees its resources after 5 s, even if the process doesn't exit.

        Ray also kills the actor's children, including the processes that clean up shared memory. For a rank, the
        agent therefore tries a signal first, and uses this method as a last resort.
        """
        if self._actor is not None:
            ray.kill(self._actor)

    def _create_actor(self) -> Any:
        config = self._config
        command = self._command
        options = actor_resources(config.spec)
        # Ray's prestarted processes can only serve actors without a runtime_env of their own.
        if variables := startup_env(config.worker_env(), os.environ):
            options["runtime_env"] = {"env_vars": variables}
        actor_class = _actor_class().options(
            name=actor_name(config.spec.run_id, command),
            # An earlier run with the same id may still have actors with the same names on a lost node.
            namespace=f"raylaunch-{config.token[:8]}",
            scheduling_strategy=PlacementGroupSchedulingStrategy(self._placement_group, command.bundle),
            **options,
        )
        return actor_class.remote(
            command.worker, str(log_path(self._directory, self._startup_log_name)), *to_pieces(config)
        )

    def _as_future(self, reference: Any) -> asyncio.Future[Any]:
        """Wrap the ObjectRef of an actor call in a future that raises `WorkerGoneError` if the process has died.

        Ray's error about a dead actor is discarded, because `DeathMonitor` gets the cause from the kernel. The error
        is kept if Ray's memory monitor killed the actor, since the kernel then reports nothing but SIGKILL.
        """

        async def wait() -> Any:
            try:
                return await reference
            except ray.exceptions.RayError as error:
                with ProcessHandle(self._process) as handle:
                    has_died = is_loss(error) and handle.exiting()
                    if has_died and ending_from(error).kind is not EndKind.NODE_OUT_OF_MEMORY:
                        raise WorkerGoneError from None
                raise

        reply = asyncio.get_running_loop().create_task(wait())
        reply.add_done_callback(mark_exception_retrieved)
        return reply


def actor_name(run_id: str, command: StartWorker) -> str:
    """Return the actor's name, such as `run-7 spare for rank 3 of 8 (worker 12)`.

    Ray 2.60 can change neither the name nor the repr of an actor, so a promoted spare keeps its name.
    """
    role = "" if command.rank is None else f" rank {command.rank} of {command.world_size}"
    if command.spare:
        role = f" spare for{role}" if role else " spare"
    return f"{run_id}{role} (worker {command.worker})"


def actor_resources(spec: RunSpec) -> dict[str, Any]:
    """Return the `num_cpus` and `num_gpus` options with which a worker actor claims its share of the bundle.

    A slot is the part of a bundle that is reserved for one rank. If the run uses spares, a rank and its spare share a
    slot, so each claims half of the slot's resources.

    Ray packs fractional requests onto as few GPUs as possible. In a bundle with several GPUs, it would assign the same
    GPU to different ranks. In such a bundle, an actor therefore claims either whole GPUs or no GPU at all. The bundle
    keeps the GPUs reserved in both cases.
    """
    cpus = spec.resources_per_worker.get("CPU", 0.0)
    gpus = spec.gpus_per_worker

    bundle_has_several_gpus = gpus * spec.bounds.unit > 1
    claims_fraction = spec.spares or gpus < 1
    if bundle_has_several_gpus and claims_fraction:
        gpus = 0.0
    if spec.spares:
        cpus = _halve(cpus)
        gpus = _halve(gpus)
    return {"num_cpus": cpus, "num_gpus": gpus}


def _halve(amount: float) -> float:
    """Return half of an amount of a resource, rounded down to Ray's precision."""
    return math.floor(amount / 2 * _RESOURCE_PRECISION) / _RESOURCE_PRECISION


@functools.cache
def _actor_class() -> Any:
    return ray.remote(max_restarts=0)(WorkerActor)
