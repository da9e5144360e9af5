"""The timed scenarios. Launching takes most of the time, so one experiment yields several figures."""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil

from benchmarks.experiment import Experiment, Failed, Note, kill, tree
from benchmarks.peers import (
    COMPILED_PROJECT,
    OURS,
    PROJECT,
    RAY_TRAIN,
    REPORTS,
    SHARDS,
    SPAWN,
    TORCHRUN,
    UNSHARED_PROJECT,
    Order,
)
from benchmarks.quiet import wait_until_quiet

#: A longer wait counts as a failure, in seconds.
WAIT_SECONDS = 120.0
#: The same limit for the launch of a project, which may compile with an empty cache.
LAUNCH_SECONDS = 600.0
#: After this time, a script's experiment continues even if the spares aren't ready, in seconds.
SPARE_SECONDS = 30.0
ENVIRONMENTS = {
    OURS: {},
    SPAWN: {},
    # By default, torch 2.13 uses one store for all restarts, in which gloo finds the addresses of dead ranks.
    TORCHRUN: {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"},
    # After the loss of a node, Ray Train 2.60 waits this long for the original number of workers. Its default of 60 s
    # would dominate the result.
    RAY_TRAIN: {"RAY_TRAIN_V2_ENABLED": "1", "RAY_TRAIN_WORKER_GROUP_START_TIMEOUT_S": "12"},
}

#: The names of figures, each with its value.
Figures = Iterator[tuple[str, float]]


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """A comparison of raylaunch with one peer.

    Attributes:
        figures: The title of each figure with its unit, in the order of their measurement.
        run: Runs one experiment, given a launcher's name and a folder. None if pytest runs the rounds.
    """

    peer: str
    figures: dict[str, str]
    run: Callable[[str, str], Figures] | None
    needs_root: bool = False


def train_project(launcher: str, folder: str, *, as_function: bool, program: str = PROJECT) -> Figures:
    """Launch the project, and kill a rank after its first checkpoint. The function runs on two nodes."""
    order = Order(folder, launcher, ranks=2, nodes=2 if as_function else 1, program=program)
    module = "with_ray_train" if as_function else "on_one_host"
    with Experiment(f"benchmarks.peers.{module}", order, ENVIRONMENTS[launcher]) as experiment:
        group = experiment.wait_for_group("the first step", order.ranks, LAUNCH_SECONDS)
        yield "launch", last_time(group) - experiment.read("called")

        for rank in range(order.ranks):
            experiment.wait_for("a checkpoint", partial(experiment.read, f"saved-{rank}"), WAIT_SECONDS)
        if launcher == OURS:
            experiment.wait_for("the spares", partial(warm_spares, order), WAIT_SECONDS)
        wait_until_quiet()
        if not as_function:
            yield "memory", memory_of(experiment) / 1e9

        killed_at = kill([group[-1].pid])
        group = experiment.wait_for_group("a step after the kill", order.ranks, WAIT_SECONDS, after=killed_at)
        if group[0].step == 1:
            raise Failed("the training began at step 0 again")
        yield "kill", last_time(group) - killed_at
        if not as_function:
            yield "exit", time_to_exit(experiment, order)


def train_script(launcher: str, folder: str) -> Figures:
    """Launch the script, let it save a checkpoint, kill a rank, and let the script end."""
    order = Order(folder, launcher, ranks=2)
    with Experiment("benchmarks.peers.on_one_host", order, ENVIRONMENTS[launcher]) as experiment:
        group = experiment.wait_for_group("the first step", order.ranks, WAIT_SECONDS)
        yield "launch", last_time(group) - experiment.read("called")

        if launcher == OURS:
            with contextlib.suppress(Failed):
                experiment.wait_for("the spares", partial(warm_spares, order), SPARE_SECONDS)
        wait_until_quiet()
        yield "memory", memory_of(experiment) / 1e9

        experiment.say("go")
        experiment.wait_for("the checkpoint", partial(experiment.read, "saved"), WAIT_SECONDS)

        killed_at = kill([group[-1].pid])
        group = experiment.wait_for_group("a step after the kill", order.ranks, WAIT_SECONDS, after=killed_at)
        if group[0].step == 1:
            raise Failed("the training began at step 0 again")
        yield "kill", last_time(group) - killed_at
        yield "exit", time_to_exit(experiment, order)


def launch_script(launcher: str, folder: str, *, module: str, ranks: int, nodes: int) -> Figures:
    """Launch the script, and let it end after its first steps."""
    order = Order(folder, launcher, ranks=ranks, nodes=nodes)
    with Experiment(f"benchmarks.peers.{module}", order, ENVIRONMENTS[launcher]) as experiment:
        group = experiment.wait_for_group("the first step", ranks, WAIT_SECONDS)
        yield "launch", last_time(group) - experiment.read("called")
        yield "exit", time_to_exit(experiment, order)


def launch_function(launcher: str, folder: str) -> Figures:
    """Start a program that launches a function without a cluster."""
    order = Order(folder, launcher, ranks=2)
    with Experiment("benchmarks.peers.with_spawn", order, ENVIRONMENTS[launcher]) as experiment:
        group = experiment.wait_for_group("the first step", order.ranks, WAIT_SECONDS)
        yield "launch", last_time(group) - experiment.read("called")


def replace_host(launcher: str, folder: str) -> Figures:
    """Launch the script on two hosts. Then let the second host vanish, and start a third host at once."""
    order = Order(folder, launcher, ranks=2, nodes=2)
    with Experiment("benchmarks.peers.on_two_hosts", order, ENVIRONMENTS[launcher]) as experiment:
        experiment.wait_for_group("the first step", order.ranks, WAIT_SECONDS)
        wait_until_quiet()
        experiment.say("vanish")
        cut_at = experiment.wait_for("the cut", partial(experiment.read, "vanished"), WAIT_SECONDS)
        group = experiment.wait_for_group("a step with the new host", order.ranks, WAIT_SECONDS, after=cut_at)
        yield "replacement", last_time(group) - cut_at


def train_function(launcher: str, folder: str) -> Figures:
    """Launch the function on two nodes, kill a rank, and then kill the node without the driver."""
    order = Order(folder, launcher, ranks=2, nodes=2)
    with Experiment("benchmarks.peers.with_ray_train", order, ENVIRONMENTS[launcher]) as experiment:
        group = experiment.wait_for_group("the first step", order.ranks, WAIT_SECONDS)
        yield "launch", last_time(group) - experiment.read("called")

        experiment.wait_until_armed(group, WAIT_SECONDS)
        wait_until_quiet()
        killed_at = kill([group[-1].pid])
        group = experiment.wait_for_group("a step after the kill", order.ranks, WAIT_SECONDS, after=killed_at)
        yield "kill", last_time(group) - killed_at

        armed = experiment.wait_until_armed(group, WAIT_SECONDS)
        wait_until_quiet()
        killed_at = kill([*tree(armed["victim"]), *armed.get("there", ())])
        group = experiment.wait_for_group("a step on the remaining node", 1, WAIT_SECONDS, after=killed_at)
        yield "node", last_time(group) - killed_at


def read_shards(launcher: str, folder: str, *, is_exact: bool) -> Figures:
    """Kill a rank in the first epoch, and time the last epoch. Ray Train always begins the first epoch again."""
    order = Order(folder, launcher, ranks=2, program=SHARDS)
    with Experiment("benchmarks.peers.with_ray_train", order, ENVIRONMENTS[launcher]) as experiment:
        if is_exact and launcher == OURS:
            experiment.say("exact")
        group = experiment.wait_for_group("the first step", order.ranks, WAIT_SECONDS)
        if launcher == OURS:
            experiment.wait_for("the spares", partial(warm_spares, order), WAIT_SECONDS)
        wait_until_quiet()
        yield "memory", memory_of(experiment) / 1e9

        killed_at = kill([group[-1].pid])
        group = experiment.wait_for_group("a step after the kill", order.ranks, WAIT_SECONDS, after=killed_at)
        yield "kill", last_time(group) - killed_at

        if launcher == OURS:  # The second generation's spares would compete with the epoch for the cores.
            experiment.wait_for("the spares", partial(warm_spares, order, generations=2), WAIT_SECONDS)
        wait_until_quiet()
        experiment.say("go")
        yield "epoch", experiment.wait_for("the last epoch", partial(experiment.read, "epoch"), WAIT_SECONDS)


def report_metrics(launcher: str, folder: str, *, variables: dict[str, str]) -> Figures:
    order = Order(folder, launcher, ranks=2, program=REPORTS)
    with Experiment("benchmarks.peers.with_ray_train", order, ENVIRONMENTS[launcher] | variables) as experiment:
        yield "report", 1000 * experiment.wait_for("the reports", partial(experiment.read, "report"), WAIT_SECONDS)


def last_time(group: list[Note]) -> float:
    return max(note.at for note in group)


def time_to_exit(experiment: Experiment, order: Order) -> float:
    """Let the ranks stop. Returns the time from their last step until the launchers have exited."""
    experiment.end(WAIT_SECONDS)
    ended_at = time.monotonic()
    last_step_at: float = max(experiment.read(f"last-{rank}") for rank in range(order.ranks))
    return ended_at - last_step_at


def warm_spares(order: Order, *, generations: int = 1) -> set[int] | None:
    """Return the spares once the journal shows that all of them have imported the program's libraries."""
    (journal,) = {path.resolve() for path in Path(order.folder).rglob("journal.jsonl")}
    *lines, _unfinished = journal.read_text(encoding="utf-8").split("\n")
    importing: set[int] = set()
    warm: set[int] = set()
    for entry in map(json.loads, lines):
        commands = entry.get("commands", ())
        importing.update(command["worker"] for command in commands if command["command"] == "ImportEarly")
        if entry.get("event") == "WorkerReady" and entry["worker"] in importing:
            warm.add(entry["worker"])
    return warm if len(warm) >= generations * order.ranks else None


def memory_of(experiment: Experiment) -> int:
    """Return the proportional set size of all processes together, in bytes."""
    total = 0
    for pid in experiment.processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            total += psutil.Process(pid).memory_full_info().pss
    return total


def project_scenario(title: str, program: str) -> Scenario:
    return Scenario(
        peer=TORCHRUN,
        run=partial(train_project, as_function=False, program=program),
        figures={
            "launch": f"{title}: launch, s",
            "memory": f"{title}: memory of all processes, GB",
            "kill": f"{title}: recovery from a killed rank, s",
            "exit": f"{title}: from the last step to the prompt, s",
        },
    )


def shard_scenario(title: str, *, is_exact: bool) -> Scenario:
    return Scenario(
        peer=RAY_TRAIN,
        run=partial(read_shards, is_exact=is_exact),
        figures={
            "memory": f"{title}: memory of all processes, GB",
            "kill": f"{title}: recovery from a killed rank, s",
            "epoch": f"{title}: a later epoch, s",
        },
    )


SCENARIOS = {
    "lora": project_scenario("LoRA project", PROJECT),
    "unshared": project_scenario("With imports that can't be shared", UNSHARED_PROJECT),
    "compiled": project_scenario("With `torch.compile`", COMPILED_PROJECT),
    "lora-function": Scenario(
        peer=RAY_TRAIN,
        run=partial(train_project, as_function=True),
        figures={
            "launch": "LoRA project: launch on a running cluster, s",
            "kill": "LoRA project: recovery from a killed rank, s",
        },
    ),
    "script": Scenario(
        peer=TORCHRUN,
        run=train_script,
        figures={
            "launch": "Toy script: launch with 2 ranks, s",
            "memory": "Memory of all processes, GB",
            "kill": "Recovery of a toy script (the launcher's own share), s",
            "exit": "From the last step to the prompt with 2 ranks, s",
        },
    ),
    "eight": Scenario(
        peer=TORCHRUN,
        run=partial(launch_script, module="on_one_host", ranks=8, nodes=1),
        figures={"launch": "Launch with 8 ranks, s", "exit": "From the last step to the prompt with 8 ranks, s"},
    ),
    "hosts": Scenario(
        peer=TORCHRUN,
        run=partial(launch_script, module="on_two_hosts", ranks=2, nodes=2),
        figures={"launch": "Launch on two hosts, s", "exit": "From the last step to the prompt on two hosts, s"},
        needs_root=True,
    ),
    "vanished": Scenario(
        peer=TORCHRUN,
        run=replace_host,
        figures={"replacement": "Toy script: replacement of a vanished host, s"},
        needs_root=True,
    ),
    "function": Scenario(
        peer=RAY_TRAIN,
        run=train_function,
        figures={
            "launch": "Launch on a running cluster, s",
            "kill": "Recovery from a killed rank, s",
            "node": "Recovery from a lost node, s",
        },
    ),
    "shard": shard_scenario("A plain shard of Ray Data", is_exact=False),
    "exact-shard": shard_scenario("Ray Data, where only raylaunch resumes the epoch", is_exact=True),
    "report": Scenario(
        peer=RAY_TRAIN,
        run=partial(report_metrics, variables={}),
        figures={"report": "`ray.train.report` in a tight loop, ms"},
    ),
    "polled-report": Scenario(
        peer=RAY_TRAIN,
        run=partial(report_metrics, variables={"RAY_TRAIN_HEALTH_CHECK_INTERVAL_S": "0.01"}),
        figures={"report": "The same, if Ray Train polls every 10 ms instead of 2 s, ms"},
    ),
    "spawn": Scenario(peer=SPAWN, run=launch_function, figures={"launch": "The README's function: launch, s"}),
    "test": Scenario(
        peer=SPAWN,
        run=None,
        figures={"wall": "Duration of a test with 2 ranks, s", "CPU": "CPU time of that test, s"},
    ),
}
