"""Implements `raylaunch logs`, which shows the output of a run's ranks from any node of the cluster.

Each rank writes to log files on its own node, so the subcommand starts a temporary `LogReader` actor on every node.
If the run's cluster is standalone, has shut down or is unknown, the subcommand reads the files directly instead.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import ray
import ray.exceptions

from raylaunch._deadlines import Deadline
from raylaunch._internal.cli.clusters import FoundCluster
from raylaunch._internal.cli.node_errors import describe_node_error
from raylaunch._internal.cli.runs import RunFinder
from raylaunch._internal.cli.status import last_event
from raylaunch._internal.core.coordinator.root_cause import format_ranks
from raylaunch._internal.core.driver.placement import node_names
from raylaunch._internal.core.node.rank_output import Followers, Output, Source
from raylaunch._internal.core.system import shared_folders
from raylaunch._internal.core.system.paths import LOG_SUBDIRECTORY, log_root
from raylaunch._internal.core.system.pinned_calls import on_node
from raylaunch._internal.core.system.run_folders import rank_folder
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.plugins.status.coordinator import ENDED, RunStatus
from raylaunch._internal.private_apis import ray_private

#: The default number of lines to show from each file.
SINGLE_RANK_LINES = 100
MULTI_RANK_LINES = 10
#: A file is searched backward for the first line to show, in blocks of this many bytes.
SEARCH_BLOCK_BYTES = 1 << 20
#: Timeout for a node's answer. Ray may have to start a process there.
NODE_TIMEOUT = 60.0
#: Poll interval for new output and for the end of the run, in seconds. `tail -f` uses the same interval.
POLL_INTERVAL = 1.0


@dataclass(frozen=True)
class LogSelection:
    """Selects the output to show. A field is None if the user didn't give the corresponding option."""

    ranks: Sequence[int] | None = None
    generation: int | None = None
    lines: int | None = None
    #: Only lines that match this regular expression are shown.
    pattern: str = ""

    def resolve(self, status: RunStatus) -> tuple[int, list[int]]:
        """Return the generation and the ranks to show. The default is the rank that failed, or else rank 0.

        Raises `ConfigError` for a rank beyond the run's maximum world size.
        """
        generation = status.generation if self.generation is None else self.generation
        if self.ranks is not None:
            if max(self.ranks) >= status.max_ranks:
                raise ConfigError(
                    f"there is no rank {max(self.ranks)}: run {status.run} has ranks up to {status.max_ranks - 1}"
                )
            return generation, sorted(self.ranks)
        failed = status.failed
        return generation, [failed.rank if failed is not None and failed.generation == generation else 0]


def parse_ranks(text: str) -> list[int]:
    """Return the ranks in a list such as `3,8-15`. Raises `ConfigError`."""
    ranks: set[int] = set()
    for part in text.split(","):
        match = re.fullmatch(r"(\d{1,6})(?:-(\d{1,6}))?", part.strip())
        message = f"--rank {text}: must be ranks and ranges of ranks, such as 3,8-15"
        if match is None:
            raise ConfigError(message)
        first = int(match[1])
        last = int(match[2] or match[1])
        if first > last:
            raise ConfigError(message)
        ranks.update(range(first, last + 1))
    return sorted(ranks)


def show_logs(
    run: str | None,
    selection: LogSelection,
    *,
    follow: bool,
    show: Callable[[Source, bytes], None],
    log: Callable[[str], None],
) -> None:
    """Show the output of a run's ranks. With `follow`, continue until the run ends. Raises `ConfigError`.

    `show` is called with whole lines of output, and `log` with messages for the user.
    """
    try:
        re.compile(os.fsencode(selection.pattern))
    except re.error as error:
        raise ConfigError(f"--grep {selection.pattern}: not a regular expression: {error}") from error
    with RunFinder() as finder:
        target = finder.find(run, ended=True)
        status = target.status
        if target.cluster.reads_from_disk:
            finder.disconnect()
        else:
            finder.connect(target.cluster.address)

        # With `follow`, wait for the first generation.
        while follow and not status.generation and status.state not in ENDED:
            time.sleep(POLL_INTERVAL)
            status = finder.refresh(target)
        generation, ranks = selection.resolve(status)
        if not generation:
            raise ConfigError(f"run {status.run} had no ranks yet: `raylaunch status {status.run}` shows why")
        lines = selection.lines
        if lines is None:
            lines = SINGLE_RANK_LINES if len(ranks) == 1 else MULTI_RANK_LINES
        reader = _create_reader(target.cluster, status, selection.pattern, log)
        logged_problem = ""

        # Each iteration shows one generation. With `follow`, the output continues across restarts.
        while True:
            log(f"run {status.run}, generation {generation}, {format_ranks(ranks)}:")
            missing = set(ranks)
            # Read until the generation's output is exhausted. The logs of missing ranks may still appear.
            while True:
                finished = not follow or status.state in ENDED or status.generation > generation
                missing = reader.open(generation, missing, lines, prefixed=len(ranks) > 1)
                if missing and not finished and reader.problem != logged_problem:
                    logged_problem = reader.problem
                    log(logged_problem)
                output = reader.read(ended=finished)
                for source, data in output:
                    show(source, data)
                if not output:
                    if finished:
                        break
                    time.sleep(POLL_INTERVAL)
                    status = finder.refresh(target)
            _log_outcome(status, generation, ranks, log)

            if not follow or selection.generation is not None or generation >= status.generation:
                break
            generation, ranks = LogSelection(selection.ranks, generation + 1).resolve(status)
            lines = None  # Show later generations from their first line.
        if missing:
            reason = reader.problem or "there was no such rank, its node is gone, or its files were removed"
            raise ConfigError(
                f"run {status.run}, generation {generation}: no node has sent output of"
                f" {format_ranks(sorted(missing))}: {reason}"
            )


def _create_reader(
    cluster: FoundCluster, status: RunStatus, pattern: str, log: Callable[[str], None]
) -> LogReader | _ClusterLogReader:
    reader_arguments = (os.path.dirname(status.journal), pattern)
    if cluster.reads_from_disk:
        return LogReader(*reader_arguments)
    # A search takes as long as the files require. If a node dies meanwhile, Ray ends the wait.
    return _ClusterLogReader(reader_arguments, log, read_timeout=None if pattern else NODE_TIMEOUT)


def _log_outcome(status: RunStatus, generation: int, shown_ranks: Sequence[int], log: Callable[[str], None]) -> None:
    """Name the failed rank if its output wasn't shown. After the last generation, also log how the run ended."""
    failed = status.failed
    if failed is not None and failed.generation == generation and failed.rank not in shown_ranks:
        log(f"rank {failed.rank} ended this generation: add --generation {generation} --rank {failed.rank}")
    if status.state in ENDED and generation == status.generation:
        log(f"run {status.run}, last event:")
        log(last_event(status, time.time()))  # A training function's exception isn't in the log files.


def fetch_log_tails(journal: str, generation: int, rank: int, lines: int) -> dict[str, bytes]:
    """Return the last lines of a rank's streams in a journal's submission, or nothing if they can't be reached."""
    tails: dict[str, bytes] = defaultdict(bytes)

    def add(source: Source, data: bytes) -> None:
        tails[source.stream] += data

    # Ray raises RuntimeError if the cluster runs a different version of Ray than this process.
    with contextlib.suppress(ConfigError, ConnectionError, RuntimeError, ray.exceptions.RayError):
        show_logs(journal, LogSelection([rank], generation, lines), follow=False, show=add, log=lambda _: None)
    return tails


class _ClusterLogReader:
    """Offers the `open` and `read` methods of `LogReader` for a whole cluster, using an actor on each node."""

    def __init__(
        self, reader_arguments: tuple[str, str], log: Callable[[str], None], *, read_timeout: float | None
    ) -> None:
        self._reader_arguments = reader_arguments
        self._read_timeout = read_timeout
        self._log = log
        #: Why the logs of some node couldn't be searched, or "".
        self.problem = ""
        self._readers: dict[str, Any] = {}
        #: The lowest selected rank on each node that has output. It determines the order of the output.
        self._first_ranks: dict[str, int] = {}

    def open(self, generation: int, ranks: set[int], lines: int | None, *, prefixed: bool) -> set[int]:
        """Find the nodes with the output of these ranks, and begin to read it. Return the ranks without logs."""
        if not ranks:
            return ranks
        for node in ray.nodes():
            if node["Alive"] and node["NodeID"] not in self._readers:
                self._readers[node["NodeID"]] = on_node(node["NodeID"], LogReader).remote(*self._reader_arguments)
        calls = {reader.find.remote(generation, ranks): node for node, reader in self._readers.items()}
        deadline = Deadline(NODE_TIMEOUT)
        while ranks and calls:
            answered, _ = ray.wait(list(calls), timeout=deadline.remaining)
            if not answered:
                self.problem = f"a node hasn't answered within {NODE_TIMEOUT:g} s"
                break
            node = calls.pop(answered[0])
            try:
                local_ranks = ranks & ray.get(answered[0])  # Several nodes may share a file system.
            except ray.exceptions.RayError as error:
                self.problem = describe_node_error(error)
                self._drop(node)
                continue
            if local_ranks:
                self._first_ranks[node] = min(local_ranks)
                self._readers[node].follow.remote(generation, local_ranks, lines, prefixed=prefixed)
                ranks = ranks - local_ranks
        return ranks

    def read(self, *, ended: bool) -> Output:
        """Return more output from each node, in the order of ranks. The result is empty if nothing is new."""
        output: Output = []
        for node in sorted(self._first_ranks, key=self._first_ranks.__getitem__):
            try:
                output += ray.get(self._readers[node].read.remote(ended=ended), timeout=self._read_timeout)
            except ray.exceptions.RayError as error:
                self._log(f"node {node_names(ray.nodes())[node]} sends no more output: {type(error).__name__}")
                self._drop(node)
        return output

    def _drop(self, node: str) -> None:
        del self._readers[node]
        self._first_ranks.pop(node, None)


class LogReader:
    """Reads the output of ranks on one node: in a Ray actor, or in the command's process."""

    #: See `_ClusterLogReader.problem`. This class raises its errors instead.
    problem = ""

    def __init__(self, folder: str, pattern: str) -> None:
        # The default root is in Ray's session directory, whose path may differ between the nodes.
        ray_session_dir, _, relative_path = folder.rpartition(f"/{LOG_SUBDIRECTORY}/")
        is_default_root = "/session_" in ray_session_dir and ray.is_initialized() and ray_private.in_worker()
        self._folder = os.path.join(log_root(), relative_path) if is_default_root else folder
        self._pattern = re.compile(os.fsencode(pattern)) if pattern else None
        self._followers = Followers()

    def open(self, generation: int, ranks: set[int], lines: int | None, *, prefixed: bool) -> set[int]:
        """Begin to read the output of these ranks. Return the ranks without logs on this node."""
        local_ranks = self.find(generation, ranks)
        self.follow(generation, local_ranks, lines, prefixed=prefixed)
        return ranks - local_ranks

    def find(self, generation: int, ranks: Iterable[int]) -> set[int]:
        """Return the ranks that have output on this node."""
        return {rank for rank in ranks if os.path.isdir(rank_folder(self._folder, generation, rank))}

    def follow(self, generation: int, ranks: Iterable[int], lines: int | None, *, prefixed: bool) -> None:
        """Begin to read these ranks' logs at the last `lines` matching lines, or at the start if `lines` is None."""
        for rank in sorted(ranks):
            with shared_folders.own_folder(rank_folder(self._folder, generation, rank)):
                pass  # Raise an error for an untrusted directory, instead of silently showing nothing.
            for stream in ("stdout", "stderr"):
                path = os.path.join(rank_folder(self._folder, generation, rank), f"{stream}.log")
                if os.path.islink(path):  # The rank ran in a terminal, so stdout.log contains both streams.
                    continue
                source = Source(generation, rank, stream, f"[rank{rank}]: " if prefixed else "")
                offset = 0 if lines is None else tail_offset(path, lines, self._pattern)
                self._followers.follow(source, path, offset)

    def read(self, *, ended: bool) -> Output:
        """Return the next lines that match, at most one batch. The result is empty if nothing is new."""
        while output := self._followers.read(ended=ended):
            matches = [(source, self._filter_lines(data)) for source, data in output]
            matches = [(source, lines) for source, lines in matches if lines]
            if matches:
                return matches
        return []

    def _filter_lines(self, data: bytes) -> bytes:
        data = strip_overwritten_text(data)
        if self._pattern is None:
            return data
        return b"".join([line for line in data.splitlines(keepends=True) if self._pattern.search(line)])


def strip_overwritten_text(data: bytes) -> bytes:
    """Remove the text that a terminal would have overwritten, such as old states of progress bars."""
    if b"\r" not in data:
        return data
    lines = data.splitlines(keepends=True)
    next_lines = [*lines[1:], b""]
    visible_lines = []
    for line, next_line in zip(lines, next_lines, strict=True):
        is_overwritten = line.endswith(b"\r") and next_line.strip(b"\r\n") != b""
        if not is_overwritten:
            visible_lines.append(line)
    return b"".join(visible_lines)


def tail_offset(path: str, lines: int, pattern: re.Pattern[bytes] | None = None) -> int:
    """Return the offset of the last `lines` matching lines of a file. The search holds one block in memory."""
    try:
        file = open(path, "rb", opener=shared_folders.opener)  # noqa: SIM115 - closed below
    except FileNotFoundError:
        return 0
    with file:
        offset = end = os.fstat(file.fileno()).st_size
        while lines > 0 and end > 0:
            start = max(0, end - SEARCH_BLOCK_BYTES)
            block = os.pread(file.fileno(), end - start, start)
            if len(block) < end - start:  # The file has been truncated meanwhile.
                return 0
            pieces = io.BytesIO(block).readlines()
            # The first line may begin in an earlier block, so the next round reads the line or its first byte again.
            is_inside_line = start > 0 and len(pieces) == 1
            if is_inside_line:
                pieces[0] = pieces[0][1:]
            elif start > 0:
                del pieces[0]
            for piece in reversed(pieces):
                end -= len(piece)
                counts = pattern.search(strip_overwritten_text(piece)) if pattern else not is_inside_line
                if counts and lines > 0:
                    offset = end
                    lines -= 1
        return offset
