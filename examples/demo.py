"""Demonstrate fault-tolerant training in three acts, on a Ray cluster of two nodes on this machine: `make demo`.

Act 1 kills a worker, act 2 kills a node, and act 3 adds a node. No checkpoint is written: `raylaunch.State` restores
the training from memory. raylaunch's log messages are shown as they appear. At the end, the demo checks its claims. If
one doesn't hold, it prints the claim and exits with 1.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn, TextIO

import digits
import torch
import torch.distributed as dist

import raylaunch

if TYPE_CHECKING:
    from raylaunch.coordinator.actor import Status
    from raylaunch.testing import LocalCluster

#: Each run makes at least this many steps.
STEPS = 120
#: Each step sleeps for this many seconds, to simulate a larger network.
PAUSE = 0.05
#: Warm processes in reserve on each node, one for each of its workers.
SPARES = 2
#: The limit for each wait in this demo, in seconds.
PATIENCE = 180.0


def main() -> None:
    folder = tempfile.mkdtemp(prefix="raylaunch-demo-")
    # Read when ray is imported. If the demo fails during a run, the cluster ends before the run does. The run must not
    # make Ray connect to another cluster then.
    os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"
    # Ray 2.60 gives its workers a low priority, so other programs on this machine would delay the recoveries.
    os.environ.setdefault("RAY_worker_niceness", "0")
    with quiet(os.path.join(folder, "ray-notices.txt")) as terminal:
        from raylaunch.testing import LocalCluster

        show = Show(terminal)
        show.title("A Ray cluster of 2 nodes with 2 CPUs each, on this machine", f"(all files are in {folder})")
        with LocalCluster(nodes=2, cpus=2) as cluster:
            stage = Stage(cluster, show, folder)
            show.line(f"up: nodes {' and '.join(node.node_id[:8] for node in cluster.nodes)}")
            act_1(stage)
            acts_2_and_3(stage)
        show.title("Checked:", *stage.held)
        show.title(
            "Files:",
            f"journals           {folder}/*/journal.jsonl, for `raylaunch replay JOURNAL`",
            f"the ranks' output  {folder}/*/*/generation_*/*/std*.log",
            f"step logs          {folder}/*/steps.txt",
            f"what Ray printed   {folder}/ray-notices.txt",
        )


def act_1(stage: Stage) -> None:
    """Kill a worker. The run continues from memory, and ends with exactly the same weights."""
    show = stage.show
    show.title("Act 1: 4 workers train with DDP; one is killed")
    run = Run(stage, "killed", num_workers=4, sharded=False)
    run.wait_for(  # on a slow machine, some spares may not be ready in time
        "trained steps, and spares",
        lambda now: run.step >= (STEPS // 2 if now.ready_spares >= 2 * SPARES else STEPS),
    )
    show.line(f"step {run.step}: SIGKILL to rank 2, pid {stage.cluster.member(run.id, 2).process.pid}")
    stage.cluster.kill_worker(run.id, 2)
    run.wait_for("steps after the kill", lambda now: now.generation > 1 and run.has_trained(now))
    killed = run.finish()

    steps = killed[0]["steps"]
    show.line(f"the same {steps} steps without a failure, for comparison")
    undisturbed = stage.cluster.start_run(
        digits.train,
        args=stage.data,
        kwargs={"steps": steps},
        num_workers=4,
        spares=0,
        run_id="undisturbed",
        log_dir=stage.folder,
    ).result(PATIENCE)

    history = run.history()
    stage.check(len(killed.recoveries) == 1 and len(history) == 2, "act 1: one failure, one recovery")
    recovery, (before, after) = killed.recoveries[0], history
    stage.check("rank 2" in recovery.cause and "killed" in recovery.cause, f"act 1: cause found: {recovery.cause}")
    stage.check(
        recovery.world_size == killed.world_size == 4,
        f"act 1: re-formed 4/4 in {recovery.reforming_seconds:.2f} s; {after[0].at - before[-1].at:.2f} s between the"
        " last step before and the first step after",
    )
    stage.check_resumed("act 1", before, after)
    stage.check_accuracy("act 1", killed)
    stage.check(
        undisturbed.generation == 1 and not undisturbed.recoveries, "act 1: the run for comparison had no failure"
    )
    weights, others = killed[0]["weights"], undisturbed[0]["weights"]
    stage.check(
        weights.keys() == others.keys() and all(torch.equal(weights[name], others[name]) for name in weights),
        f"act 1: all {len(weights)} weight tensors are equal to those of the run without a failure, to the last bit",
    )


def acts_2_and_3(stage: Stage) -> None:
    """Kill a node of a run of 2 to 4 workers, which continues with 2. Add a node, and the run grows back to 4."""
    show, cluster = stage.show, stage.cluster
    show.title("Act 2: 2 to 4 workers train with FSDP2; a node is killed, with half of the shards")
    run = Run(stage, "elastic", num_workers=(2, 4), sharded=True)
    run.wait_for(
        "steps of 4 workers, and spares",
        lambda now: len(now.members) == 4 and run.has_trained(now) and now.ready_spares >= 2 * SPARES,
    )
    victim = cluster.nodes[1]
    show.line(f"step {run.step}: SIGKILL to node {victim.node_id[:8]}, its raylet and every worker on it")
    cluster.kill_node(victim)
    run.wait_for(
        "steps of 2 workers, and a message about the node",
        lambda now: (
            len(now.members) == 2
            and run.has_trained(now)
            and any(victim.node_id[:8] in sentence for sentence in show.heard)
        ),
    )

    show.title("Act 3: a node is added")
    show.line(f"step {run.step}: adding a node")
    added = cluster.add_node()
    run.wait_for("steps of 4 workers", lambda now: len(now.members) == 4 and run.has_trained(now))
    result = run.finish()

    history = run.history()
    sizes = [steps[0].world_size for steps in history]
    changes = list(itertools.pairwise(history))
    shrunk = [(before, after) for before, after in changes if after[0].world_size < before[0].world_size]
    # On a slow machine, the run may start with 2 workers, and grow before the node is killed.
    stage.check(len(shrunk) == 1 and sizes[-1] == 4, f"acts 2, 3: the world sizes were {', '.join(map(str, sizes))}")
    stage.check(len(result.recoveries) == 1, "acts 2, 3: one failure, one recovery")
    recovery = result.recoveries[0]
    stage.check(victim.node_id[:8] in recovery.cause, f"act 2: cause found: {recovery.cause}")
    stage.check(recovery.world_size == 2, f"act 2: re-formed 2/4 in {recovery.reforming_seconds:.2f} s")
    stage.check_resumed("act 2", *shrunk[0])
    nodes = {worker.node for worker in run.last_members.values()}
    stage.check(added.node_id in nodes, f"act 3: grew back to 4/4 with node {added.node_id[:8]}")
    before, after = changes[changes.index(shrunk[0]) + 1]
    stage.check(
        after[0].number == before[-1].number + 1,
        f"act 3: left after step {before[-1].number}, continued from memory with step {after[0].number}",
    )
    stage.check(result.restarts == 1, "acts 2, 3: the lost node counted as 1 restart; growth counted as none")
    stage.check_accuracy("acts 2, 3", result)


class Step(NamedTuple):
    """A step that rank 0 has begun. `at` is in seconds since the epoch."""

    generation: int
    world_size: int
    number: int
    at: float


def begin_step(folder: Path, step: int) -> bool:
    """Log a step, and return whether the demo wants the training to stop. Runs in each rank."""
    context = raylaunch.get_context()
    if context.rank == 0:
        with (folder / "steps.txt").open("a") as log:
            log.write(f"{context.generation} {context.world_size} {step} {time.time()}\n")
    time.sleep(PAUSE)
    stop = torch.tensor(step >= STEPS and (folder / "stop").exists())
    dist.broadcast(stop, src=0)  # all ranks stop at the same step
    return bool(stop)


class Stage:
    """What the acts share: the cluster, the data, the terminal, and the checked claims."""

    def __init__(self, cluster: LocalCluster, show: Show, folder: str) -> None:
        self.cluster = cluster
        self.show = show
        self.folder = folder
        self.data = digits.load()
        self.held: list[str] = []

    def check(self, holds: bool, claim: str) -> None:
        """Record a claim that holds. End the demo if it doesn't."""
        if not holds:
            fail(f"this claim does not hold: {claim}")
        self.held.append(claim)

    def check_resumed(self, act: str, before: list[Step], after: list[Step]) -> None:
        """Check that a failure has cost at most one step, besides the one that it has interrupted.

        That holds at any speed: with `overhead=1`, no rank begins step n before the snapshot of step n - 1 is complete.
        """
        interrupted, resumed = before[-1].number, after[0].number
        self.check(
            resumed >= interrupted - 1,
            f"{act}: interrupted in step {interrupted}, continued from memory with step {resumed}: at most one finished"
            " step was repeated",
        )

    def check_accuracy(self, act: str, result: raylaunch.RunResult) -> None:
        """Check that all ranks have the same accuracy, and that it is high. It varies from 94 to 98 % with the step."""
        accuracies = {value["accuracy"] for value in result}
        text = f"{act}: test accuracy {min(accuracies):.1%}"
        self.check(len(accuracies) == 1 and min(accuracies) >= 0.9, f"{text} (required: at least 90 %)")


class Run:
    """One run of `digits.train`, in the background. Its State has no path, so it can only be restored from memory."""

    def __init__(self, stage: Stage, name: str, *, num_workers: int | tuple[int, int], sharded: bool) -> None:
        self.id = name
        self.folder = Path(stage.folder, name)
        self.last_members: dict[int, Any] = {}
        self.folder.mkdir()
        (self.folder / "steps.txt").touch()
        should_stop = functools.partial(begin_step, self.folder)
        self._run = stage.cluster.start_run(
            digits.train,
            args=stage.data,
            kwargs={"steps": 10**9, "sharded": sharded, "should_stop": should_stop, "overhead": 1},
            num_workers=num_workers,
            spares=SPARES,
            preload=("torch", "digits"),
            timeouts=raylaunch.Timeouts(min_generation_age=3.0),  # 10 by default, to re-form less often
            run_id=self.id,
            log_dir=stage.folder,
        )

    def wait_for(self, what: str, condition: Callable[[Status], bool]) -> None:
        """Wait until the run's status meets the condition."""

        def there() -> bool:
            self.last_members = (now := self._run.running(seconds=PATIENCE)).members
            return condition(now)

        try:
            self._run.wait_until(there, what, seconds=PATIENCE)
        except (AssertionError, TimeoutError) as error:
            fail(str(error))

    def finish(self) -> raylaunch.RunResult:
        """Stop the training once it has made `STEPS` steps, and return the run's result."""
        (self.folder / "stop").touch()
        try:
            return self._run.result(PATIENCE)
        except Exception as error:
            fail(f"run {self.id}: {error}")

    def history(self) -> list[list[Step]]:
        """Return the logged steps, by generation."""
        *lines, _unfinished = (self.folder / "steps.txt").read_text().split("\n")
        steps = [Step(int(a), int(b), int(c), float(at)) for a, b, c, at in map(str.split, lines)]
        return [list(some) for _, some in itertools.groupby(sorted(steps), lambda step: step.generation)]

    @property
    def step(self) -> int:
        """The latest step."""
        history = self.history()
        return history[-1][-1].number if history else 0

    def has_trained(self, now: Status) -> bool:
        """Return whether the current generation has begun ten steps."""
        return any(steps[0].generation == now.generation and len(steps) >= 10 for steps in self.history())


class Show(logging.Handler):
    """Prints the demo's own lines and raylaunch's log messages, with the seconds since the start."""

    def __init__(self, terminal: TextIO) -> None:
        super().__init__()
        self._terminal = terminal
        self._start = time.monotonic()
        self.heard: list[str] = []
        logger = logging.getLogger("raylaunch")
        logger.setLevel(logging.INFO)
        logger.addHandler(self)

    def title(self, text: str, *lines: str) -> None:
        print(f"\n{text}", *lines, sep="\n  ", file=self._terminal, flush=True)

    def line(self, text: str) -> None:
        print(f"{time.monotonic() - self._start:6.1f} s  {text}", file=self._terminal, flush=True)

    def emit(self, record: logging.LogRecord) -> None:
        self.heard.append(record.getMessage())
        self.line(f"raylaunch: {record.getMessage()}")


@contextlib.contextmanager
def quiet(path: str) -> Iterator[TextIO]:
    """Redirect Ray's own messages to a file. Yields the terminal.

    Ray 2.60 prints messages about killed workers and dying nodes from threads in the driver, even with
    log_to_driver=False. It also has a log handler for the sys.stderr that exists when ray is imported. Within the
    block, sys.stdout and sys.stderr are the file.
    """
    terminal = sys.stdout
    file = open(path, "w", encoding="utf-8")  # noqa: SIM115 - never closed: Ray's log handler uses it until the end
    with contextlib.redirect_stdout(file), contextlib.redirect_stderr(file):
        yield terminal


def fail(sentence: str) -> NoReturn:
    """End the demo. Python prints the sentence to stderr and exits with 1."""
    raise SystemExit(f"the demo failed: {sentence}")


if __name__ == "__main__":
    main()
