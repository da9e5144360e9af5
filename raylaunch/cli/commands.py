"""The `raylaunch` command. Only the commands that use a cluster import Ray.

raylaunch run [options] PROGRAM [arguments ...]    run a program as `torchrun` does, on a Ray cluster
raylaunch status [RUN]      show all runs, or one in detail
raylaunch stop [RUN]        stop a run
raylaunch logs [RUN]        show the output of ranks
raylaunch stacks [RUN]      show the current stacks of a run's ranks
raylaunch report [RUN]      write a page about a run: its timeline, failures and costs
raylaunch replay [RUN]      show the events of a run, and check that this version makes the same decisions
raylaunch doctor            check whether the cluster is ready for runs
raylaunch --version
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import time
from collections.abc import Sequence
from typing import Any

import raylaunch
from raylaunch.core.coordinator import journal
from raylaunch.core.system import shared_folders
from raylaunch.errors import ConfigError, printable
from raylaunch.options import RUN_ID

#: The argument of commands that read a journal.
_JOURNAL_ARGUMENT: dict[str, Any] = {
    "metavar": "RUN|JOURNAL",
    "nargs": "?",
    "help": "the run's id, or the path of its journal; default: the only active run, or the one that ended last",
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line. Returns the exit code."""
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
        _add_report,
        _add_replay,
        _add_doctor,
    ):
        add(commands)
    args = parser.parse_args(arguments)
    try:
        code: int = args.handler(args)
        sys.stdout.flush()
    except BrokenPipeError:  # as with `raylaunch replay JOURNAL | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # otherwise the flush at exit fails too
        code = 1
    except KeyboardInterrupt:  # ends `raylaunch logs -f`
        code = 130
    except (OSError, ValueError) as error:  # a `ConfigError` is a ValueError
        _print_stderr(f"raylaunch {args.command}: {error}")
        code = 2
    return code


def _add_status(commands: Any) -> None:
    status = commands.add_parser(
        "status",
        help="show all runs, or one in detail",
        description="Prints one line for each run, or everything about one run. Works on every node of the cluster, "
        "also after the end of a run. Without RAY_ADDRESS it shows all clusters on this machine, also those that have "
        "ended. Exit code: 0, or 2 if there is no such run.",
    )
    status.add_argument("run", metavar="RUN", nargs="?", help="the run's id")
    status.add_argument("--json", action="store_true", help="print JSON: one object with RUN, otherwise a list")
    status.set_defaults(handler=_status)


def _status(args: argparse.Namespace) -> int:
    from raylaunch.cli.runs import Runs
    from raylaunch.cli.status import details, table

    with Runs() as search:
        one = search.find(args.run, ended=True).status if args.run else None
        runs = [run.status for run in search.known()] if one is None else []
    for problem in search.unanswered:
        _print_stderr(f"raylaunch status: {problem}")
    if args.json:
        _print(journal.encode(runs if one is None else one))
    else:
        _print(table(runs, time.time()) if one is None else details(one, time.time()))
    return 0


def _add_stop(commands: Any) -> None:
    stop = commands.add_parser(
        "stop",
        help="stop a run",
        description="Stops a run as Ctrl-C in its driver does, and waits for its end. Its ranks can save a checkpoint. "
        "Works on every node of the cluster. Exit code: 0, or 2 if there is no such run.",
    )
    stop.add_argument("run", metavar="RUN", nargs="?", help="the run's id; it isn't needed if yours is the only run")
    stop.add_argument("--now", action="store_true", help="end it at once, without a checkpoint")
    stop.add_argument("--json", action="store_true", help="print one JSON object")
    stop.set_defaults(handler=_stop)


def _stop(args: argparse.Namespace) -> int:
    from raylaunch.cli.runs import stop

    ended = stop(args.run, at_once=args.now, log=_print_stderr if args.json else _print)
    state = ended.state.value
    _print(json.dumps({"run": ended.run, "state": state}) if args.json else f"run {ended.run}: {state}")
    return 0


def _add_logs(commands: Any) -> None:
    logs = commands.add_parser(
        "logs",
        help="show the output of ranks",
        description="Prints the output of a run's ranks: by default of the rank that has failed, otherwise of rank 0. "
        "Works on every node of the cluster, also after the end of a run. Exit code: 0, or 2 if there is no such "
        "output.",
    )
    logs.add_argument(
        "run", metavar="RUN", nargs="?", help="the run's id; default: the only active run, or the one that ended last"
    )
    logs.add_argument("--rank", metavar="RANKS", help="ranks and ranges of ranks, such as 3,8-15")
    logs.add_argument("--generation", metavar="N", type=int, help="the generation's number; default: the newest")
    logs.add_argument(
        "--tail", metavar="N", type=int, help="number of last lines; default: 100, or 10 for each of several ranks"
    )
    logs.add_argument("--grep", metavar="REGEX", default="", help="only show lines that match this regular expression")
    logs.add_argument("-f", "--follow", action="store_true", help="show new output until the run ends")
    logs.add_argument("--json", action="store_true", help="print one JSON object for each line")
    logs.set_defaults(handler=_logs)


def _logs(args: argparse.Namespace) -> int:
    from raylaunch.cli.logs import LogSelection, json_writer, parse_ranks, show_logs
    from raylaunch.core.node.rank_output import Merger

    def write(data: bytes) -> None:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()

    ranks = None if args.rank is None else parse_ranks(args.rank)
    selection = LogSelection(ranks, args.generation, args.tail, args.grep)
    merger = Merger(write)
    try:
        show = json_writer(write) if args.json else merger.show
        show_logs(args.run, selection, follow=args.follow, show=show, log=_print_stderr)
    finally:
        merger.finish()
    return 0


def _add_stacks(commands: Any) -> None:
    stacks = commands.add_parser(
        "stacks",
        help="show the current stacks of a run's ranks",
        description="Prints the Python stacks of a run's ranks. Ranks with the same stack are shown together. Works on "
        "every node of the cluster, also while the ranks hang. Exit code: 0, or 2 without a run.",
    )
    stacks.add_argument("run", metavar="RUN", nargs="?", help="the run's id; it isn't needed if there is only one run")
    stacks.add_argument("--json", action="store_true", help="print one JSON object")
    stacks.set_defaults(handler=_stacks)


def _stacks(args: argparse.Namespace) -> int:
    from raylaunch.cli.stacks import show_stacks

    _print(show_stacks(args.run, as_json=args.json))
    return 0


def _add_report(commands: Any) -> None:
    report = commands.add_parser(
        "report",
        help="write an HTML page about a run: its timeline, failures and costs",
        description="Writes one HTML page about a run from its journal: timeline, failures, costs, nodes and settings. "
        "It works while the run is active, and after its driver was killed. Exit code: 0, or 2 without a run.",
    )
    report.add_argument("run", **_JOURNAL_ARGUMENT)
    report.add_argument("-o", "--output", metavar="FILE", help="the page; RUN.html by default")
    report.add_argument("--json", action="store_true", help="print one JSON object")
    report.set_defaults(handler=_report)


def _report(args: argparse.Namespace) -> int:
    from raylaunch.cli.history import History
    from raylaunch.cli.journals import journal_of
    from raylaunch.cli.report import page

    with journal_of(args.run) as path:
        history = History(path)
        output = args.output or _default_page(history.header.run)
        if os.path.exists(output) and os.path.samefile(output, path):
            raise ConfigError(f"{output} is the run's journal. Choose another file with --output")
        text = page(history, ask_cluster=True)
    try:
        shared_folders.write_text(output, text, named_by_user=bool(args.output))
    except shared_folders.UntrustedPathError as error:
        raise ConfigError(f"{error}. Choose another file with --output") from None
    summary = {"run": history.header.run, "page": output}
    _print(json.dumps(summary) if args.json else output)
    return 0


def _default_page(run: object) -> str:
    """Return the page's name in the working directory. The journal names the run, and may come from anyone."""
    if not isinstance(run, str) or not RUN_ID.fullmatch(run):
        raise ConfigError(f"the journal has the invalid run id {run!r}. Choose the page's file with --output")
    name = f"{run}.html"
    with contextlib.suppress(OSError):  # writing the page reports the problem
        existing = shared_folders.read_bytes(name)
        if existing and b'<meta name="generator" content="raylaunch">' not in existing:
            raise ConfigError(f"{name} exists, and is not a report. Choose the page's file with --output")
    return name


def _add_replay(commands: Any) -> None:
    replay = commands.add_parser(
        "replay",
        help="print a run's journal, and check that this version makes the same decisions",
        description="Prints every event of a run's journal with its decision, and checks that this version makes the "
        "same decisions. "
        "Exit code: 0 when every recorded decision was reproduced, 1 when not, 2 when there is no such journal.",
    )
    replay.add_argument("run", **_JOURNAL_ARGUMENT)
    replay.set_defaults(handler=_replay)


def _replay(args: argparse.Namespace) -> int:
    from raylaunch.cli.journals import journal_of, replay

    with journal_of(args.run) as path:
        return replay(path)


def _add_doctor(commands: Any) -> None:
    doctor = commands.add_parser(
        "doctor",
        help="check whether the cluster is ready for runs",
        description="Checks the cluster's nodes and the network between them, and prints one line for each check. "
        "Takes at most five minutes, and leaves nothing behind. Exit code: 0, or 1 if a check has failed.",
    )
    doctor.add_argument("--json", action="store_true", help="print one JSON object for each check")
    doctor.set_defaults(handler=_doctor)


def _doctor(args: argparse.Namespace) -> int:
    from raylaunch.cli.doctor import TOTAL_TIMEOUT, run_checks, time_limit

    ok = True
    with time_limit(TOTAL_TIMEOUT):
        for check in run_checks():
            _print(journal.encode(check) if args.json else str(check))
            ok = ok and check.ok is not False
    return 0 if ok else 1


def _print_stderr(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)  # noqa: T201 - a message, not the command's output


def _print(text: str) -> None:
    print(printable(text), flush=True)  # noqa: T201 - the command's output
