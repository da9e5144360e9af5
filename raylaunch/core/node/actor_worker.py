"""A worker that is a Ray actor in its bundle: the agent's side. `rank/worker_actor.py` runs in the actor.

The agent owns the actor, so Ray ends it when the agent dies.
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

from raylaunch.core.node.helper_process import log_path, printed
from raylaunch.core.node.processes import Watch
from raylaunch.core.node.ray_errors import ending_from, is_loss
from raylaunch.core.node.worker import NodeWorker, WorkerGoneError
from raylaunch.core.protocol.commands import Assignment, Process, StartWorker
from raylaunch.core.protocol.config import RunConfig, WorkerConfig
from raylaunch.core.protocol.worker_calls import cannot_send
from raylaunch.core.rank.worker_actor import WorkerActor
from raylaunch.core.system.env import startup_env
from raylaunch.errors import Ending, EndKind
from raylaunch.options import RunSpec


class ActorWorker(NodeWorker):
    """A worker whose actor becomes the rank."""

    def __init__(self, command: StartWorker, group: PlacementGroup, config: WorkerConfig) -> None:
        super().__init__(command.worker, config)
        self._command = command
        self._group = group
        self._actor: Any = None

    async def start(self) -> Process | Ending:
        """See `NodeWorker`."""
        self._actor = await self._in_thread(self._create)  # Ray 2.60 blocks on the GCS for a named actor
        if self._closed:
            self.close()
        try:
            self._process, devices = await self._actor.identify.remote()
        except ray.exceptions.RayActorError as error:
            if ending_from(error).kind is not EndKind.KILLED:
                raise
            output = printed(self._directory, self._log) or str(error)
            return Ending(EndKind.KILLED, message="its actor ended while it started", traceback=output)
        if self._config.spec.bounds.unit > 1 and self._config.spec.gpus_per_worker >= 1:
            self.own_devices = devices
        return self._process

    async def prepare(self) -> int | Ending:
        """See `NodeWorker`."""
        port: int | Ending = await self._reply(self._actor.prepare.remote())
        return port

    async def import_early(self, record: Path) -> tuple[str, ...] | Ending:
        """See `NodeWorker`."""
        pinned: tuple[str, ...] | Ending = await self._reply(self._actor.import_early.remote(record))
        return pinned

    async def answer(self) -> None:
        """See `NodeWorker`."""
        await self._reply(self._actor.answer.remote())

    async def join(self, assignment: Assignment, run: RunConfig) -> Ending | None:
        """See `NodeWorker`. Also calls `run`, so that train_fn starts right after joining."""
        shards = [run.shards]  # in a list, or Ray would wait for them before the call
        joined = self._reply(self._actor.join.remote(self._rank(assignment, run), run.function, shards))
        name = f"{run.run_id} rank {assignment.rank} of {assignment.world_size}"  # for `ps` and `ray list tasks`
        self._ended = self._reply(self._actor.run.options(name=name).remote())
        log_path(self._directory, self._log).unlink(missing_ok=True)  # the rank has logs of its own
        failed: Ending | None = await joined
        return failed

    async def result(self) -> Any:
        """See `NodeWorker`."""
        problem, value = self._actor.collect.options(num_returns=2).remote()
        try:
            failed = await self._reply(problem)
        except ray.exceptions.RayTaskError as error:  # Ray's object store is full
            failed = cannot_send(error.cause)
        if failed is not None:
            return failed
        await self._finish(self._reply(self._actor.finish.remote()))
        return value

    def close(self) -> None:
        """See `NodeWorker`. Ray kills an actor that isn't a rank yet, because the agent may not watch its process."""
        super().close()
        if self._ended is None:
            self.kill_actor()

    def kill_actor(self) -> None:
        """Have Ray kill the actor. Ray 2.60 frees its resources after 5 s, even if its process doesn't end.

        Ray also kills its children, including those that would free shared memory, so ranks get a signal first.
        """
        if self._actor is not None:
            ray.kill(self._actor)

    def _create(self) -> Any:
        config, command = self._config, self._command
        options = actor_resources(config.spec)
        # Ray's prestarted processes can only serve actors without a runtime_env of their own.
        if variables := startup_env(config.worker_env(), os.environ):
            options["runtime_env"] = {"env_vars": variables}
        actor_class = _actor_class().options(
            name=actor_name(config.spec.run_id, command),
            namespace=f"raylaunch-{config.token[:8]}",  # an earlier run with this id may have actors on a lost node
            scheduling_strategy=PlacementGroupSchedulingStrategy(self._group, command.bundle),
            **options,
        )
        return actor_class.remote(command.worker, config, str(log_path(self._directory, self._log)))

    def _reply(self, reference: Any) -> asyncio.Future[Any]:
        """Return a future of a call's result. It raises `WorkerGoneError` if the process has died.

        `Deaths` gets the exit status from the kernel. Ray's error adds information only for its own OOM kills.
        """

        async def wait() -> Any:
            try:
                return await reference
            except ray.exceptions.RayError as error:
                with Watch(self._process) as watch:
                    if is_loss(error) and watch.exiting() and ending_from(error).kind is not EndKind.OUT_OF_MEMORY:
                        raise WorkerGoneError from None
                raise

        reply = asyncio.get_running_loop().create_task(wait())
        reply.add_done_callback(lambda done: done.cancelled() or done.exception())  # asyncio logs unretrieved ones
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
    """Return the actor's share of its bundle, as Ray's options. With spares, a rank and its spare take half each.

    Ray packs fractions onto as few GPUs as possible. In a bundle with several GPUs it would name the same GPU to
    different ranks, so there an actor takes whole GPUs or none. The bundle reserves them in any case.
    """
    cpus, gpus = spec.resources_per_worker.get("CPU", 0.0), spec.gpus_per_worker
    if gpus * spec.bounds.unit > 1 and (spec.spares or gpus < 1):
        gpus = 0.0
    if spec.spares:
        cpus, gpus = (math.floor(amount / 2 * 1e4) / 1e4 for amount in (cpus, gpus))  # Ray's precision
    return {"num_cpus": cpus, "num_gpus": gpus}


@functools.cache
def _actor_class() -> Any:
    return ray.remote(max_restarts=0)(WorkerActor)
