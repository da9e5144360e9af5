"""Parses the command line of every subcommand except `run` and `cluster`, and calls the chosen subcommand.

Each subcommand has a function `_add_NAME`, which declares its arguments, and a handler `_NAME`, which returns the exit
code. The handlers import their modules lazily, because importing Ray is slow and isn't always necessary.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import shlex
import sys
import time
from collections.abc import Sequence
from typing import Any

import raylaunch
from raylaunch._internal.core.coordinator import journal
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.run_folders import LOG_DIR, ONLY_LOG_DIR, default_log_dir
from raylaunch._internal.core.system.temporary_env import environment
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_ids import RUN_ID
from raylaunch._internal.text import printable
from raylaunch._user_paths import local_path

_RUN_HELP = "the id of the run or of its Ray job"
#: The argument of commands that read a journal.
_JOURNAL_ARGUMENT: dict[str, Any] = {
    "metavar": "RUN|JOURNAL",
    "nargs": "?",
    "type": local_path,
    "help": f"{_RUN_HELP}, or the path of a journal; default: the only active run, or the one that ended last",
}


def parse_subcommand(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. The attribute `handler` is the function that runs the subcommand."""
    parser = argparse.ArgumentParser(prog="raylaunch", description="Starts PyTorch distributed training on Ray.")
    parser.add_argument("--version", action="version", version=f"raylaunch {raylaunch.__version__}")
    commands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND", dest="command")
    commands.add_parser("run", help="run a program as the ranks of one process group: torchrun's options, on Ray")
    commands.add_parser("wrap", help="run a tool such as `accelerate launch`, with raylaunch in torchrun's place")
    commands.add_parser("cluster", help="run a program in a Ray cluster that lasts for one job, as under Slurm")
    for add_subcommand in (
        _add_status,
        _add_stop,
        _add_logs,
        _add_stacks,
        _add_profile,
        _add_report,
        _add_replay,
        _add_doctor,
    ):
        add_subcommand(commands)
    for name in ("status", "logs", "report", "replay"):
        commands.choices[name].add_argument(
            "--log-dir",
            "--log_dir",
            metavar="DIR",
            help=f"look only in this log directory, which needs no cluster; default: the clusters and {LOG_DIR}",
        )

    first = arguments[0] if arguments else ""
    is_launch = first.endswith(".py") or (first.startswith("-") and first not in ("-h", "--help", "--version"))
    if is_launch:
        parser.error(f"a command must come first. Did you mean `raylaunch run {shlex.join(arguments)}`?")
    return parser.parse_args(arguments)


def run_subcommand(arguments: Sequence[str]) -> int:
    """Run the subcommand that the first argument names, and return its exit code."""
    args = parse_subcommand(arguments)
    try:
        with environment({LOG_DIR: args.log_dir, ONLY_LOG_DIR: "1"} if getattr(args, "log_dir", None) else {}):
            code: int = args.handler(args)
        sys.stdout.flush()
    except BrokenPipeError:  # This happens with `raylaunch replay JOURNAL | head`, for example.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Otherwise the flush at exit fails too.
        code = 1
    except KeyboardInterrupt:  # Ctrl-C is the normal way to quit `raylaunch logs -f`.
        code = 130
    except (OSError, ValueError) as error:  # This includes `ConfigError`.
        _print_stderr(f"raylaunch {args.command}: {error}")
        code = 2
    return code


def _add_status(commands: Any) -> None:
    status = commands.add_parser(
        "status",
        help="show all runs, or one in detail",
        description="Prints one line for each run, or everything about one run. Works on every node of the cluster, "
        "even after a run has ended. Without RAY_ADDRESS it shows all clusters on this machine, even those that have "
        "ended. Exit code: 0, or 2 if there is no such run.",
    )
    status.add_argument("run", metavar="RUN", nargs="?", help=f"{_RUN_HELP}, or a submission's folder")
    status.add_argument("--json", action="store_true", help="print JSON: one object with RUN, otherwise a list")
    status.set_defaults(handler=_status)


def _status(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.runs import LOG_DIR_ADVICE, RunFinder
    from raylaunch._internal.cli.status import format_details, format_table

    with RunFinder() as finder:
        runs = [finder.find(args.run, ended=True)] if args.run else finder.known(stored=True)
    statuses = [run.status for run in runs]
    for doubt in finder.doubts:
        _print_stderr(f"raylaunch status: {doubt}")

    if args.json:
        _print(json.dumps(statuses[0] if args.run else statuses, separators=(",", ":"), default=_all_fields))
    elif args.run:
        selection = [args.run if "/" in args.run else statuses[0].run]
        selection += ["--log-dir", args.log_dir] if args.log_dir else []
        _print(format_details(statuses[0], time.time(), selection=shlex.join(selection)))
    else:
        _print(format_table(statuses, time.time(), whole_week=bool(default_log_dir())))
        if not statuses and not args.log_dir:
            _print_stderr(f"raylaunch status: {LOG_DIR_ADVICE}")
    return 0


def _all_fields(record: Any) -> dict[str, Any]:
    # `vars` would omit the fields that an older status lacks: msgspec 0.23 leaves defaults in the class.
    return {name: getattr(record, name) for name in record.__dataclass_fields__}


def _add_stop(commands: Any) -> None:
    stop = commands.add_parser(
        "stop",
        help="stop a run",
        description="Stops a run, and waits for its end. Its ranks can save a checkpoint, even if you repeat the "
        "command. Works on every node of the cluster. Exit code: 0, or 2 if there is no such run.",
    )
    stop.add_argument("run", metavar="RUN", nargs="?", help=f"{_RUN_HELP}; optional if yours is the only run")
    stop.add_argument("--now", action="store_true", help="stop the run immediately, without a checkpoint")
    stop.set_defaults(handler=_stop)


def _stop(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.runs import stop

    status = stop(args.run, at_once=args.now, log=_print)
    _print(f"run {status.run}: {status.state.value}")
    return 0


def _add_logs(commands: Any) -> None:
    logs = commands.add_parser(
        "logs",
        help="show the output of ranks",
        description="Prints the output of a run's ranks. The default is the rank that failed, or else rank 0. "
        "Works on every node of the cluster, even after a run has ended. Exit code: 0, or 2 if there is no such "
        "output.",
    )
    logs.add_argument(
        "run",
        metavar="RUN",
        nargs="?",
        help=f"{_RUN_HELP}, or a submission's folder; default: the only active run, or the one that ended last",
    )
    logs.add_argument("--rank", metavar="RANKS", help="ranks and ranges of ranks, such as 3,8-15")
    logs.add_argument("--generation", metavar="N", type=int, help="the generation's number; default: the newest")
    logs.add_argument(
        "--tail",
        metavar="N",
        type=int,
        help="show the last N lines of each stream; default: 100, or 10 for each of several ranks",
    )
    logs.add_argument("--grep", metavar="REGEX", default="", help="only show lines that match this regular expression")
    logs.add_argument("-f", "--follow", action="store_true", help="show new output until the run ends")
    logs.set_defaults(handler=_logs)


def _logs(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.logs import LogSelection, parse_ranks, show_logs
    from raylaunch._internal.core.node.rank_output import Merger

    def write(data: bytes) -> None:
        sys.stdout.buffer.write(data)
        sys.stdout.buffer.flush()

    ranks = None if args.rank is None else parse_ranks(args.rank)
    selection = LogSelection(ranks=ranks, generation=args.generation, lines=args.tail, pattern=args.grep)
    merger = Merger(write)
    try:
        show_logs(args.run, selection, follow=args.follow, show=merger.show, log=_print_stderr)
    finally:
        merger.finish()
    return 0


def _add_stacks(commands: Any) -> None:
    stacks = commands.add_parser(
        "stacks",
        help="show the current stacks of a run's ranks",
        description="Prints the Python stacks of a run's ranks. Ranks with the same stack are shown together. Works on "
        "every node of the cluster, even during a hang. Exit code: 0, or 2 if there is no such run.",
    )
    stacks.add_argument("run", metavar="RUN", nargs="?", help=f"{_RUN_HELP}; optional if there is only one run")
    stacks.add_argument("--json", action="store_true", help="print one JSON object")
    stacks.set_defaults(handler=_stacks)


def _stacks(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.stacks import collect_stacks

    _print(collect_stacks(args.run, as_json=args.json))
    return 0


def _add_profile(commands: Any) -> None:
    profile = commands.add_parser(
        "profile",
        help="show why a live run is slow, and which rank the others wait for",
        description="Traces a few steps of all ranks with torch.profiler, and prints how long each rank waits in "
        "collectives and in its loader. Saves the traces of up to 8 ranks in a new directory. Works on every node of "
        "the cluster. On GPUs, the command is experimental, and NVIDIA's CUPTI can leave the training slower until "
        "its next restart. Exit code: 0, or 2 if the run can't be traced.",
    )
    profile.add_argument("run", metavar="RUN", nargs="?", help=f"{_RUN_HELP}; optional if there is only one run")
    profile.add_argument("--steps", type=int, default=10, metavar="N", help="how many steps to trace; default: 10")
    profile.add_argument("--json", action="store_true", help="print one JSON object, which has all ranks")
    profile.set_defaults(handler=_profile)


def _profile(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.profile import profile_run

    try:
        _print(profile_run(args.run, steps=args.steps, as_json=args.json, log=_print_stderr))
    except KeyboardInterrupt:
        _print_stderr("raylaunch profile: the trace is cancelled, and the run continues")
        raise
    return 0


def _add_report(commands: Any) -> None:
    report = commands.add_parser(
        "report",
        help="write an HTML page about a run: its timeline, failures and costs",
        description="Writes one HTML page about a run's submissions: timeline, failures, costs, nodes and settings. "
        "Works while the run is active, or after its driver was killed. Exit code: 0, or 2 if there is no such run.",
    )
    report.add_argument("run", **_JOURNAL_ARGUMENT)
    report.add_argument("-o", "--output", metavar="FILE", type=local_path, help="the file to write; default: RUN.html")
    report.set_defaults(handler=_report)


def _report(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.journals import journals_of, status_of
    from raylaunch._internal.cli.report.history import History
    from raylaunch._internal.cli.report.page import page

    with journals_of(args.run) as paths:
        history = History(*paths)
        path = history.run.path
        for skipped in sorted(set(paths) - {submission.path for submission in history.submissions}):
            reason = history.unreadable.get(skipped, f"{skipped} has no events")
            _print_stderr(f"raylaunch report: a submission is skipped: {reason}")
        output = args.output or _default_report_name(history.header.run)
        if os.path.exists(output) and any(os.path.samefile(output, journal_path) for journal_path in paths):
            raise ConfigError(f"{output} is the run's journal. Choose another file with --output")
        is_unfinished = history.run.finish is None
        status = status_of(history.header.run, journal=path, is_named=path == args.run) if is_unfinished else None
        text = page(history, ask_cluster=True, activity=None if status is None else status.state.value)
    try:
        shared_folders.write_text(output, text, named_by_user=bool(args.output))
    except shared_folders.UntrustedPathError as error:
        raise ConfigError(f"{error}. Choose another file with --output") from None
    _print(output)
    return 0


def _default_report_name(run: object) -> str:
    """Return the report's default file name. The run id is validated, because the journal may be untrusted."""
    if not isinstance(run, str) or not RUN_ID.fullmatch(run):
        raise ConfigError(f"the journal has the invalid run id {run!r}. Choose the page's file with --output")
    name = f"{run}.html"
    with contextlib.suppress(OSError):  # If the path is unusable, writing the report raises an error later.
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
        "Exit code: 0 when every recorded decision was reproduced, 1 when not, 2 when there is no such journal or "
        "another release has written it.",
    )
    replay.add_argument("run", **_JOURNAL_ARGUMENT)
    replay.set_defaults(handler=_replay)


def _replay(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.journals import journal_of, replay

    with journal_of(args.run) as path:
        return replay(path)


def _add_doctor(commands: Any) -> None:
    doctor = commands.add_parser(
        "doctor",
        help="check whether the cluster is ready for runs",
        description="Checks the cluster's nodes and the network between them. Then trains briefly, kills a rank, "
        "and compares the weights with an undisturbed training. Finally looks for slow devices and links. Prints one "
        "line for each check, and takes a few minutes. Without a cluster, checks this machine. "
        "Exit code: 0, or 1 if a check has failed.",
    )
    doctor.add_argument("--json", action="store_true", help="print one JSON object for each check")
    doctor.set_defaults(handler=_doctor)


def _doctor(args: argparse.Namespace) -> int:
    from raylaunch._internal.cli.doctor import CHECK_TIMEOUT, run_checks, time_limit

    has_failed = False
    checks = run_checks()
    while True:
        with time_limit(CHECK_TIMEOUT):
            check = next(checks, None)
        if check is None:
            return 1 if has_failed else 0
        _print(journal.encode(check) if args.json else str(check))
        if check.ok is False:
            has_failed = True


def _print_stderr(text: str) -> None:
    print(printable(text), file=sys.stderr, flush=True)  # noqa: T201 - a message, not the command's output


def _print(text: str) -> None:
    print(printable(text), flush=True)  # noqa: T201 - the command's output
