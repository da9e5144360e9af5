"""What is measured: the peers and their settings, and the scenarios.

A scenario is one experiment of one peer, and yields samples. The first failure ends the experiment.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import psutil

from benchmarks import overview
from benchmarks.experiment import ROOT, Experiment, Failed, NoEnd, Note, kill, tree
from benchmarks.peers import Order, on_two_hosts
from benchmarks.peers.with_torchrun import SHORT_WAITS
from benchmarks.quiet import wait_until_quiet
from benchmarks.table import OURS, Sample

#: Time limits in seconds. Anything that takes longer has failed.
START_SECONDS = 90.0
COMPILING_START_SECONDS = 300.0
RECOVERY_SECONDS = 30.0
NODE_RECOVERY_SECONDS = 45.0
END_SECONDS = 30.0
#: The limit until all spares are warm. Only raylaunch has spares.
ARMED_SECONDS = 120.0
#: The run's restart limit for each kill: some peers need several restarts for one.
RESTARTS_PER_KILL = 3
RANKS = 4
EIGHT = 8
IMPORTS = 5
#: The time between a recovery and the next kill, in seconds.
SOON_SECONDS = 3.0
#: How long a program trains between its first step and a kill, in seconds. Spares share the cores with it.
TRAINING_SECONDS = 30.0
PROGRAM_RANKS = 2
#: The scripts in `programs/`: their titles, and the share of torchrun's time that a recovery is expected to take.
PROGRAMS = {
    "ddp": ("plain DDP with AdamW", 0.1),
    "transformers": ("Transformers' `Trainer`", 0.35),
    "lightning": ("Lightning", 0.35),
}
#: The programs that raylaunch has an integration for.
FRAMEWORKS = ("transformers", "lightning")
#: The ways in which `benchmarks.transformer` is distributed, and their titles.
PARALLEL = {"ddp": "DDP", "fsdp2": "FSDP2"}
#: With this many layers, `benchmarks.transformer` has 83 million parameters, and 1.0 GB of state.
GIGABYTE_LAYERS = 26
#: A framework with `State` is killed within this time, in seconds. A young generation saves more often than that.
SNAPSHOTS_SECONDS = 4.0
#: A group has made this many steps before it is killed. At first, `State` takes a snapshot at every step.
SETTLING_STEPS = 8
COSTS_SECONDS = 300.0


@dataclass(frozen=True)
class Peer:
    """A launcher with its settings. `kills`: how many ranks are killed in one experiment, one after the other."""

    name: str
    module: str
    options: dict[str, Any] = field(default_factory=dict)
    environ: dict[str, str] = field(default_factory=dict)
    kills: int = 1


COLD = f"{OURS}/no-spares"
PROCESS = f"{OURS}/process"
COMMAND = f"{OURS}/command"
STANDALONE = f"{OURS}/standalone"
MANY_CORES = f"{OURS}/64-cores"
TORCHRUN, UNSHARED = "torchrun", "torchrun/own-store"
RAY_TRAIN = "ray-train"
ACTORS = "bare-actors"
TUNED = "torchrun/short-waits"
RAY_START = "ray-start"
OWN_STORE = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
#: The launchers on two hosts, with their arguments for `python -m`.
HOST_LAUNCHERS = {
    COMMAND: ("raylaunch", "run"),
    UNSHARED: ("torch.distributed.run",),
    TUNED: ("torch.distributed.run", f"--rdzv-conf={SHORT_WAITS}"),
}

PEERS = {
    peer.name: peer
    for peer in (
        Peer(OURS, "benchmarks.peers.with_raylaunch", {"spares": "auto"}, kills=3),
        Peer(COLD, "benchmarks.peers.with_raylaunch", {"spares": 0}, kills=3),
        Peer(PROCESS, "benchmarks.peers.with_raylaunch", {"spares": "auto", "isolation": "process"}, kills=3),
        Peer(COMMAND, "benchmarks.peers.with_raylaunch_command"),
        Peer(STANDALONE, "benchmarks.peers.with_raylaunch_standalone"),
        Peer(MANY_CORES, "benchmarks.peers.with_raylaunch_standalone", {"cores": 64}),
        Peer(TORCHRUN, "benchmarks.peers.with_torchrun"),
        Peer(UNSHARED, "benchmarks.peers.with_torchrun", environ=OWN_STORE),
        Peer(
            RAY_TRAIN,
            "benchmarks.peers.with_ray_train",
            # After the loss of a node, Ray Train 2.60 waits this long for the original number of workers. Its default
            # of 60 s would dominate the result.
            environ={"RAY_TRAIN_V2_ENABLED": "1", "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "12"},
            kills=2,
        ),
        Peer(ACTORS, "benchmarks.peers.with_actors", kills=2),
        Peer(TUNED, on_two_hosts.__name__, environ=OWN_STORE),
        Peer(RAY_START, on_two_hosts.__name__),
    )
}


def launch_train_and_kill(peer: Peer, number: int, folder: str, *, name: str) -> Iterator[Sample]:
    """Run the experiment of `benchmarks.overview`. A failure counts against every quantity that is still missing."""
    program = overview.PROGRAMS[name]
    is_ours = peer.name.startswith(OURS)
    options = {"state": is_ours, "arguments": program.arguments, "parallel": "fsdp2", "layers": GIGABYTE_LAYERS}
    order = Order(folder, _script(program.script), workers=(overview.RANKS, overview.RANKS), options=options)
    missing = [quantity for quantity in overview.QUANTITIES if is_ours or quantity != "spare"]
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            for quantity, value in overview.measure(experiment, program, number=number, is_ours=is_ours):
                missing.remove(quantity)
                yield Sample(f"{name}-{quantity}", peer.name, number, value)
        except Failed as failed:
            for quantity in missing:
                yield Sample(f"{name}-{quantity}", peer.name, number, None, str(failed))


def train_and_kill(peer: Peer, number: int, folder: str, *, program: str, compiled: bool = False) -> Iterator[Sample]:
    """Start a script of `programs/`, and kill a rank whenever it has trained for `TRAINING_SECONDS`."""
    script = _script(program)
    name = f"{program}-compiled" if compiled else program
    start_seconds = COMPILING_START_SECONDS if compiled else START_SECONDS
    order = Order(
        folder,
        script,
        workers=(PROGRAM_RANKS, PROGRAM_RANKS),
        restarts=RESTARTS_PER_KILL * peer.kills,
        options={"arguments": ["--compile"] if compiled else []},
    )
    # The compiler's cache is empty at each launch, and warm after a kill.
    environ = {**peer.environ, "TORCHINDUCTOR_CACHE_DIR": os.path.join(folder, "inductor")}
    with Experiment(peer.module, order, environ) as experiment:
        what = f"{name}-start"
        try:
            group = experiment.wait_for_group("the first step", PROGRAM_RANKS, start_seconds)
            yield Sample(what, peer.name, number, max(note.at for note in group) - experiment.read("called"))
            what = f"{name}-kill"
            for count in range(peer.kills):
                time.sleep(TRAINING_SECONDS)
                at = kill([group[(number + count) % PROGRAM_RANKS].pid])
                group = experiment.wait_for_group("the first step after a kill", PROGRAM_RANKS, START_SECONDS, at)
                if any(note.step == 1 for note in group):
                    yield Sample(what, peer.name, number, None, "it didn't resume from a checkpoint")
                    return
                yield Sample(what, peer.name, number, max(note.at for note in group) - at)
                later = experiment.wait_for(
                    "the next steps", partial(experiment.read, f"later-{group[0].pid}"), START_SECONDS
                )
                yield Sample(f"{name}-later", peer.name, number, later - group[0].at)
        except Failed as failed:
            yield Sample(what, peer.name, number, None, str(failed))


def _script(program: str) -> str:
    return os.path.join(ROOT, "benchmarks", "programs", f"train_{program}.py")


def launch(peer: Peer, number: int, folder: str, *, what: str, task: str) -> Iterator[Sample]:
    """Start two ranks, and measure the time until their first optimizer step."""
    order = Order(folder, task, workers=(PROGRAM_RANKS, PROGRAM_RANKS), restarts=0, options=peer.options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            group = experiment.wait_for_group("the first step", PROGRAM_RANKS, START_SECONDS)
            yield Sample(what, peer.name, number, max(note.at for note in group) - experiment.read("called"))
        except Failed as failed:
            yield Sample(what, peer.name, number, None, str(failed))


def launch_costs(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Start two ranks, and add up the CPU time and the memory of all processes at the first optimizer step."""
    order = Order(folder, _script("ddp"), workers=(PROGRAM_RANKS, PROGRAM_RANKS), restarts=0, options=peer.options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            experiment.wait_for_group("the first step", PROGRAM_RANKS, START_SECONDS)
        except Failed as failed:
            yield Sample("cores-cpu", peer.name, number, None, str(failed))
            return
        totals = {"cores-cpu": 0.0, "cores-processes": 0.0, "cores-memory": 0.0}
        for pid in experiment.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                process = psutil.Process(pid)
                times = process.cpu_times()
                totals["cores-cpu"] += times.user + times.system + times.children_user + times.children_system
                totals["cores-memory"] += process.memory_full_info().pss
                totals["cores-processes"] += 1
    for what, total in totals.items():
        yield Sample(what, peer.name, number, total)


def lose_work(
    peer: Peer,
    number: int,
    folder: str,
    *,
    what: str,
    task: str = "transformer",
    parallel: str = "ddp",
    nodes: int = 1,
) -> Iterator[Sample]:
    """Train, and kill a rank or the second node. Measure until the step count is back where it was."""
    options = {**peer.options, "parallel": parallel, "state": peer.name.startswith(OURS)}
    workers = (PROGRAM_RANKS // nodes, PROGRAM_RANKS)
    order = Order(folder, task, workers, nodes, RESTARTS_PER_KILL * peer.kills, options)
    kills = peer.kills if nodes == 1 else 1
    moment = random.Random(number).random()
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            group = experiment.wait_for_group("the start of training", PROGRAM_RANKS, START_SECONDS)
            for count in range(kills):
                if task.endswith(".py"):  # The kill doesn't wait for a script's spares, as in `train_and_kill`.
                    time.sleep(TRAINING_SECONDS)
                armed = experiment.wait_until_armed(group, ARMED_SECONDS)
                # A round's kills are spread evenly over the interval, in the same way for all peers.
                _wait_within_interval(experiment, group, (count + moment) / kills, has_state=options["state"])
                rank = group[(number + count) % PROGRAM_RANKS]
                at = kill([rank.pid] if nodes == 1 else [*tree(armed["victim"]), *armed["there"]])
                reached = min([steps for steps, end in experiment.steps(note.rank) if end < at][-1] for note in group)
                group = experiment.wait_for_group("the new group", workers[0], START_SECONDS, at)
                if not group[0].step:
                    yield Sample(what, peer.name, number, None, "it began at step 0 again")
                    return
                back = max(_wait_for_step(experiment, note, reached) for note in group)
                yield Sample(what, peer.name, number, back - at)
                yield Sample(f"{what}-steps", peer.name, number, max(0, reached - group[0].step))
        except Failed as failed:
            yield Sample(what, peer.name, number, None, str(failed))


def _wait_within_interval(experiment: Experiment, group: list[Note], fraction: float, *, has_state: bool) -> None:
    """Wait until this fraction of an interval between two saves has passed."""
    if has_state:
        _wait_for_step(experiment, group[0], group[0].step + SETTLING_STEPS)
        reports_snapshots = experiment.read("saving") is not None
        if not reports_snapshots:
            time.sleep(fraction * SNAPSHOTS_SECONDS)
            return
    else:
        experiment.wait_for("the interval of the checkpoints", partial(experiment.read, "interval"), COSTS_SECONDS)
    began = time.monotonic()
    saving = experiment.wait_for(
        "a save", lambda: at if (at := experiment.read("saving") or 0) > began else None, START_SECONDS
    )
    time.sleep(max(0.0, saving + fraction * experiment.read("interval")["seconds"] - time.monotonic()))


def _wait_for_step(experiment: Experiment, note: Note, count: int) -> float:
    """Wait until a rank has this step count, by loading or by training. Returns since when it has."""

    def look() -> float | None:
        counts = [(note.step, note.at), *experiment.steps(note.rank)]
        return next((at for steps, at in counts if steps >= count and at >= note.at), None)

    return experiment.wait_for("the steps", look, START_SECONDS)


def saving_costs(peer: Peer, number: int, folder: str, *, parallel: str) -> Iterator[Sample]:
    """Measure what the ways of saving cost the transformer. They take turns in the same ranks."""
    options = {**peer.options, "spares": 0, "parallel": parallel}
    order = Order(folder, "saving_costs", (PROGRAM_RANKS, PROGRAM_RANKS), restarts=0, options=options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            costs = experiment.wait_for("the costs", lambda: experiment.read("costs"), COSTS_SECONDS)
        except Failed as failed:
            yield Sample(f"state-{parallel}-blocked", peer.name, number, None, str(failed))
            return
    for cost, ways in costs.items():
        for way, values in ways.items():
            yield from (Sample(f"state-{parallel}-{cost}", way, number, value) for value in values)


def start_and_kill(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Start a run, and kill `peer.kills` of its ranks, one after the other."""
    order = Order(folder, "idle", restarts=RESTARTS_PER_KILL * peer.kills, options=peer.options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            group = experiment.wait_for_group("the first all-reduce", RANKS, START_SECONDS)
        except Failed as failed:
            yield Sample("start", peer.name, number, None, str(failed))
            return
        yield Sample("start", peer.name, number, max(note.at for note in group) - experiment.read("called"))
        recovered: list[float] = []
        try:
            for count in range(peer.kills):
                experiment.wait_until_armed(group, ARMED_SECONDS)
                time.sleep(SOON_SECONDS)  # raylaunch makes pauses between groups that fail within 2 s
                wait_until_quiet()
                if count == peer.kills - 1:
                    yield from (Sample("spare", peer.name, number, size) for size in spare_memory(experiment))
                at = kill([group[(number + count) % RANKS].pid])
                group = experiment.wait_for_group("the first all-reduce after a kill", RANKS, RECOVERY_SECONDS, at)
                recovered.append(max(note.at for note in group) - at)
            for size in coordinator_memory(experiment):
                yield Sample("memory", peer.name, number, size)
            experiment.end(END_SECONDS)
        except Failed as failed:
            if isinstance(failed, NoEnd):
                recovered.pop()  # a recovery doesn't count if the run can't end after it
            yield Sample("kill", peer.name, number, None, str(failed))
        for seconds in recovered:
            yield Sample("kill", peer.name, number, seconds)


def kill_again(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Kill a rank, and others soon after each recovery, whether or not the spares are warm again."""
    order = Order(folder, "idle", restarts=RESTARTS_PER_KILL * (peer.kills + 1), options=peer.options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            group = experiment.wait_for_group("the first all-reduce", RANKS, START_SECONDS)
            experiment.wait_until_armed(group, ARMED_SECONDS)
            for count in range(peer.kills + 1):
                at = kill([group[(number + count) % RANKS].pid])
                group = experiment.wait_for_group("the first all-reduce after a kill", RANKS, RECOVERY_SECONDS, at)
                if count:
                    yield Sample("again", peer.name, number, max(note.at for note in group) - at)
                time.sleep(SOON_SECONDS)
            experiment.end(END_SECONDS)
        except Failed as failed:
            yield Sample("again", peer.name, number, None, str(failed))


def start_eight(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Start a run with eight ranks, and measure the time until their first all-reduce."""
    order = Order(folder, "once", workers=(EIGHT, EIGHT), restarts=0, options=peer.options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            group = experiment.wait_for_group("the first all-reduce", EIGHT, START_SECONDS)
            yield Sample("eight", peer.name, number, max(note.at for note in group) - experiment.read("called"))
        except Failed as failed:
            yield Sample("eight", peer.name, number, None, str(failed))


def end_at_once(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Run a program that ends at once, on one of up to two nodes."""
    order = Order(folder, "none", restarts=0, options={**peer.options, "elastic": True})
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            experiment.finish(START_SECONDS)
            yield Sample("true", peer.name, number, experiment.read("ended") - experiment.read("called"))
        except Failed as failed:
            yield Sample("true", peer.name, number, None, str(failed))


def lose_node(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Run two ranks on each of two nodes, and kill the node without driver and store. The other two ranks continue."""
    order = Order(folder, "idle", workers=(2, RANKS), nodes=2, restarts=RESTARTS_PER_KILL, options=peer.options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            group = experiment.wait_for_group("the first all-reduce", RANKS, START_SECONDS)
            armed = experiment.wait_until_armed(group, ARMED_SECONDS)
            wait_until_quiet()
            # Forked ranks aren't the raylet's descendants.
            doomed = [*tree(armed["victim"]), *armed.get("there", ())]
            _check_spread(group, doomed)
            at = kill(doomed)
            group = experiment.wait_for_group("the survivors' first all-reduce", RANKS // 2, NODE_RECOVERY_SECONDS, at)
            experiment.end(END_SECONDS)
            yield Sample("node", peer.name, number, max(note.at for note in group) - at)
        except Failed as failed:
            yield Sample("node", peer.name, number, None, str(failed))


def lose_host(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Start a launcher on each of two hosts, and kill the second host's processes after `TRAINING_SECONDS`."""
    if peer.name == RAY_START:
        yield from _start_only_ray(peer, number, folder)
        return
    options = {"launcher": HOST_LAUNCHERS[peer.name]}
    order = Order(folder, _script("ddp"), workers=(1, 2), nodes=2, restarts=RESTARTS_PER_KILL, options=options)
    with Experiment(on_two_hosts.__name__, order, peer.environ) as experiment:
        what = "hosts-start"
        try:
            group = experiment.wait_for_group("the first step on both hosts", size=2, seconds=START_SECONDS)
            yield Sample(what, peer.name, number, max(note.at for note in group) - experiment.read("called"))
            what = "hosts-loss"
            time.sleep(TRAINING_SECONDS)
            at = on_two_hosts.kill_second_host(folder)
            (survivor,) = experiment.wait_for_group("the survivor's step", size=1, seconds=START_SECONDS, after=at)
            if survivor.step == 1:
                yield Sample(what, peer.name, number, None, "it didn't resume from a checkpoint")
                return
            yield Sample(what, peer.name, number, survivor.at - at)
        except Failed as failed:
            yield Sample(what, peer.name, number, None, str(failed))


def _start_only_ray(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Measure `ray start --head`, the time that raylaunch is expected to add to torchrun's launch."""
    with Experiment(peer.module, Order(folder, "none"), peer.environ) as experiment:
        try:
            experiment.finish(START_SECONDS)
            yield Sample("hosts-start", peer.name, number, experiment.read("ended") - experiment.read("called"))
        except Failed as failed:
            yield Sample("hosts-start", peer.name, number, None, str(failed))


def grow(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Train with DDP on one node, and free a second node with as many CPUs."""
    order = Order(folder, "ddp", workers=(RANKS, EIGHT), nodes=2, options={**peer.options, "grow": True})
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            experiment.wait_until_armed(
                experiment.wait_for_group("the first step", RANKS, START_SECONDS), ARMED_SECONDS
            )
            wait_until_quiet()
            experiment.say("go")
            group = experiment.wait_for_group("the first step on both nodes", EIGHT, START_SECONDS)
            experiment.end(END_SECONDS)
            yield Sample("grow", peer.name, number, max(note.at for note in group) - experiment.read("freed"))
        except Failed as failed:
            yield Sample("grow", peer.name, number, None, str(failed))


def _check_spread(group: list[Note], doomed: list[int]) -> None:
    there = sum(note.pid in doomed for note in group)
    if there != RANKS // 2:
        raise Failed(f"before the node was killed: {there} ranks were on it, instead of {RANKS // 2}")


def train_digits(peer: Peer, number: int, folder: str) -> Iterator[Sample]:
    """Measure the steps per second of DDP on the handwritten digits, while the launcher is idle."""
    order = Order(folder, "digits", restarts=0, options=peer.options)
    with Experiment(peer.module, order, peer.environ) as experiment:
        try:
            group = experiment.wait_for_group("the first steps", RANKS, START_SECONDS)
            experiment.wait_until_armed(group, ARMED_SECONDS)
            wait_until_quiet()
            experiment.say("go")
            speeds: list[float] = experiment.wait_for(
                "the timed steps", lambda: experiment.read("speeds"), START_SECONDS
            )
            experiment.end(END_SECONDS)
            for speed in speeds:
                yield Sample("digits", peer.name, number, speed)
        except Failed as failed:
            yield Sample("digits", peer.name, number, None, str(failed))


def import_it(peer: Peer, number: int, _folder: str) -> Iterator[Sample]:
    """Measure `import raylaunch` in a new process. It must import neither torch nor Ray."""
    program = (
        "import json, sys, time; started = time.perf_counter(); import raylaunch;"
        " print(json.dumps([time.perf_counter() - started, sorted({'torch', 'ray', 'numpy'} & set(sys.modules))]))"
    )
    wait_until_quiet()
    for _ in range(IMPORTS):
        out = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, text=True).stdout
        seconds, brought = json.loads(out)
        if brought:
            yield Sample("import", peer.name, number, None, f"it imports {', '.join(brought)}")
        else:
            yield Sample("import", peer.name, number, seconds)


def coordinator_memory(experiment: Experiment) -> Iterator[float]:
    """Yield the resident size of the run's coordinator actors, in bytes. Other launchers have none."""
    for pid, command in experiment.processes().items():
        if command.startswith("ray::CoordinatorActor"):
            with open(f"/proc/{pid}/statm", encoding="ascii") as file:
                yield int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def spare_memory(experiment: Experiment) -> Iterator[float]:
    """Yield the private memory of the spares of a function, in bytes."""
    for pid, command in experiment.processes().items():
        if command.startswith(("raylaunch spare", "ray::WorkerActor")):
            with open(f"/proc/{pid}/smaps_rollup", encoding="ascii") as lines:
                yield 1024 * sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))


@dataclass(frozen=True)
class Scenario:
    """A measurement and its peers. `what`: the table rows that it fills.

    `kills`: the number of kills in an experiment, if that must be the same for all peers.
    """

    run: Callable[[Peer, int, str], Iterator[Sample]]
    peers: tuple[str, ...]
    what: tuple[str, ...]
    kills: int = 0
    needs_root: bool = False


ALL = tuple(peer for peer in PEERS if peer not in (COMMAND, STANDALONE, MANY_CORES, TUNED, RAY_START))
LAUNCHED = (OURS, PROCESS, TORCHRUN)
SCRIPTED = (COMMAND, UNSHARED)
SAVING = (OURS, UNSHARED, RAY_TRAIN)
WITHOUT_CLUSTER = (STANDALONE, UNSHARED)
SCENARIOS = {
    **{
        name: Scenario(
            partial(launch_train_and_kill, name=name),
            peers=WITHOUT_CLUSTER,
            what=tuple(f"{name}-{quantity}" for quantity in overview.QUANTITIES),
        )
        for name in overview.PROGRAMS
    },
    **{
        name: Scenario(
            partial(train_and_kill, program=name),
            SCRIPTED,
            (f"{name}-start", f"{name}-kill", f"{name}-later"),
        )
        for name in PROGRAMS
    },
    **{
        f"{name}-state": Scenario(
            partial(lose_work, what=f"{name}-state", task=_script(f"{name}_state")),
            SCRIPTED,
            (f"{name}-state", f"{name}-state-steps"),
            kills=2,
        )
        for name in FRAMEWORKS
    },
    "ddp-compiled": Scenario(
        partial(train_and_kill, program="ddp", compiled=True),
        peers=SCRIPTED,
        what=("ddp-compiled-start", "ddp-compiled-kill", "ddp-compiled-later"),
    ),
    "launch": Scenario(partial(launch, what="launch", task="ddp"), (OURS, COLD, TORCHRUN), ("launch",)),
    "cores": Scenario(
        launch_costs, (STANDALONE, MANY_CORES, TORCHRUN), ("cores-cpu", "cores-processes", "cores-memory")
    ),
    "import": Scenario(import_it, (OURS,), ("import",)),
    "kill": Scenario(start_and_kill, ALL, ("start", "kill", "memory", "spare")),
    "digits": Scenario(train_digits, (OURS, TORCHRUN), ("digits",)),
    "again": Scenario(kill_again, (OURS, PROCESS, UNSHARED), ("again",)),
    "eight": Scenario(start_eight, LAUNCHED, ("eight",)),
    "grow": Scenario(grow, (OURS, PROCESS), ("grow",)),
    "true": Scenario(end_at_once, (COMMAND, TORCHRUN), ("true",)),
    "node": Scenario(lose_node, (OURS, TORCHRUN, UNSHARED, RAY_TRAIN), ("node",)),
    "hosts": Scenario(lose_host, (*HOST_LAUNCHERS, RAY_START), ("hosts-start", "hosts-loss"), needs_root=True),
    **{
        f"state-{name}": Scenario(
            partial(lose_work, what=f"state-{name}", parallel=name),
            SAVING,
            (f"state-{name}", f"state-{name}-steps"),
            kills=2,
        )
        for name in PARALLEL
    },
    "state-node": Scenario(
        partial(lose_work, what="state-node", parallel="fsdp2", nodes=2),
        (OURS,),
        ("state-node", "state-node-steps"),
    ),
    **{
        f"state-{name}-costs": Scenario(
            partial(saving_costs, parallel=name), (OURS,), (f"state-{name}-blocked", f"state-{name}-overhead")
        )
        for name in PARALLEL
    },
}
