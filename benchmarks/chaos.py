"""Disturb a training run with random faults for some minutes, and check that the faults did no harm.

Run `python -m benchmarks.chaos`. README.md in this folder describes the faults and the checks.

python -m benchmarks.chaos [--minutes 15] [--seed 0] [--faults 100] [--kinds rank,node]
"""

from __future__ import annotations

import argparse
import contextlib
import logging
import os
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import torch

import raylaunch
from benchmarks.chaos_training import SAVE_INTERVAL_SECONDS, Files, Progress, train
from raylaunch.testing import LocalCluster

NODES = 3
#: The size is fixed, because another world size would sum the gradients in another order, and so change the weights.
OPTIONS: dict[str, Any] = {"num_workers": NODES, "workers_per_node": 1, "max_restarts": 5}
#: The timeout of each wait, in seconds. This value and the following values are chosen.
TIMEOUT = 600.0
#: The shortest and the longest outage of the storage, in seconds. A checkpoint becomes due during each outage.
OUTAGE_SECONDS = (2 * SAVE_INTERVAL_SECONDS, 4 * SAVE_INTERVAL_SECONDS)
#: The shortest and the longest freeze, in seconds. The run waits for 50 s by default, and Ray for 62 s.
FREEZE_SECONDS = (5.0, 40.0)
#: The memory is compared only after this many faults, because the first faults import modules and fill caches.
WARM_UP_FAULTS = 15
#: The memory at the beginning and at the end is the median of this many samples. A sample follows each recovery.
MEMORY_SAMPLES = 5
#: How much a process may grow after the warm-up, in MB. The allowance doesn't depend on the number of faults.
ALLOWED_GROWTH = 10.0

TRAINING = "during training"
CHECKPOINT = "during a checkpoint"
RECOVERY = "during a recovery"
MOMENTS = (TRAINING, CHECKPOINT, RECOVERY)
#: All processes of the cluster inherit this environment variable, so it also identifies orphans.
MARKER_VARIABLE = "CHAOS_DIRECTORY"
#: Parts of the command lines of the processes that an idle cluster has, apart from this program's own children.
IDLE_COMMANDS = ("ray::IDLE", "ray::DashboardAgent", "ray::RuntimeEnvAgent")
#: While a lost bundle can't be placed, the GCS of Ray 2.60 retries without a pause, and records a metric for each
#: attempt (ray-project/ray#65970). On a small machine, that work must not starve the ranks.
RAY_SETTINGS = {"RAY_enable_metrics_collection": "0"}


class Chaos:
    """Starts a training run, and injects faults into it.

    Each method for a fault waits for evidence that the fault has taken effect, and raises an error without evidence.
    """

    def __init__(self, cluster: LocalCluster, files: Files, seed: int) -> None:
        self.cluster = cluster
        self.files = files
        self.random = random.Random(seed)
        self.counts: Counter[tuple[str, str]] = Counter()
        self.violations: list[str] = []
        #: The samples of each process's memory after the warm-up, in MB.
        self.memory: dict[str, list[float]] = {}
        #: The earliest generation that no fault has ended.
        self.generation = 1
        self.highest_step = 0
        #: The checkpoints that existed before the current round.
        self.old_checkpoints: set[Path] = set()

        # The ranks reach the disk through a symbolic link, which `storage_outage` breaks.
        disk = files.directory / "disk"
        disk.mkdir()
        files.storage.symlink_to(disk)
        self.checkpoints = disk / "checkpoints"
        self.run = cluster.start_run(train, args=(files,), log_dir=files.directory / "logs", **OPTIONS)
        self.wait_until(self.saved_step, "first checkpoint")

    # -- a round -----------------------------------------------------------------------------------------------------

    def play_round(self, kind: Kind) -> None:
        """Wait for a random moment, inject a fault, and wait until the training has passed its highest step."""
        time.sleep(self.random.uniform(1, 3))
        if self.random.random() < 0.15:  # Otherwise the faults come so quickly that no spare would ever be ready.
            self.run.running(spares=NODES, timeout=TIMEOUT)

        status = self.running()
        self.generation = status.generation
        self.old_checkpoints = set(self.checkpoints.glob("step-*"))
        allowed_restarts = kind.restarts
        saved_step = self.saved_step()

        (moment,) = self.random.choices(MOMENTS, weights=(3, 1, 1))
        if moment == CHECKPOINT:
            self.wait_for_checkpoint_to_begin()
        elif moment == RECOVERY and kind.can_hit_recovery:
            self.kill_rank()
            allowed_restarts += 1
            if kind is KINDS["write-outage"]:
                # Without its storage, a restart continues from the snapshot, even if a checkpoint is newer (ADR 32).
                # Each generation takes a snapshot before its first step.
                saved_step = min(saved_step, self.progress().first_step)
            time.sleep(self.random.uniform(0, 1))
        kind.inject(self)

        # Only a new highest step refills the restart budget. Polling may have missed a generation's last step.
        self.wait_until(self.has_resumed, f"step in generation {self.generation} or later")
        new_step = self.highest_step + 2
        self.wait_until(lambda: self.progress().step >= new_step, f"step {new_step}")

        # A training run that begins again at step 0 reaches the right weights too, so the weights can't show lost work.
        progress = self.progress()
        if progress.generation > status.generation and progress.first_step < saved_step:
            self.violate(f"training resumed at step {progress.first_step}, although step {saved_step} was saved")
        restarts = self.running().restart_count - status.restart_count
        if restarts > allowed_restarts:
            self.violate(f"a round cost {restarts} restarts instead of at most {allowed_restarts}")
        if self.counts.total() >= WARM_UP_FAULTS:
            self.sample_memory()

    def count(self, kind: str) -> None:
        """Count a fault that is about to be injected, under the moment that is observed now."""
        if not self.has_resumed():
            moment = RECOVERY
        elif self.is_writing_checkpoint():
            moment = CHECKPOINT
        else:
            moment = TRAINING
        self.counts[kind, moment] += 1
        narrate(f"fault {self.counts.total()}: {kind}, {moment}, at step {self.progress().step}")

    def violate(self, violation: str) -> None:
        self.violations.append(f"after fault {self.counts.total()}: {violation}")
        narrate(f"VIOLATION: {violation}")

    # -- the faults --------------------------------------------------------------------------------------------------

    def kill_rank(self) -> None:
        status = self.running(self.generation)
        rank = psutil.Process(status.members[self.random.randrange(NODES)].process.pid)
        self.count("rank")
        self.kill(rank)
        self.generation = status.generation + 1

    def kill_agent(self) -> None:
        agent = self.find_actor(self.choose_node(), "NodeAgent")
        self.count("agent")
        self.expect_new_generation()
        self.kill(agent)

    def kill_coordinator(self) -> None:
        coordinator = self.find_actor(self.cluster.nodes[0], "CoordinatorActor")
        self.count("coordinator")
        self.kill(coordinator)
        self.run.running(generation=self.generation, timeout=TIMEOUT)  # Only a restored coordinator can answer.

    def kill_node(self) -> None:
        node = self.choose_node()
        self.count("node")
        self.expect_new_generation()
        self.cluster.kill_node(node)
        self.cluster.add_node()
        self.wait_until_ranks_have_left(node)

    def drain_node(self) -> None:
        node = self.choose_node()
        self.count("drain")
        self.cluster.drain_node(node, deadline_seconds=TIMEOUT)
        self.cluster.add_node()
        self.wait_until_ranks_have_left(node)
        self.cluster.kill_node(node)

    def interrupt_writing(self) -> None:
        self.count("write-outage")
        with self.storage_outage():
            time.sleep(self.random.uniform(*OUTAGE_SECONDS))

    def interrupt_reading(self) -> None:
        """Lose a snapshot's part together with its mirror, so that the next ranks need the unavailable storage."""
        agents = [self.find_actor(node, "NodeAgent") for node in self.cluster.nodes[1:]]
        self.count("read-outage")
        with self.storage_outage():
            self.files.loading_notice.unlink()
            self.expect_new_generation()
            self.kill(*agents)
            self.wait_until(self.files.loading_notice.exists, "attempt to load the state")
            time.sleep(self.random.uniform(*OUTAGE_SECONDS))
            if self.has_resumed():
                raise AssertionError("training resumed during the outage, so the ranks didn't need the storage")

    def freeze_node(self) -> None:
        """Stop all processes of a node for less than the run's limit."""
        raylet = self.find_actor(self.choose_node(), "NodeAgent").parent()
        self.count("frozen-node")
        self.freeze(raylet, *raylet.children(recursive=True))

    def freeze_control_store(self) -> None:
        (store,) = [child for child in psutil.Process().children() if child.name() == "gcs_server"]
        self.count("stalled-store")
        self.freeze(store)

    def freeze(self, *processes: psutil.Process) -> None:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.suspend()
        time.sleep(self.random.uniform(*FREEZE_SECONDS))
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.resume()

    def inject_nan(self) -> None:
        request = self.files.nan_request(rank=self.random.randrange(NODES))
        self.count("nan")
        self.expect_new_generation()
        request.touch()
        self.wait_until(lambda: not request.exists(), "NaN in a rank's loss")

    @contextlib.contextmanager
    def storage_outage(self) -> Iterator[None]:
        """Point the storage's link at itself. Every access then fails with ELOOP, which also stops root."""
        self.link_storage(self.files.storage)
        time.sleep(0.1)  # A system call that has already followed the link may still commit a checkpoint.
        saved_step = self.saved_step()
        yield
        if self.saved_step() != saved_step:
            raise AssertionError("a checkpoint was written during the outage")
        self.link_storage(self.checkpoints.parent)
        self.wait_until(lambda: self.saved_step() > saved_step, "checkpoint after the outage")

    def link_storage(self, target: Path) -> None:
        link = self.files.directory / "new-link"
        link.symlink_to(target)
        link.replace(self.files.storage)

    def choose_node(self) -> Any:
        """Choose any node but the first. The driver needs that node, and its agent must live through all faults."""
        return self.random.choice(self.cluster.nodes[1:])

    def kill(self, *processes: psutil.Process) -> None:
        for process in processes:
            process.kill()
        self.wait_until(lambda: not any(map(is_alive, processes)), "exit of the killed processes")

    def expect_new_generation(self) -> None:
        """Require that the generation which has last finished a step is replaced before the round ends."""
        self.generation = max(self.generation, self.progress().generation + 1)

    # -- observing ---------------------------------------------------------------------------------------------------

    def running(self, generation: int = 1) -> Any:
        """Wait until the ranks are running, and return the coordinator's own status, with their pids and nodes."""
        return self.run.running(generation, timeout=TIMEOUT)._details  # noqa: SLF001

    def wait_until(self, condition: Callable[[], Any], what: str) -> Any:
        return self.run.wait_until(condition, what, timeout=TIMEOUT)

    def wait_until_ranks_have_left(self, node: Any) -> None:
        def have_left() -> bool:
            status = self.running()
            self.generation = max(self.generation, status.generation)
            return all(member.node != node.node_id for member in status.members.values())

        self.wait_until(have_left, f"generation without node {node.node_id[:8]}")

    def wait_for_checkpoint_to_begin(self) -> None:
        """Poll more often than `wait_until`, which would miss most checkpoints."""
        deadline = time.monotonic() + TIMEOUT
        while not self.is_writing_checkpoint():
            if time.monotonic() > deadline:
                raise TimeoutError(f"no checkpoint began within {TIMEOUT:g} s")
            time.sleep(0.005)

    def is_writing_checkpoint(self) -> bool:
        """Return whether a new checkpoint lacks the file that torch.distributed.checkpoint writes last."""
        new_checkpoints = set(self.checkpoints.glob("step-*")) - self.old_checkpoints
        return any(not (checkpoint / ".metadata").exists() for checkpoint in new_checkpoints)

    def progress(self) -> Progress:
        progress = self.files.read_progress()
        self.highest_step = max(self.highest_step, progress.step)
        return progress

    def has_resumed(self) -> bool:
        return self.progress().generation >= self.generation

    def saved_step(self) -> int:
        saved = raylaunch.State.peek(self.checkpoints)
        return 0 if saved is None else saved.step

    def find_actor(self, node: Any, class_name: str) -> psutil.Process:
        """Find an actor among the children of a node's raylet. Ray 2.60 names each process after its actor's class."""
        (raylet,) = [child for child in psutil.Process().children() if f"--node_id={node.node_id}" in command(child)]

        def find() -> psutil.Process | None:
            return next((child for child in raylet.children() if command(child).startswith(f"ray::{class_name}")), None)

        return self.wait_until(find, f"{class_name} on node {node.node_id[:8]}")

    def sample_memory(self) -> None:
        agents = [memory_of(self.find_actor(node, "NodeAgent")) for node in self.cluster.nodes]
        sample = {
            "the driver": memory_of(psutil.Process()),
            "the first node's agent": agents[0],
            "the largest other agent": max(agents[1:]),
        }
        for name, megabytes in sample.items():
            self.memory.setdefault(name, []).append(megabytes)
        narrate("memory: " + ", ".join(f"{name} {megabytes:.1f} MB" for name, megabytes in sample.items()))


class Kind(NamedTuple):
    """A kind of fault."""

    inject: Callable[[Chaos], None]
    #: The number of restarts that the fault may cost, according to docs/reference/failures.md.
    restarts: int
    can_hit_recovery: bool = True


KINDS = {
    "rank": Kind(Chaos.kill_rank, restarts=1),
    "agent": Kind(Chaos.kill_agent, restarts=1),
    "coordinator": Kind(Chaos.kill_coordinator, restarts=0),
    "node": Kind(Chaos.kill_node, restarts=1),
    "drain": Kind(Chaos.drain_node, restarts=0),
    "write-outage": Kind(Chaos.interrupt_writing, restarts=0),
    "frozen-node": Kind(Chaos.freeze_node, restarts=0),
    "stalled-store": Kind(Chaos.freeze_control_store, restarts=0),
    # Each generation that begins during the outage may fail.
    "read-outage": Kind(Chaos.interrupt_reading, restarts=3, can_hit_recovery=False),
    "nan": Kind(Chaos.inject_nan, restarts=1, can_hit_recovery=False),
}


# -- processes -------------------------------------------------------------------------------------------------------


def command(process: psutil.Process) -> str:
    """Return a process's command line, which is empty if the process has exited."""
    with contextlib.suppress(psutil.NoSuchProcess):
        return " ".join(process.cmdline()).strip()
    return ""


def is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return bool(process.is_running() and process.status() != psutil.STATUS_ZOMBIE)
    return False


def memory_of(process: psutil.Process) -> float:
    """Return a process's private memory and its memory files, in MB. An agent holds the snapshots as such files."""
    sizes_by_inode = {}
    for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(descriptor).startswith("/memfd:"):
                stat = descriptor.stat()
                sizes_by_inode[stat.st_ino] = stat.st_size
    memory = process.memory_info()
    return float(memory.rss - memory.shared + sum(sizes_by_inode.values())) / 1e6


def processes_of_runs() -> list[str]:
    """Describe the processes of the cluster that an idle cluster wouldn't have."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            is_in_cluster = process.environ().get(MARKER_VARIABLE) == os.environ[MARKER_VARIABLE]
            is_part_of_ray = process.ppid() == os.getpid() or command(process).startswith(IDLE_COMMANDS)
            is_clusters_keeper = command(process).startswith("local-cluster-")
            if is_in_cluster and not is_part_of_ray and not is_clusters_keeper:
                found.append(f"{process.pid} ({command(process)[:80]})")
    return found


# -- the checks at the end, which yield the violations ---------------------------------------------------------------


def check_processes() -> Iterator[str]:
    deadline = time.monotonic() + 10
    while (remaining := processes_of_runs()) and time.monotonic() < deadline:
        time.sleep(0.1)
    print(f"remaining processes: {len(remaining)}")
    for process in remaining:
        yield f"process {process} has outlived the run"


def check_memory(memory: dict[str, list[float]]) -> Iterator[str]:
    if len(memory.get("the driver", [])) < 2 * MEMORY_SAMPLES:
        print(f"memory: NOT CHECKED, because that needs {2 * MEMORY_SAMPLES} rounds after {WARM_UP_FAULTS} faults")
        return
    for name, samples in memory.items():
        first = statistics.median(samples[:MEMORY_SAMPLES])
        last = statistics.median(samples[-MEMORY_SAMPLES:])
        print(f"memory of {name}: {first:.1f} MB after the warm-up, {last:.1f} MB at the end")
        if last - first > ALLOWED_GROWTH:
            yield f"the memory of {name} has grown by {last - first:.1f} MB"


def check_weights(result: raylaunch.RunResult, directory: Path) -> Iterator[str]:
    """Repeat the training without faults, and compare the weights bit by bit. A NaN is unequal to everything."""
    steps, weights = result[0]
    files = Files(directory / "undisturbed")
    files.directory.mkdir()
    undisturbed = raylaunch.run(train, args=(files, steps), log_dir=files.directory / "logs", **OPTIONS)
    _, expected_weights = undisturbed[0]

    different = [name for name, expected in expected_weights.items() if not torch.equal(weights[name], expected)]
    print(
        f"weights after {steps} steps: {len(different)} of {len(weights)} tensors differ from an undisturbed training"
    )
    if different:
        yield f"the weights differ from those of an undisturbed training, first in {different[0]}"
    if undisturbed.restart_count:
        yield "the undisturbed training has restarted"


# -- the program -----------------------------------------------------------------------------------------------------


def main() -> None:
    options = parse_arguments()
    logging.basicConfig(format="%(asctime)s  %(message)s", datefmt="%H:%M:%S")
    directory = Path(tempfile.mkdtemp(prefix="raylaunch-chaos-"))
    os.environ[MARKER_VARIABLE] = str(directory)
    os.environ.update(RAY_SETTINGS)
    narrate(f"seed {options.seed}; the journal, the ranks' output and the checkpoints are in {directory}")

    with LocalCluster(nodes=NODES, cpus=1, fast_health_checks=False) as cluster:
        chaos = Chaos(cluster, Files(directory), seed=options.seed)
        assert len(processes_of_runs()) > 2 * NODES, "the search for remaining processes misses ranks or agents"
        try:
            inject_faults(chaos, options)
            chaos.files.stop_request.touch()
            result = chaos.run.result(timeout=TIMEOUT)
        finally:
            print_counts(chaos.counts)

        print(f"seed {options.seed}: {result.costs._with_time()}")
        violations = [
            *chaos.violations,
            *check_processes(),
            *check_memory(chaos.memory),
            *check_weights(result, directory),
        ]

    for violation in violations:
        print(f"VIOLATION: {violation}")
    print(f"{chaos.counts.total()} faults, {len(violations)} violations, goodput {result.costs.goodput:.1%}")
    sys.exit(1 if violations else 0)


def inject_faults(chaos: Chaos, options: argparse.Namespace) -> None:
    """Draw the kinds like cards from a shuffled deck, so that even a short run meets every kind."""
    deadline = time.monotonic() + 60 * options.minutes
    deck: list[str] = []
    while time.monotonic() < deadline or chaos.counts.total() < options.faults:
        if not deck:
            deck = chaos.random.sample(options.kinds, k=len(options.kinds))
        chaos.play_round(KINDS[deck.pop()])


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chaos", description=__doc__.partition("\n")[0])
    parser.add_argument("--minutes", type=float, default=15, help="how long to inject faults (default: 15)")
    parser.add_argument("--seed", type=int, default=0, help="selects the faults and their targets (default: 0)")
    parser.add_argument("--faults", type=int, default=0, help="continue until at least this many faults are injected")
    parser.add_argument("--kinds", default=",".join(KINDS), help="the kinds of fault (default: %(default)s)")
    options = parser.parse_args()
    options.kinds = options.kinds.split(",")
    if not set(options.kinds) <= KINDS.keys():
        parser.error(f"--kinds accepts only {', '.join(KINDS)}")
    return options


def print_counts(counts: Counter[tuple[str, str]]) -> None:
    print(f"\n| fault | {' | '.join(MOMENTS)} | in all |\n|---|---|---|---|---|")
    for kind in KINDS:
        row = [counts[kind, moment] for moment in MOMENTS]
        print(f"| {kind} | {' | '.join(map(str, row))} | {sum(row)} |")
    print()


def narrate(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  chaos: {text}", flush=True)


if __name__ == "__main__":
    main()
