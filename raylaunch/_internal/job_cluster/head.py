"""The launcher of a job's head, which starts the cluster, and runs the job's program in that cluster.

The head takes these steps:

1. It starts Ray's head node, and describes the job on the board.
2. It invites the followers, and waits for their nodes.
3. It runs the program as a child process, and forwards signals to that program.
4. It writes the program's exit code to the board, and waits briefly until the followers have read that code.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import socket
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace

import psutil

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.driver.placement import NODE_GROUP_LABEL
from raylaunch._internal.core.node.processes import find_tree, signal_all, still_alive
from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.system import auth_token, own_ray
from raylaunch._internal.core.system.env import JOB_DIRECTORY, JOB_SAVE_SECONDS, UV_UPLOAD
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.board import Board, FollowerRecord, JobRecord, use_job_token
from raylaunch._internal.job_cluster.handshake import HandshakeServer, Invitation
from raylaunch._internal.job_cluster.job import Endpoint, Job, NodeEndedError
from raylaunch._internal.job_cluster.journal_copy import copying_journals
from raylaunch._internal.job_cluster.ray_node import RayNode, ray_node
from raylaunch._internal.job_cluster.waiting import POLL_INTERVAL, StoppedBeforeStart, Wait

#: Once the minimum has arrived, the head waits this many seconds for the nodes that are known to be on their way.
LAST_CALL_SECONDS = 30.0
#: How long the head waits for a port in use, in seconds. The previous job may be freeing the port at this moment.
PORT_TIMEOUT = 5.0
#: How long the cluster remains after the program's exit for followers and subcommands to leave, in seconds.
DEPARTURE_TIMEOUT = 5.0
#: How long a head whose node has failed to start still answers the waiting followers, in seconds.
FAILURE_REPLY_SECONDS = 3.0


def lead(job: Job, signals: deque[int], log: Callable[[str], None]) -> int:
    """Start the job's cluster, run the program, and return the program's exit code. `take_part` lists the errors."""
    if auth_token.is_disabled():
        log("warning: with RAY_AUTH_MODE=disabled, anyone who can reach the job's nodes can run code in the job")
    auth_token.provide_token(has_followers=job.endpoint is not None)
    secret = auth_token.read_secret()
    job_nonce = secrets.token_hex(16)
    use_job_token(secret, job_nonce)

    server = HandshakeServer(secret, log)
    if job.endpoint is not None:
        _listen_at_endpoint(server, job.endpoint, Wait(signals, log))

    with contextlib.closing(server), ray_node(job, _ray_options(job), log) as node:
        # The followers must wait too, because their `ray start` gives up if the head's raylet is late (Ray 2.60).
        _wait_for_own_node(node, server, Wait(signals, log))
        invitation = Invitation(cluster_address=node.cluster_address(), job_nonce=job_nonce)
        board = Board(invitation, secret)
        record = JobRecord.of(job, node.directory)
        board.write_job(record)
        server.invitation = invitation

        def announce_stop() -> None:
            server.invitation = invitation._replace(is_stopping=True)
            board.write_job(replace(record, is_stopping=True))

        exit_code = 1
        try:
            _wait_for_followers(job, board, server, Wait(signals, log), log)
            if job.endpoint is not None and job.has_store_at_endpoint:
                _move_to_late_port(server, job.endpoint, log)
            with copying_journals(node.directory, log):
                exit_code = _run_program(job, node, signals, board=board, announce_stop=announce_stop)
        except StoppedBeforeStart as stop:
            exit_code = stop.exit_code
            raise
        finally:
            server.close()  # The followers of the next job must wait for their own head.
            if node.is_alive():
                _announce_end(board, replace(record, exit_code=exit_code))
    return exit_code


def _wait_for_own_node(node: RayNode, server: HandshakeServer, wait: Wait) -> None:
    """Wait until the head's node has started. If the start fails, tell the waiting followers, and raise the error."""
    try:
        while not node.cluster_address():
            wait.pause_for_start(node)
    except ConnectionError as error:
        # The handshake's line has a limited length, and the reason comes last.
        reason = str(error).splitlines()[-1].strip()[:600]
        server.invitation = Invitation(cluster_address="", job_nonce="", failure=reason)
        if server.challenges:
            time.sleep(FAILURE_REPLY_SECONDS)
        raise


def _ray_options(job: Job) -> list[str]:
    options = ["--head", "--port=0", *own_ray.HEAD_FLAGS]
    if address := job.local_address or (job.endpoint and job.endpoint.local_network_address()):
        options.append(f"--node-ip-address={address}")
    if job.rank_command is not None:
        # The cluster has no autoscaler. Only the program of `raylaunch cluster` may need the monitor, for `ray status`.
        options.append("--no-monitor")
    if job.min_nodes is None:
        # A run gives up after a short time on a cluster that is too small, unless this label promises more nodes.
        options.append(f"--labels={NODE_GROUP_LABEL}=job")
    return options


def _listen_at_endpoint(server: HandshakeServer, endpoint: Endpoint, wait: Wait) -> None:
    """Start the server, or raise `ConfigError` if the endpoint's port stays in use."""
    while True:
        try:
            server.listen(endpoint, port=endpoint.port)
        except OSError as error:
            if wait.seconds > PORT_TIMEOUT:
                raise ConfigError(
                    f"the job can't use the port of its endpoint {endpoint}: {os.strerror(error.errno or 0)}. Choose"
                    " another port with --rdzv-endpoint=HOST:PORT"
                ) from error
            wait.pause(f"port {endpoint.port} to become free")
        else:
            return


def _move_to_late_port(server: HandshakeServer, endpoint: Endpoint, log: Callable[[str], None]) -> None:
    try:
        server.listen(endpoint, port=endpoint.late_port)
    except OSError as error:
        log(
            f"no further node can join, because port {endpoint.late_port} can't be opened: {error.strerror}. To use"
            f" another port, change {endpoint}"
        )


def _wait_for_followers(
    job: Job, board: Board, server: HandshakeServer, wait: Wait, log: Callable[[str], None]
) -> None:
    """Wait until the program can start. Raises `ConnectionError` if too few nodes arrive."""
    minimum = job.min_nodes or 1
    minimum_reached_at = None
    while True:
        followers = board.read_followers()
        check_node_ranks(followers)
        ready = 1 + sum(follower.is_ready for follower in followers)
        failed = sum(follower.has_failed for follower in followers)
        coming = max(1 + len(server.challenges), job.expected_nodes or 0) - failed
        wanted = max(minimum, min(coming, job.max_nodes or coming))
        if ready >= wanted:
            return

        nodes = _describe_nodes(followers)
        is_hopeless = failed > 0 and job.expected_nodes is not None and coming < minimum
        if ready >= minimum:
            minimum_reached_at = minimum_reached_at or wait.seconds
            if wait.seconds - minimum_reached_at > LAST_CALL_SECONDS:
                log(f"starting with {ready} of {wanted} nodes ({nodes}); the other nodes can join later")
                return
        elif is_hopeless or wait.seconds > job.join_seconds:
            raise ConnectionError(
                f"the job needs {minimum} nodes, but has only {ready} after {wait.seconds:.0f} s ({nodes}). Start the"
                f" same command on each node, and check that the nodes can reach {job.endpoint} and the head's address"
                f" {board.address.host}, which --local-addr selects. The output of the other launchers may show"
                " the reason"
            )
        wait.pause(f"{wanted - ready} of {wanted} nodes to join at {job.endpoint} ({nodes})")


def check_node_ranks(followers: Sequence[FollowerRecord]) -> None:
    """Raise `ConfigError` if two hosts have the same --node-rank, and may therefore read the same part of the data.

    One host may appear twice, because a killed launcher leaves its record behind.
    """
    hosts: dict[int, str] = {}
    for follower in followers:
        if follower.node_rank and hosts.setdefault(follower.node_rank, follower.host) != follower.host:
            raise ConfigError(
                f"{hosts[follower.node_rank]} and {follower.host} both have --node-rank={follower.node_rank}. Give"
                " each node its own number, from 0 upwards"
            )


def _describe_nodes(followers: Sequence[FollowerRecord]) -> str:
    ready_hosts = [socket.gethostname(), *sorted(follower.host for follower in followers if follower.is_ready)]
    failed_hosts = sorted(follower.host for follower in followers if follower.has_failed)
    text = f"ready: {', '.join(ready_hosts)}"
    return f"{text}; Ray has failed to start: {', '.join(failed_hosts)}" if failed_hosts else text


def _run_program(
    job: Job, node: RayNode, signals: deque[int], *, board: Board, announce_stop: Callable[[], None]
) -> int:
    """Run the job's program until it exits, forward signals to it, and return its exit code as a shell would."""
    environ = {UV_UPLOAD: "0", **os.environ, "RAY_ADDRESS": node.cluster_address(), JOB_DIRECTORY: node.directory}
    environ[JOB_SAVE_SECONDS] = str(job.save_seconds)
    # The program inherits that SIGUSR1 is ignored, so that signal can't kill the program before or after its run.
    try:
        program = psutil.Popen(job.command, env=environ)
    except OSError as error:
        raise ConfigError(f"{job.command[0]} can't be started: {error.strerror}") from error
    if signal.SIGUSR1 not in job.stop_signals:
        signal.signal(signal.SIGUSR1, lambda number, _frame: _signal_tree(program, number))

    stop_signal = None
    stopping_processes: list[Process] = []
    stopped_at = 0.0
    # A shell that has started the driver exits on a signal at once, but the driver needs time to stop its run.
    while program.poll() is None or (still_alive(stopping_processes) and _may_be_saving(job, board, stopped_at)):
        time.sleep(POLL_INTERVAL)
        if signals:
            stop_signal = signals.popleft()
            stopping_processes += _signal_tree(program, stop_signal)
            stopped_at = time.monotonic()
            with contextlib.suppress(ConnectionError):
                announce_stop()

    code: int = program.returncode
    # The keeper kills the program when the raylet has exited.
    if code == -signal.SIGKILL and not node.is_alive(after=1.0):
        failure = node.failure("has ended during the job")
        if stop_signal is not None:
            raise NodeEndedError(
                f"{failure}. If the stop signal has reached Ray too, as with Slurm's SignalChildrenProcesses=yes, send"
                " it only to the launcher, as raylaunch's examples/slurm.sh does"
            )
        raise failure
    # After SIGTERM, Ray's signal handler exits with the code 15 (Ray 2.60).
    is_ended_by_signal = code < 0 or code == stop_signal == signal.SIGTERM
    return 128 + abs(code) if is_ended_by_signal else code


def _may_be_saving(job: Job, board: Board, stopped_at: float) -> bool:
    """Return whether the processes that have outlived the stopped program get more time.

    Only a driver gets the time for a save. Other processes may never exit: a shell's background jobs ignore SIGINT.
    """
    seconds = time.monotonic() - stopped_at - DEPARTURE_TIMEOUT
    try:
        return seconds < job.stop_seconds or (seconds < job.save_seconds and board.has_drivers())
    except ConnectionError:  # The ranks can save while the control store is stalled.
        return True


def _signal_tree(program: psutil.Process, signal_number: int) -> list[Process]:
    """Send a signal to the program and its descendants, and return these processes. The ranks aren't among them."""
    processes = find_tree(program)
    signal_all(processes, signal_number)
    return processes


def _announce_end(board: Board, record: JobRecord) -> None:
    """Write the job's exit code, and wait until the followers and the subcommands have left.

    With Ray 2.60, a subcommand that is still connected when the cluster ends hangs for a minute and crashes.
    """
    deadline = Deadline(DEPARTURE_TIMEOUT)
    with contextlib.suppress(ConnectionError):
        board.write_job(record)
        for _ in deadline.polls(POLL_INTERVAL):
            has_followers = any(not follower.has_failed for follower in board.read_followers())
            if not has_followers and not board.has_drivers():
                return
