"""Converts the journals of format 0 (7336ade5) and of format 1 (0e62da7c) to facts.

These journals contain only events and decisions. Today's coordinator would decide differently, so this module takes the
facts from what was recorded, as plain JSON. The names and messages that it matches are those of the two releases, and
must not follow later changes.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from raylaunch._internal.core.protocol import facts, record
from raylaunch._internal.core.protocol.commands import Outcome
from raylaunch._internal.core.protocol.facts import Fact, Stage
from raylaunch._internal.core.protocol.record import decode
from raylaunch._internal.failures.causes import Cause
from raylaunch._internal.failures.endings import Ending
from raylaunch._internal.text import short_id
from raylaunch._result import Costs, Recovery

Json = dict[str, Any]

_STAGES = {"forming": Stage.FORMING, "running": Stage.TRAINING, "settling": Stage.ENDING, "stopping": Stage.ENDING}
_FAILURE = re.compile(
    r"generation (\d+) ended(?:: (.*); re-forming| because (.*))|(.*); starting new workers", re.DOTALL
)
_PLACE = re.compile(r"(?:rank (\d+)|a worker without a rank)(?: \((?:node ([^,)]+))?[^)]*\))?(?:, while \w+,|:)? ")
_PHASE = re.compile(r"(?<!,) while (?:starting|warming|ready|forming|running)(?=$|;)")
_LOST_NODE = re.compile(r"node (\S+) was lost")
_EXCLUSION = re.compile(r"((?:node (\S+) )?.*); the node is excluded for \d+ minutes", re.DOTALL)
_READMISSION = re.compile(r"node (\S+) is no longer excluded")


def release_of(path: str) -> str:
    """Name the release that has written a journal without a format number."""
    for line in record.read_lines(path):
        if line.get("event") == "WorkerStarted":
            return "0e62da7c (format 1)" if "sort_name" in line else "7336ade5 (format 0)"
    return "7336ade5 or 0e62da7c (format 0 or 1)"


def owns_logs(journal: Path, directory: Path, *, began: float) -> bool:
    """Return whether a rank's log directory belongs to a journal. The submissions of a run id shared their logs."""
    number = re.fullmatch(r"journal-(\d+)", journal.stem)
    if journal.with_name(f"journal-{int(number[1]) + 1 if number else 2}.jsonl").exists():
        return False
    return number is None or (directory.exists() and directory.stat().st_mtime >= began)


def convert(path: str) -> Iterator[Fact]:
    """Iterate over the facts that a journal of format 0 or 1 implies."""
    decisions = {line["seq"]: line for line in record.read_lines(path) if "commands" in line}
    converter = _Converter()
    for line in record.read_lines(path):
        if "event" in line:
            yield from converter.read_event(line)
            if line["seq"] in decisions:
                yield from converter.read_decision(decisions[line["seq"]])
            if converter.has_ended:
                return
    yield from converter.estimate_costs()


class _Converter:
    def __init__(self) -> None:
        self.has_ended = False
        self._now = 0.0
        #: The node that the latest event concerns, and the node of each worker.
        self._event_node = ""
        self._worker_nodes: dict[int, str] = {}
        self._began = 0.0
        self._stage = facts.StageBegan(at=0.0, generation=0, stage=Stage.WAITING, world_size=0)
        self._world_size = 0
        self._exit_reason = ""
        #: The workers that are starting. A rendezvous without any waits for resources.
        self._starting: set[int] = set()
        self._step_key: tuple[int, bool, int, int] = (0, False, 0, -1)
        self._highest_step = -1
        self._are_steps_comparable = True
        self._names: dict[str, str] = {}
        self._nodes: dict[str, facts.NodeChanged] = {}
        #: The worker ids by generation and rank, and the first traceback of each worker.
        self._workers: dict[tuple[int, int | None], int] = {}
        self._tracebacks: dict[int, str] = {}
        self._failures: dict[int, facts.Failed] = {}
        self._recoveries: list[facts.Recovered] = []
        self._unrecovered: list[facts.Failed] = []

    def read_event(self, event: Json) -> Iterator[Fact]:
        now = self._now = event["at"]
        kind = event["event"]
        self._event_node = event.get("node") or self._worker_nodes.get(event.get("worker", 0), "")
        if kind == "RunRequested":
            self._began = now - event["ray_start_seconds"]
            yield facts.RunBegan(at=now, options=event["spec"], ray_start_seconds=event["ray_start_seconds"])
        elif kind == "NodesFound":
            self._names.update(event["names"])
        elif kind == "WorkerStarted":
            self._worker_nodes[event["worker"]] = event["node"]
            yield self._change_node(event["node"], address=event["host"])
        elif kind == "NodeDraining":
            yield self._change_node(event["node"], draining=True)
        elif kind == "BundlesPlaced":
            yield from map(self._change_node, dict.fromkeys(event["nodes"]))
        elif kind in ("WorkerReady", "WorkerFailed", "WorkerLost"):
            self._starting.discard(event["worker"])
            if event.get("ending", {}).get("traceback"):
                self._tracebacks.setdefault(event["worker"], event["ending"]["traceback"])
        elif kind == "FirstStep":
            yield facts.TrainingBegan(at=now - event["ago"], generation=event["generation"])
            self._end_recovery(event["generation"], at=now - event["ago"])
        elif kind == "StepReached":
            yield from self._read_step(event)

    def _read_step(self, event: Json) -> Iterator[Fact]:
        step = event["step"]
        key = (event["generation"], event["source"] == "program", event["loop"], step)
        if key < self._step_key or key[1] < self._step_key[1]:  # Another node or the program has reported more.
            return
        is_relative = event["source"] == "count" and 0 < self._step_key[0] < event["generation"]
        self._are_steps_comparable &= not (is_relative or event["loop"])
        self._step_key = key
        self._highest_step = max(self._highest_step, step)
        yield facts.Stepped(
            at=self._now,
            generation=event["generation"],
            step=step,
            loaded=event["first"] if event.get("loaded") is None else event["loaded"],
            highest=self._highest_step if self._are_steps_comparable else -1,
            total=event["total"],
            saved=event["saved"] and _saved(step, **event["saved"]),
        )

    def read_decision(self, decision: Json) -> Iterator[Fact]:
        if "Ray has declared node " in decision["reason"]:
            yield self._change_node(self._event_node, lost=True, exclusion="")
        for command in decision["commands"]:
            kind = command["command"]
            if kind == "StartWorker" and command["node"]:
                self._starting.add(command["worker"])
                self._worker_nodes[command["worker"]] = command["node"]
            elif kind == "Promote":
                first = command["first"]
                self._world_size = first["world_size"]
                ranks = enumerate(command["workers"], first["rank"])
                self._workers.update({(first["generation"], rank): worker for rank, worker in ranks})
            elif kind == "Notify" and command["leaves"] and not command["stops_run"]:
                self._exit_reason = command["reason"]
            elif kind == "Log":
                yield from self._read_message(command["text"])
            elif kind == "Finish":
                yield from self._read_finish(command)
        if not self.has_ended:
            yield from self._read_phase(decision["after"], generation=decision["generation"])

    def _read_phase(self, phase: str, *, generation: int) -> Iterator[Fact]:
        stage = _STAGES.get(phase, Stage.STARTING if self._starting else Stage.WAITING)
        fact = facts.StageBegan(at=self._now, generation=generation, stage=stage, world_size=self._world_size)
        if phase == "rendezvous":
            fact = replace(fact, generation=generation + 1, world_size=0)
        if fact.generation > self._stage.generation:
            if self._exit_reason and self._stage.generation not in self._failures:
                yield facts.Replanned(at=self._now, generation=self._stage.generation, reason=self._exit_reason)
            self._exit_reason = ""
        if stage is Stage.TRAINING:
            self._begin_recoveries(generation)
        if fact != self._stage:
            self._stage = fact
            yield fact

    def _read_message(self, text: str) -> Iterator[Fact]:
        if match := _FAILURE.match(text):
            failed_generation = int(match[1] or 0)
            failure = self._failure(failed_generation, text=match[2] or match[3] or match[4])
            if match[2]:
                self._unrecovered.append(failure)
            yield failure
        elif match := _EXCLUSION.match(text):
            yield self._change_node(self._node_id(match[2]) if match[2] else self._event_node, exclusion=match[1])
        elif match := _READMISSION.match(text):
            yield self._change_node(self._node_id(match[1]), exclusion="")

    def _failure(self, generation: int, *, text: str) -> facts.Failed:
        """Return the failure that a message describes. A second message about a generation corrects its cause."""
        number = generation or -1 - len(self._failures)
        place = _PLACE.match(text)
        lost_node = _LOST_NODE.match(text)
        rank = int(place[1]) if place and place[1] else None
        self._failures[number] = facts.Failed(
            at=self._failures[number].at if number in self._failures else self._now,
            number=number,
            generation=generation,
            cause=_PHASE.sub("", text[place.end() if place else 0 :]),
            text=text,
            rank=rank,
            rank_generation=generation,
            node=self._node_id(lost_node[1] if lost_node else (place and place[2]) or ""),
            is_node_lost=lost_node is not None,
            traceback=self._tracebacks.get(self._workers.get((generation, rank), 0), ""),
        )
        return self._failures[number]

    def _read_finish(self, finish: Json) -> Iterator[Fact]:
        self.has_ended = True
        if cause := finish["root_cause"]:
            # Of the causes, only this one changes the description.
            known_cause = Cause.LOST_PEER if cause["ending"]["_cause"] == "lost_peer" else Cause.NONE
            ending = decode(Ending, cause["ending"] | {"_cause": known_cause})
            node = self._change_node(cause.get("node_id", cause.get("node"))).name
            worker = "a worker without a rank" if cause["rank"] is None else f"rank {cause['rank']}"
            is_lost = cause["ending"]["kind"] == "node_lost"
            text = f"node {node} was lost" if is_lost else f"{worker} (node {node}) {ending.describe()}"
            yield replace(self._failure(cause["generation"], text=text), traceback=ending.traceback)
        self._begin_recoveries(0)
        # The recorded recoveries are exact, but don't name the generation that has failed.
        recorded = [decode(Recovery, {"total_seconds": item.get("seconds"), **item}) for item in finish["recoveries"]]
        for fact in self._recoveries:
            if recorded and recorded[0].generation == fact.recovery.generation:
                yield replace(fact, recovery=recorded.pop(0))
            elif not fact.recovery.generation:
                yield fact
        costs = decode(Costs, {"recovery_count": finish["costs"].get("recoveries"), **finish["costs"]})
        yield facts.Totaled(at=self._now, costs=costs)
        yield facts.RunEnded(at=self._now, outcome=Outcome(finish["outcome"]), reason=finish["reason"])

    def _begin_recoveries(self, generation: int) -> None:
        """Measure the re-forming after failures in a row, each of which ends the recovery from the previous one."""
        ends = [*(failure.at for failure in self._unrecovered[1:]), self._now]
        for failure, end in zip(self._unrecovered, ends, strict=False):
            recovery = Recovery(generation, failure.text, end - failure.at, self._world_size, end - failure.at)
            number = len(self._recoveries)
            self._recoveries.append(
                facts.Recovered(at=end, number=number, failed_generation=failure.generation, recovery=recovery)
            )
        self._unrecovered = []

    def _end_recovery(self, generation: int, *, at: float) -> None:
        last = self._recoveries[-1] if self._recoveries else None
        if last and last.recovery.generation == generation and last.recovery.setup_seconds is None:
            seconds = max(0.0, at - last.at)
            recovery = replace(
                last.recovery, setup_seconds=seconds, total_seconds=last.recovery.total_seconds + seconds
            )
            self._recoveries[-1] = replace(last, recovery=recovery)

    def estimate_costs(self) -> Iterator[Fact]:
        """Yield the costs of a run that has no end. Only a run's end has recorded the goodput and repeated steps."""
        if not self._stage.generation:
            return
        yield from self._recoveries
        recoveries = [fact.recovery for fact in self._recoveries]
        setups = [recovery.setup_seconds for recovery in recoveries]
        costs = Costs(
            elapsed_seconds=self._now - self._began,
            recovery_count=len(recoveries),
            recovery_seconds=sum(recovery.total_seconds for recovery in recoveries),
            reforming_seconds=sum(recovery.reforming_seconds for recovery in recoveries),
            setup_seconds=None if None in setups else sum(filter(None, setups)),
        )
        yield facts.Totaled(at=self._now, costs=costs)

    def _node_id(self, name: str) -> str:
        return next((node for node in (*self._nodes, *self._names) if name == self._name(node)), name)

    def _name(self, node: str) -> str:
        return self._names.get(node) or short_id(node)

    def _change_node(self, node: str, **changes: Any) -> facts.NodeChanged:
        known = self._nodes.get(node) or facts.NodeChanged(at=self._now, node=node, name=self._name(node))
        self._nodes[node] = replace(known, at=self._now, **changes)
        return self._nodes[node]


def _saved(step: int, *, snapshot: int, checkpoint: int, blocked: float, seconds: float) -> facts.Saved:
    return facts.Saved(
        snapshot_step=None if snapshot < 0 else snapshot,
        checkpoint_step=None if checkpoint < 0 else checkpoint,
        steps_at_risk=max(0, step - max(0, snapshot, checkpoint)),
        steps_since_checkpoint=max(0, step - max(0, checkpoint)),
        overhead=blocked / seconds if seconds else None,
    )
