"""Runs a correct training program in five ways, and compares its final weights with those of its undisturbed run.

A program is a function that takes a `Job` and returns its weights. It has no line for the test: a hook counts the
optimizers' updates, and interrupts the program after 60 % of them. `python -m tests.unit.state.correct_programs` prints
the table of all programs and ways.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import enum
import gc
import importlib
import itertools
import multiprocessing
import multiprocessing.forkserver
import os
import signal
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

import raylaunch
from raylaunch._internal.core.coordinator.run import Run
from raylaunch._internal.core.rank.current import step_loop
from tests.helpers import forked_ranks

#: The share of a program's updates after which it is interrupted.
INTERRUPTED_AT = 0.6
#: The largest difference of a weight that counts as rounding. A lost or repeated step changes weights by over 1e-3.
ROUNDING = 2e-5


class Way(enum.Enum):
    #: One job without a failure.
    STRAIGHT = "straight"
    #: A rank is killed, and the same run restarts from its snapshot.
    RESTARTED = "restarted"
    #: Slurm stops and requeues the job. The new run has another hash seed, working directory and random seed.
    REQUEUED = "requeued"
    #: Likewise, but the new run has two ranks instead of one, or one instead of two.
    RESIZED = "resized"
    #: The straight job has ended, and someone submits it again.
    AGAIN = "again"


@dataclass(frozen=True)
class Job:
    """The command line and the surroundings of a program."""

    #: An absolute path, which is the same in all jobs of one training.
    checkpoints: Path
    #: A directory for data and caches, which all jobs of one training share.
    shared: Path
    #: The program's clock. It differs in each generation, but the first generations of all ways agree.
    now: dt.datetime
    #: State's argument. At the default pace, such short programs would have no snapshot when they are killed.
    overhead: float | str


@dataclass(frozen=True)
class Differs:
    """A legitimate exception: training must continue, but has other weights in the end."""

    reason: str


@dataclass(frozen=True)
class Refused:
    """A legitimate exception: State must refuse the job, with an error that contains `word`."""

    reason: str
    word: str


RANDOM_NUMBERS = {Way.RESIZED: Differs("random numbers depend on the world size")}
ANOTHER_SEED = {Way.AGAIN: Refused("the finished training had another seed", word="seed")}


@dataclass(frozen=True)
class Program:
    module: str
    name: str
    #: The world size of the first job.
    ranks: int = 1
    exceptions: Mapping[Way, Differs | Refused] = field(default_factory=dict)


@dataclass(frozen=True)
class Verdict:
    is_right: bool
    text: str


@dataclass(frozen=True)
class _Finished:
    weights: dict[str, list[float]]
    updates: int


@dataclass(frozen=True)
class _Stopped:
    """The ranks have saved and left, because Slurm has asked them to."""


class Forkserver:
    """A process that has imported the programs under one hash seed. `multiprocessing` itself keeps only one server."""

    def __init__(self, modules: Sequence[str], *, hash_seed: int) -> None:
        self._server = multiprocessing.forkserver.ForkServer()
        env = {"PYTHONHASHSEED": str(hash_seed), "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
        forked_ranks.start_forkserver(self._server, [__name__, *modules], **env)

    @contextlib.contextmanager
    def forking(self) -> Iterator[None]:
        """Let the ranks of a `Cluster` be forks of this server."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(multiprocessing.forkserver, "connect_to_new_process", self._server.connect_to_new_process)
            yield

    def stop(self) -> None:
        forked_ranks.stop_forkserver(self._server)


class Harness:
    """Judges programs. It runs each of them straight only once, whichever ways are asked for."""

    def __init__(self, folder: Path, modules: Sequence[str]) -> None:
        self._folder = folder
        self._servers = [Forkserver(modules, hash_seed=hash_seed) for hash_seed in (1, 2)]
        self._straight_results: dict[str, Any] = {}

    def close(self) -> None:
        for server in self._servers:
            server.stop()

    def judge(self, program: Program, way: Way) -> Verdict:
        if program.name not in self._straight_results:
            with self._run(program, Way.STRAIGHT, number=0) as run:
                self._straight_results[program.name] = run.generation(program.ranks)
        straight = self._straight_results[program.name]
        if not isinstance(straight, _Finished):
            return Verdict(is_right=False, text=f"at the first start, {_describe(straight)}")
        if way is Way.STRAIGHT:
            return _judge_straight(straight)

        update = round(straight.updates * INTERRUPTED_AT)
        if way is Way.AGAIN:
            with self._run(program, Way.STRAIGHT, number=1) as run:
                result = run.generation(program.ranks)
        elif way is Way.RESTARTED:
            with self._run(program, way, number=0) as run:
                result = run.generation(program.ranks, killed_at=update, overhead="every_step")
                if result is not None:
                    return Verdict(is_right=False, text=f"instead of being killed, {_describe(result)}")
                result = run.generation(program.ranks)
        else:
            with self._run(program, way, number=0) as run:
                result = run.generation(program.ranks, stopped_at=update)
            if not isinstance(result, _Stopped):
                return Verdict(is_right=False, text=f"instead of stopping, {_describe(result)}")
            with self._run(program, way, number=1, is_requeued=True) as run:
                result = run.generation(3 - program.ranks if way is Way.RESIZED else program.ranks)
        return _compare(result, straight, way=way, exception=program.exceptions.get(way))

    @contextlib.contextmanager
    def _run(self, program: Program, way: Way, *, number: int, is_requeued: bool = False) -> Iterator[_SlurmJob]:
        """Provide the first or the second run of a training, on new nodes."""
        job = _SlurmJob(program, self._folder / program.name / way.value, number=number, is_requeued=is_requeued)
        try:
            with self._servers[number].forking():
                yield job
        finally:
            job.cluster.lose("".join(job.cluster.nodes))


class _SlurmJob:
    """One run, with its own id, seed and working directory."""

    def __init__(self, program: Program, folder: Path, *, number: int, is_requeued: bool) -> None:
        self._program = program
        self._folder = folder
        self._number = number
        self._directory = folder / f"job-{number}"
        self._directory.mkdir(parents=True)
        (folder / "shared").mkdir(exist_ok=True)
        self.cluster = forked_ranks.Cluster(self._directory)
        self.cluster.coordinated_run = Run(seed=1000 * (number + 1))
        self._variables = {"RAYLAUNCH_RUN_ID": f"run-{number}", "TORCHELASTIC_RUN_ID": f"run-{number}"}
        if is_requeued:  # A requeued job keeps its id. Slurm sets the count only after a requeue.
            self._variables |= {"SLURM_JOB_ID": "4100", "SLURM_RESTART_COUNT": "1"}
        else:
            self._variables |= {"SLURM_JOB_ID": str(4100 + number)}

    def generation(self, ranks: int, *, overhead: float | str = 0.03, **interruption: int) -> Any:
        """Return the first exception of any rank, None if the ranks were killed, or else rank 0's result."""
        delay = dt.timedelta(days=self._number, minutes=self.cluster.generation)
        job = Job(
            checkpoints=self._folder / "checkpoints",
            shared=self._folder / "shared",
            now=dt.datetime(2025, 3, 1, 9, 30, tzinfo=dt.timezone.utc) + delay,
            overhead=overhead,
        )
        results = self.cluster.run(
            "a" * ranks, _rank, self._program, job, self._directory, self._variables, **interruption
        )
        errors = [result for result in results if isinstance(result, Exception)]
        return errors[0] if errors else results[0]


def _rank(
    program: Program,
    job: Job,
    directory: Path,
    variables: Mapping[str, str],
    *,
    killed_at: int | None = None,
    stopped_at: int | None = None,
) -> _Finished | _Stopped:
    gc.freeze()  # A full garbage collection would copy all pages of the fork.
    os.environ.pop("SLURM_RESTART_COUNT", None)
    os.environ.update(variables)
    os.chdir(directory)
    with open(f"rank-{os.environ['RANK']}.log", "a") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    multiprocessing.set_start_method("fork", force=True)  # A loader's workers would otherwise start a third server.
    forked_ranks.become_a_rank()
    context = raylaunch.get_context()
    updates = 0

    def count_update(*_: Any) -> None:
        nonlocal updates
        updates += 1
        if updates == killed_at and context.rank == context.world_size - 1:
            os.kill(os.getpid(), signal.SIGKILL)
        if updates == stopped_at:  # The agent writes these fields after Slurm's SIGTERM.
            page = step_loop(context._control_page).page
            page.leaves = page.stops_run = page.is_terminating = 1
            page.notice = 1

    register_optimizer_step_post_hook(count_update)
    try:
        tensors = getattr(importlib.import_module(program.module), program.name)(job)
    except raylaunch.PlannedExit:
        return _Stopped()
    return _Finished({name: tensor.flatten().tolist() for name, tensor in tensors.items()}, updates)


def _describe(result: Any) -> str:
    if isinstance(result, raylaunch.StateError):
        return f"refused: {result}"
    if isinstance(result, Exception):
        return f"failed: {result!r}"
    return {_Finished: "finished", _Stopped: "stopped"}.get(type(result), "died")


def _values(result: _Finished) -> torch.Tensor:
    return torch.tensor(list(itertools.chain.from_iterable(result.weights.values())), dtype=torch.float64)


def _judge_straight(result: _Finished) -> Verdict:
    if result.updates < 10 or not _values(result).isfinite().all():
        return Verdict(is_right=False, text="the program is too short, or its weights aren't finite")
    return Verdict(is_right=True, text="ok")


def _compare(result: Any, straight: _Finished, *, way: Way, exception: Differs | Refused | None) -> Verdict:
    if isinstance(exception, Refused):
        if isinstance(result, raylaunch.StateError) and exception.word in str(result):
            return Verdict(is_right=True, text=f"ok (refused, because {exception.reason})")
        return Verdict(is_right=False, text=f"must be refused, because {exception.reason}, but {_describe(result)}")
    if not isinstance(result, _Finished):
        return Verdict(is_right=False, text=_describe(result))
    if result.updates >= straight.updates and exception is None:  # The weights alone wouldn't show this.
        return Verdict(is_right=False, text="differs: training has begun anew")
    if result.weights.keys() != straight.weights.keys():
        return Verdict(is_right=False, text=f"differs: the weights are {list(result.weights)}")

    difference = (_values(result) - _values(straight)).abs().max().item()
    tolerance = ROUNDING if way is Way.RESIZED else 0.0
    if isinstance(exception, Differs):
        if difference > tolerance:
            return Verdict(is_right=True, text=f"ok (differs, because {exception.reason})")
        return Verdict(is_right=False, text=f"must differ, because {exception.reason}, but the gap is {difference}")
    if difference <= tolerance:
        return Verdict(is_right=True, text="ok")
    return Verdict(is_right=False, text=f"differs: by {difference:.2g}")


def cases(programs: Sequence[Program], *, quick: Collection[str]) -> list[Any]:
    """Return pytest's parameters for all programs and ways. Only the `quick` programs are in the first tier."""
    assert set(quick) <= {program.name for program in programs}
    parameters = []
    for program, way in itertools.product(programs, Way):
        marks = [] if program.name in quick else [pytest.mark.nightly]
        parameters.append(pytest.param(program, way, marks=marks, id=f"{program.name}-{way.value}"))
    return parameters
