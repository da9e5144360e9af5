"""Fifteen hundred schedules of faults, and proof that the simulator finds planted bugs."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import ClassVar
from unittest import mock

import pytest

from raylaunch._internal.core.coordinator.cluster_state import ClusterState
from raylaunch._internal.core.coordinator.decisions import exclusion
from raylaunch._internal.core.coordinator.machine import Coordinator, Decision
from raylaunch._internal.core.coordinator.state import Phase
from raylaunch._internal.core.protocol import commands as c
from raylaunch._internal.core.protocol import events as e
from raylaunch._internal.plugins.hangs.coordinator import HangHistory
from raylaunch.state._saving.candidates import SaveResult, parts_to_free
from tests.simulator import fake_memory
from tests.simulator.schedules import KINDS, Fault, draw
from tests.simulator.simulation import SimulationFailed, simulate


@dataclass
class Coverage:
    """What has happened in a number of schedules."""

    faults: set[str] = field(default_factory=set)
    outcomes: set[c.Outcome] = field(default_factory=set)
    phases: set[Phase] = field(default_factory=set)


@pytest.mark.slow
def test_no_schedule_breaks_the_coordinator():
    """The schedules must also contain every fault, outcome and phase: otherwise they would prove little."""
    seen = Coverage()
    for seed in range(400):
        result = simulate(seed)
        seen.faults.update(fault.kind for fault in result.fired)
        seen.outcomes.add(result.outcome)
        seen.phases.update(decision.after for _, decision in result.trace)
    assert seen.faults == set(KINDS)
    assert seen.outcomes == set(c.Outcome)
    assert seen.phases == set(Phase) - {Phase.NEW}


@pytest.mark.nightly
def test_no_further_schedule_breaks_the_coordinator():
    for seed in range(400, 800):
        simulate(seed)


@pytest.mark.parametrize(
    ("seed", "faults"),
    [
        # Ray put lost bundles on a node that didn't answer, and the run waited there until it gave up
        (100029960, (Fault(0.727, "freeze_node", 42, 54.54), Fault(1.834, "freeze_node", 60, 32.92))),
        # several short shortages counted as one long one
        (
            100037476,
            (
                Fault(0.864, "lose_node", 30, 3.69),
                Fault(1.907, "freeze", 13, 26.25),
                Fault(2.515, "freeze", 41, 79.9),
                Fault(8.581, "freeze", 31, 24.13),
                Fault(18.355, "cut", 35, 9.45),
                Fault(21.529, "add_node", 18, 3.92),
            ),
        ),
        # a generation that failed while it formed: the simulation looked for the cause in the wrong generation
        (200029198, (Fault(6.938, "cut", 19, 8.26, "FORMING"), Fault(13.031, "kill", 8))),
        # a pending unit of growth avoided a node that the run had left since
        (200041971, (Fault(1.311, "remove_group", 19, 0.0, "FORMING"),)),
        # a second failure closed the first one's incident, before it was known that a node was lost
        (1797524277357, (Fault(3.072, "lose_node", 8, 8.79), Fault(3.928, "cut", 59, 13.53))),
        # the same, with a second failure while the next generation formed
        (
            1797524277357,
            (
                Fault(0.353, "kill", 39, 0.0, "RENDEZVOUS"),
                Fault(0.605, "repeat", 47, 9.25),
                Fault(2.299, "lose_two_nodes", 22, 12.55, "RENDEZVOUS"),
                Fault(2.581, "cannot_work", 14, 0.0, "RENDEZVOUS"),
                Fault(3.072, "lose_node", 8, 8.79),
                Fault(3.928, "cut", 59, 13.53),
            ),
        ),
        # a run ended its generation in order to grow, although a spare hung that it needed for that
        (
            1797528530173,
            (
                Fault(3.174, "start_hangs", 38, 1.53),
                Fault(3.243, "repeat", 36, 15.05, "RENDEZVOUS"),
                Fault(4.39, "cut", 28, 11.6),
            ),
        ),
        # the simulated network repeated an old OthersWaiting, which the driver loop sees itself
        (1797528533655, draw(1797528533655).faults),
        # starts in slots without spares hung after a generation was ended to grow: the simulation blamed the run
        (1797537865059827, (Fault(0.012, "kill", 14), Fault(3.663, "start_hangs", 26, 2.33))),
        # a bundle of the minimum was on a draining node, and so the run could not ask for another
        (
            1797537865126399,
            (
                Fault(2.108, "drain", 14, 7.91),
                Fault(5.917, "repeat", 17, 19.3, "RUNNING"),
                Fault(15.223, "add_node", 32, 2.17),
                Fault(18.018, "cut_node", 38, 11.6),
                Fault(27.807, "drain", 18, 28.3),
            ),
        ),
        # a stop ended a failed run before the cause was known
        (
            1797537865212191,
            (
                Fault(0.289, "start_fails", 52, 4.0),
                Fault(1.188, "kill", 8, 0.0, "FORMING"),
                Fault(1.909, "raise_error", 13, 0.0, "RENDEZVOUS"),
                Fault(4.163, "stop", 49, 0.0, "SETTLING"),
                Fault(11.026, "add_node", 39, 1.53),
                Fault(11.557, "kill", 16),
            ),
        ),
        # a slow network reported the deaths in a removed group one after another
        (
            1797537865214947,
            (
                Fault(1.257, "add_node", 11, 2.44, "RUNNING"),
                Fault(2.103, "raise_error", 24, 0.0, "RUNNING"),
                Fault(2.493, "slow", 7, 6.67),
                Fault(5.427, "remove_group", 0, 0.0, "RENDEZVOUS"),
            ),
        ),
        # a bundle that was given up was replaced only after the next event
        (
            1797565875021681,
            (
                Fault(0.581, "lose_node", 35, 4.01),
                Fault(1.128, "hang", 27, 2.51),
                Fault(4.801, "raise_error", 51, 0.0, "RENDEZVOUS"),
            ),
        ),
        # a rank's exit was taken for a consequence of its node's earlier silence, and wasn't charged
        (1797566445004359, draw(1797566445004359).faults),
        # a rank that raylaunch had killed was reported as the cause
        (200047631, draw(200047631).faults),
        # a run didn't grow although there had been room for a minute
        (200073341, draw(200073341).faults),
        # a node stayed suspect after its worker had joined, and got no spares after its exclusion: the run didn't grow
        (1798150125048901, draw(1798150125048901).faults),
        # a late report made a node suspect, but the run went on waiting for that node
        (
            1798156513215971,
            (
                Fault(3.056, "add_node", 26, 2.33),
                Fault(3.073, "start_fails", 32, 2.49),
                Fault(3.765, "add_node", 44, 3.51),
                Fault(3.948, "lose_node", 40, 8.95, "FORMING"),
                Fault(5.425, "kill_starting", 21, 0.0, "RUNNING"),
                Fault(6.276, "start_fails", 4, 4.26),
                Fault(11.197, "add_node", 12, 2.78),
            ),
        ),
        # the simulator expected a charge for a rank that was killed after its group had saved and begun to leave
        (1798159552292267, (Fault(0.37, "kill_spare", 30), Fault(1.744, "slow", 50, 9.7), Fault(6.936, "kill", 20))),
        # the simulator expected ranks to leave during two long pauses, both within `timeouts.hang`
        (
            1798159552492293,
            (
                Fault(0.603, "cut", 49, 6.24),
                Fault(2.49, "add_node", 23, 1.92),
                Fault(2.757, "raise_everywhere", 1),
                Fault(2.87, "return_early", 63, 0.0, "FORMING"),
                Fault(3.625, "kill", 34, 0.0, "FORMING"),
                Fault(3.729, "hang", 3, 4.03),
                Fault(3.845, "freeze", 27, 61.45, "FORMING"),
                Fault(3.997, "return_early", 53, 0.0, "RENDEZVOUS"),
                Fault(10.099, "others", 46, 2.71),
                Fault(26.322, "hang", 56, 3.89),
            ),
        ),
        # the simulator expected an end of a run with unlimited restarts, whose program always failed
        (1798795096017248, draw(1798795096017248).faults),
        # the simulator took the move back into the minimum group for a growth
        (1798795096025096, draw(1798795096025096).faults),
        # the simulator didn't allow the return from a new size after a repeated NaN
        (1798795096046255, draw(1798795096046255).faults),
        # a drain made an excluded node eligible for readmission, and the run asked for a wake-up in the past
        (1798795096074232, draw(1798795096074232).faults),
        # the simulator took a rank that was still exiting after its SIGKILL for a cut-off rank
        (1798803594061327, draw(1798803594061327).faults),
        # during drains and an outage, a run of two workers collected nine bundles on excluded nodes
        (1798803594078085, draw(1798803594078085).faults),
        # the simulator took an outage for harmless that began 2 ms after a promotion, and outlasted torch's timeout
        (1798818528054387, draw(1798818528054387).faults),
        # the simulator expected a frozen node to report that one of its ranks was exiting
        (1798818528083883, draw(1798818528083883).faults),
        # the simulator expected the release of a drained minimum group that nothing had replaced
        (1798819907042935, draw(1798819907042935).faults),
        # the witness counted the bundles on two silent nodes as resources that the run hoards
        (1798843678049660, draw(1798843678049660).faults),
        # the simulator expected growth while all ranks were cut off
        (1798846116025999, draw(1798846116025999).faults),
        # the witness expected a charge after a failed growth, although the node began to drain (and another was lost)
        (1798883464006112, draw(1798883464006112).faults),
        # the simulator expected a run with STRICT_PACK to leave a silent node during a backoff of 24 s
        (1798936100047305, draw(1798936100047305).faults),
        # the ranks of a job left a needed node at once, and the run shrank although the replacements were starting
        (1798982058002426, draw(1798982058002426).faults),
        # the witness expected no reaction to a late report that Ray had killed a spare for lack of memory
        (1799099371035560, draw(1799099371035560).faults),
        # the witness forgot the replacements on readmitted nodes when the minimum group was requested anew
        (1799099371052338, draw(1799099371052338).faults),
    ],
)
def test_schedules_that_once_broke_it(seed: int, faults: tuple[Fault, ...]):
    simulate(seed, faults=faults)


def test_the_same_seed_gives_the_same_run():
    for seed in (3, 17, 40):
        first, second = simulate(seed), simulate(seed)
        assert first.trace == second.trace
        assert first == second


def test_a_seeds_own_faults_replay_it():
    assert simulate(17, faults=draw(17).faults).trace == simulate(17).trace


@pytest.mark.slow
def test_without_faults_nothing_is_charged():
    for seed in range(30):
        result = simulate(seed, faults=[])
        assert result.restarts == 0
        assert result.outcome in (c.Outcome.SUCCEEDED, c.Outcome.NO_ROOM)


def test_a_transcript_has_a_line_for_every_event():
    result = simulate(3)
    transcript = result.transcript()
    assert len(transcript) == len(result.trace)
    assert "RunRequested" in transcript[0]
    assert any("Finish" in line for line in transcript)


# -- planted bugs ----------------------------------------------------------------------------------------------------


class Mutant(Coordinator):
    """A coordinator with a planted bug: `tamper` changes its commands."""

    seeds: ClassVar[range] = range(1000)

    def handle(self, event: e.Event) -> Decision:
        decision = super().handle(event)
        return replace(decision, commands=tuple(self.tamper(decision, event)))

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        raise NotImplementedError


class NoFencing(Mutant):
    """Doesn't kill the members of an ended generation."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        running = decision.before is Phase.RUNNING and decision.after is not Phase.DONE
        return [x for x in decision.commands if not (running and isinstance(x, c.KillWorkers))]


class FreeRestarts(Mutant):
    """Charges nothing for failures."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        self.run.restarts.total = 0
        return list(decision.commands)


class KeptGroups(Mutant):
    """Keeps its groups at the end of the run."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        ends = decision.after is Phase.DONE
        return [x for x in decision.commands if not (ends and isinstance(x, c.ReleaseBundles))]


class KeptRanks(Mutant):
    """Doesn't kill the ranks at the end of the run."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        ends = decision.after is Phase.DONE
        return [x for x in decision.commands if not (ends and isinstance(x, c.KillWorkers))]


class OverdrawnBudget(Mutant):
    """Survives one failure more than allowed."""

    def handle(self, event: e.Event) -> Decision:
        if isinstance(event, e.RunRequested) and event.spec.max_restarts >= 0:
            event = replace(event, spec=replace(event.spec, max_restarts=event.spec.max_restarts + 1))
        return super().handle(event)

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return list(decision.commands)


class RepeatedHangs(Mutant):
    """Ends a generation for silence at a step where it has done so before."""

    seeds = range(16658, 36658)  # few find it

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        if decision.after is not Phase.NEW:
            self.run.plugins.get(HangHistory).positions.clear()
        return list(decision.commands)


class ChargedChanges(Mutant):
    """Charges a restart for a planned change."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        if decision.before is Phase.RUNNING and "restarting " in decision.reason:
            self.run.restarts.total += 1
        return list(decision.commands)


class IgnoredSteps(Mutant):
    """Counts all failures of a run, whatever steps it reaches."""

    seeds = range(1622, 10_000)  # few find it

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        self.run.restarts.before_progress = 0
        return list(decision.commands)


class KeptExclusions(Mutant):
    """Uses no node again that was left out, though the minimum needs it."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return list(decision.commands)

    def handle(self, event: e.Event) -> Decision:
        with mock.patch.object(exclusion, "REPLACEMENT_WAIT_SECONDS", 1e9):
            return super().handle(event)


class IgnoredOutages(Mutant):
    """Starts ranks on a node that is reported as unreachable."""

    seeds = range(1196, 10_000)  # few find it

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        if isinstance(event, e.NodeUnreachable) and event.node in self.cluster.outages:
            self.cluster.end_outage(self.cluster.nodes[event.node])
        return list(decision.commands)


class AwaitedVerdict(Mutant):
    """Replaces a silent node only after Ray has declared the node dead."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return list(decision.commands)

    def handle(self, event: e.Event) -> Decision:
        with mock.patch.object(ClusterState, "abandon"):
            return super().handle(event)


class DoublePromotion(Mutant):
    """Gives the ranks of one node to two."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        promoted = [x for x in decision.commands if isinstance(x, c.Promote)]
        if len(promoted) < 2:
            return list(decision.commands)
        twin = replace(promoted[1], first=promoted[0].first)
        return [twin if x is promoted[1] else x for x in decision.commands]


class WrongEndpoint(Mutant):
    """Announces a wrong port for rank 0's store."""

    first: ClassVar[tuple[str, int] | None] = None

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        commands: list[c.Command] = []
        for x in decision.commands:
            if isinstance(x, c.Promote) and x.first.generation > 1:
                commands.append(replace(x, first=replace(x.first, master_port=x.first.master_port - 1)))
            else:
                commands.append(x)
        return commands


class ScatteredRanks(Mutant):
    """Scatters the ranks of a node."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        promoted = [x for x in decision.commands if isinstance(x, c.Promote)]
        if len(promoted) < 2:
            return list(decision.commands)
        (*some, last), (first, *others) = promoted[0].workers, promoted[1].workers
        new = {
            id(promoted[0]): replace(promoted[0], workers=(*some, first)),
            id(promoted[1]): replace(promoted[1], workers=(last, *others)),
        }
        return [new.get(id(x), x) for x in decision.commands]


class NoWakeUps(Mutant):
    """Never asks to be woken."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return [x for x in decision.commands if not isinstance(x, c.WakeAt)]


class GrowthLeak(Mutant):
    """Never releases a group of growth."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return [replace(x, groups=x.groups[:1]) if isinstance(x, c.ReleaseBundles) else x for x in decision.commands]


class TooManyBundles(Mutant):
    """Requests one bundle more than allowed."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return [replace(x, bundles=x.bundles + 1) if isinstance(x, c.RequestBundles) else x for x in decision.commands]


class LostResult(Mutant):
    """Doesn't fetch every result."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return [x for x in decision.commands if not (isinstance(x, c.CollectResult) and x.worker % 4 == 0)]


class StaleMessage(Mutant):
    """Ends the new generation after a message from an old one."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        late = isinstance(event, e.WorkerFailed) and 0 < event.generation < self.generation.number
        live = tuple(self.generation.members.values()) if late and decision.after is Phase.RUNNING else ()
        return [*decision.commands, *([c.KillWorkers(workers=live)] if live else [])]


class CommandsAfterEnd(Mutant):
    """Sends commands after the end."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        over = decision.before is Phase.DONE
        return [*decision.commands, *([c.Log(text="still here")] if over else [])]


class HiddenState(Mutant):
    """Decides by more than the events."""

    instances: ClassVar[list[int]] = [0]

    def __init__(self) -> None:
        super().__init__()
        self.instances[0] += 1
        self.own_text = str(self.instances[0])

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        return [replace(x, text=x.text + self.own_text) if isinstance(x, c.Log) else x for x in decision.commands]


class CrashOnDrain(Mutant):
    """Raises when a node drains."""

    def tamper(self, decision: Decision, event: e.Event) -> list[c.Command]:
        if isinstance(event, e.NodeDraining):
            raise KeyError("drain")
        return list(decision.commands)


MUTANTS = [
    NoFencing,
    FreeRestarts,
    KeptGroups,
    KeptRanks,
    OverdrawnBudget,
    RepeatedHangs,
    ChargedChanges,
    IgnoredSteps,
    KeptExclusions,
    IgnoredOutages,
    AwaitedVerdict,
    DoublePromotion,
    WrongEndpoint,
    ScatteredRanks,
    NoWakeUps,
    GrowthLeak,
    TooManyBundles,
    LostResult,
    StaleMessage,
    CommandsAfterEnd,
    HiddenState,
    CrashOnDrain,
]


def first_failure(mutant: Callable[[], Coordinator], seeds: range = range(1000)) -> tuple[int, str]:
    """Return the first seed that finds a bug, and its report."""
    for seed in seeds:
        try:
            simulate(seed, coordinator=mutant, shrink=False)
        except SimulationFailed:
            try:
                simulate(seed, coordinator=mutant)
            except SimulationFailed as failed:
                return seed, str(failed)
            raise AssertionError(f"seed {seed} does not fail each time") from None
    raise AssertionError("the simulator did not find the bug")


@pytest.mark.nightly
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_bug_is_found(mutant: type[Mutant]):
    seed, report = first_failure(mutant, mutant.seeds)
    assert f"simulate({seed}, faults=[" in report


@pytest.mark.slow
def test_freeing_all_snapshots_after_a_failed_snapshot_is_found(monkeypatch):
    def free_too_much(result, **parts):
        has_failed = result is SaveResult.SNAPSHOT_FAILED
        return parts_to_free(SaveResult.CHECKPOINT_COMMITTED if has_failed else result, **parts)

    monkeypatch.setattr(fake_memory, "parts_to_free", free_too_much)
    _, report = first_failure(Coordinator)
    assert "was committed" in report
    assert "kind='kill_agent'" in report


def test_a_failure_is_shrunk_and_can_be_replayed():
    seed, report = first_failure(CrashOnDrain)
    call = re.search(r"^replay: simulate\((\d+), faults=(\[.*\])\)$", report, re.MULTILINE)
    assert call is not None
    faults = eval(call[2], {"Fault": Fault})
    assert any(fault.kind.startswith("drain") for fault in faults)
    assert len(faults) < len(draw(seed).faults)
    with pytest.raises(SimulationFailed, match="KeyError: 'drain'"):
        simulate(seed, faults=faults, coordinator=CrashOnDrain)


def test_a_hanging_run_lists_its_waiting_workers():
    _, report = first_failure(LostResult)
    assert "no wake-up is requested" in report or "should have ended" in report
    assert "returned" in report
