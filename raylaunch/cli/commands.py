"""The `raylaunch` command. Only the commands that use a cluster import Ray.

raylaunch run [options] PROGRAM [arguments ...]    run a program as `torchrun` does, on a Ray cluster
raylaunch status [RUN]      show all runs, or one in detail
raylaunch stop RUN          stop a run
raylaunch logs [RUN]        show the output of ranks
raylaunch stacks [RUN]      show where all ranks of a run are at the moment
raylaunch profile [RUN]     record a trace of a running rank with torch's profiler
raylaunch report [RUN]      write a page about a run: its timeline, failures and costs
raylaunch replay [RUN]      show the events of a run, and check that this version makes the same decisions
raylaunch grafana           print a dashboard for Grafana, or alert rules for Prometheus
raylaunch doctor            check whether the cluster is ready for runs
raylaunch --version
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from typing import Any

import raylaunch
from raylaunch.coordinator import journal

#: The argument of commands that read a journal.
_WHICH_JOURNAL: dict[str, Any] = {
    "metavar": "RUN|JOURNAL",
    "nargs": "?",
    "help": "the run's id, or the path of its journal; default: the newest run",
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Carry out a command line. Returns the exit code."""
    arguments = sys.argv[1:] if arguments is None else arguments
    if arguments and arguments[0] == "run":  # has its own parser, because the program has options too
        from raylaunch.torchrun.run_command import main as run

        return run(arguments[1:])
    parser = argparse.ArgumentParser(prog="raylaunch", description="Starts PyTorch distributed training on Ray.")
    parser.add_argument("--version", action="version", version=f"raylaunch {raylaunch.__version__}")
    commands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND", dest="command")
    commands.add_parser("run", help="run a program as the ranks of one process group: torchrun's options, on Ray")
    for add in (
        _add_status,
        _add_stop,
        _add_logs,
        _add_stacks,
        _add_profile,
        _add_report,
        _add_replay,
        _add_grafana,
        _add_doctor,
    ):
        add(commands)
    chosen = parser.parse_args(arguments)
    try:
        code: int = chosen.carry_out(chosen)
        sys.stdout.flush()
    except BrokenPipeError:  # as with `raylaunch replay JOURNAL | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # otherwise the flush at exit fails too
        code = 1
    except KeyboardInterrupt:  # ends `raylaunch logs -f`
        code = 130
    except (OSError, ValueError) as error:  # a `ConfigError` is a ValueError
        print(f"raylaunch {chosen.command}: {error}", file=sys.stderr)  # noqa: T201
        code = 2
    return code


def _add_status(commands: Any) -> None:
    status = commands.add_parser(
        "status",
        help="show all runs of the cluster, or one in detail",
        description="Prints one line for each run, or everything about one run. Works on every node of the cluster, "
        "also after the end of a run. Exit code: 0, or 2 if there is no such run.",
    )
    status.add_argument("run", metavar="RUN", nargs="?", help="the run's id")
    status.add_argument("--json", action="store_true", help="print JSON: one object with RUN, otherwise a list")
    status.set_defaults(carry_out=_status)


def _status(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.runs import connected, find
    from raylaunch.cli.status import picture, table
    from raylaunch.driver.status_publisher import published

    with connected():
        one = find(chosen.run, ended=True) if chosen.run else None
        runs = published() if one is None else []
    if chosen.json:
        _print(journal.encode(runs if one is None else one))
    else:
        _print(table(runs, time.time()) if one is None else picture(one, time.time()))
    return 0


def _add_stop(commands: Any) -> None:
    stop = commands.add_parser(
        "stop",
        help="stop a run",
        description="Stops a run as Ctrl-C in its driver does, and waits for its end. Its ranks can save a checkpoint. "
        "Works on every node of the cluster. Exit code: 0, or 2 if there is no such run.",
    )
    stop.add_argument("run", metavar="RUN", help="the run's id")
    stop.add_argument("--now", action="store_true", help="end it at once, without a checkpoint")
    stop.add_argument("--json", action="store_true", help="print one JSON object")
    stop.set_defaults(carry_out=_stop)


def _stop(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.stop import stop

    ended = stop(chosen.run, at_once=chosen.now, say=_say if chosen.json else _print)
    state = ended.state.value
    _print(json.dumps({"run": ended.run, "state": state}) if chosen.json else f"run {ended.run}: {state}")
    return 0


def _add_logs(commands: Any) -> None:
    logs = commands.add_parser(
        "logs",
        help="show the output of ranks",
        description="Prints the output of a run's ranks: by default of the rank that has failed, otherwise of rank 0. "
        "Works on every node of the cluster, also after the end of a run. Exit code: 0, or 2 if there is no such "
        "output.",
    )
    logs.add_argument("run", metavar="RUN", nargs="?", help="the run's id; default: the only run, or the newest")
    logs.add_argument("--rank", metavar="RANKS", help="ranks and ranges of ranks, such as 3,8-15")
    logs.add_argument("--generation", metavar="N", type=int, help="the number of the group; default: the newest")
    logs.add_argument(
        "--tail", metavar="N", type=int, help="number of last lines; default: 100, or 10 for each of several ranks"
    )
    logs.add_argument("--grep", metavar="REGEX", default="", help="only show lines that match this regular expression")
    logs.add_argument("-f", "--follow", action="store_true", help="show new output until the run ends")
    logs.add_argument("--json", action="store_true", help="print one JSON object for each line")
    logs.set_defaults(carry_out=_logs)


def _logs(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.logs import Wanted, json_writer, parse_ranks, show_logs
    from raylaunch.node.rank_output import Merger

    def write(data: bytes) -> None:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()

    ranks = None if chosen.rank is None else parse_ranks(chosen.rank)
    wanted = Wanted(ranks, chosen.generation, chosen.tail, chosen.grep)
    merger = Merger(write)
    try:
        show = json_writer(write) if chosen.json else merger.show
        show_logs(chosen.run, wanted, follow=chosen.follow, show=show, say=_say)
    finally:
        merger.finish()
    return 0


def _add_stacks(commands: Any) -> None:
    stacks = commands.add_parser(
        "stacks",
        help="show where all ranks of a run are at the moment",
        description="Prints the Python stacks of a run's ranks. Ranks with the same stack are shown together. Works on "
        "every node of the cluster, also while the ranks hang. Exit code: 0, or 2 without a run.",
    )
    stacks.add_argument("run", metavar="RUN", nargs="?", help="the run's id; it isn't needed if there is only one run")
    stacks.add_argument("--json", action="store_true", help="print one JSON object")
    stacks.set_defaults(carry_out=_stacks)


def _stacks(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.stacks import show_stacks

    _print(show_stacks(chosen.run, as_json=chosen.json))
    return 0


def _add_profile(commands: Any) -> None:
    profile = commands.add_parser(
        "profile",
        help="record a trace of a running rank with torch's profiler",
        description="Records a trace of a rank from one step of its optimizer to another, for "
        "https://ui.perfetto.dev. The rank goes on training. Exit code: 0, or 2 if there is no trace.",
    )
    profile.add_argument("run", metavar="RUN", nargs="?", help="the run's id; it isn't needed if there is only one run")
    profile.add_argument("--rank", metavar="N", type=int, default=0, help="the rank; default: 0")
    profile.add_argument("--seconds", metavar="S", type=float, default=5.0, help="length of the trace; default: 5")
    profile.add_argument(
        "-o", "--output", metavar="FILE", help="the trace; default: a new file with the time in its name"
    )
    profile.add_argument("--json", action="store_true", help="print one JSON object")
    profile.set_defaults(carry_out=_profile)


def _profile(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.profile import record_trace

    output = chosen.output or time.strftime(f"trace-rank{chosen.rank}-%Y%m%d-%H%M%S.json")
    os.stat(os.path.dirname(output) or ".")  # fails before the trace costs the run time
    trace = record_trace(chosen.run, chosen.rank, chosen.seconds)
    with open(output, "wb") as file:
        file.write(trace)
    _print(json.dumps({"rank": chosen.rank, "trace": output}) if chosen.json else output)
    return 0


def _add_report(commands: Any) -> None:
    report = commands.add_parser(
        "report",
        help="write an HTML page about a run: its timeline, failures and costs",
        description="Writes one HTML page about a run from its journal: timeline, failures, costs, nodes and settings. "
        "It works while the run goes on, and after its driver was killed. Exit code: 0, or 2 without a run.",
    )
    report.add_argument("run", **_WHICH_JOURNAL)
    report.add_argument("-o", "--output", metavar="FILE", help="the page; RUN.html by default")
    report.add_argument("--trace", metavar="FILE", help="also write a trace for https://ui.perfetto.dev")
    report.add_argument("--json", action="store_true", help="print one JSON object")
    report.set_defaults(carry_out=_report)


def _report(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.history import History
    from raylaunch.cli.journals import journal_of
    from raylaunch.cli.report import page
    from raylaunch.cli.trace import write_trace

    with journal_of(chosen.run) as path:
        history = History(path)
    output = chosen.output or f"{history.header.run}.html"
    text = page(history, ask_cluster=True)
    with open(output, "w", encoding="utf-8") as file:
        file.write(text)
    if chosen.trace:
        with open(chosen.trace, "w", encoding="utf-8") as file:
            write_trace(history, file)
    about = {"run": history.header.run, "page": output, "trace": chosen.trace}
    _print(json.dumps(about) if chosen.json else output)
    return 0


def _add_replay(commands: Any) -> None:
    replay = commands.add_parser(
        "replay",
        help="print a run's journal, and check that this version makes the same decisions",
        description="Prints every event of a run's journal with its decision, and checks that this version makes the "
        "same decisions. "
        "Exit code: 0 when every recorded decision was reproduced, 1 when not, 2 when there is no such journal.",
    )
    replay.add_argument("run", **_WHICH_JOURNAL)
    replay.set_defaults(carry_out=_replay)


def _replay(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.journals import journal_of
    from raylaunch.cli.replay import replay

    with journal_of(chosen.run) as path:
        return replay(path)


def _add_grafana(commands: Any) -> None:
    grafana = commands.add_parser(
        "grafana",
        help="print a dashboard for Grafana, or alert rules for Prometheus",
        description="Prints a dashboard about all runs, which Grafana can import. It reads the gauges that Ray's nodes "
        "serve to Prometheus.",
    )
    grafana.add_argument("--alerts", action="store_true", help="print a file of alert rules for Prometheus instead")
    grafana.set_defaults(carry_out=_grafana)


def _grafana(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.grafana import alert_rules, dashboard

    _print(json.dumps(alert_rules() if chosen.alerts else dashboard(), indent=2))
    return 0


def _add_doctor(commands: Any) -> None:
    doctor = commands.add_parser(
        "doctor",
        help="check whether the cluster is ready for runs",
        description="Checks the cluster's nodes and the network between them, and prints one line for each check. "
        "Takes at most five minutes, and leaves nothing behind. Exit code: 0, or 1 if a check has failed.",
    )
    doctor.add_argument("--json", action="store_true", help="print one JSON object for each check")
    doctor.set_defaults(carry_out=_doctor)


def _doctor(chosen: argparse.Namespace) -> int:
    from raylaunch.cli.doctor import LIMIT_SECONDS, examine, time_limit

    ok = True
    with time_limit(LIMIT_SECONDS):
        for check in examine():
            _print(journal.encode(check) if chosen.json else str(check))
            ok = ok and check.ok is not False
    return 0 if ok else 1


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)  # noqa: T201 - about the output


def _print(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - the command's output
