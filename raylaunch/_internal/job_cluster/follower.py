"""A follower: a launcher that adds its node to the head's cluster, and exits with the job's exit code.

A stop signal means that the follower's machine is about to go away. The follower drains its node, so the run saves and
continues elsewhere. The follower leaves as soon as its ranks have exited, because the machine may soon vanish without a
word. If the head has received a stop signal too, as after `scancel`, the follower stays until the end.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import socket
import time
from collections import deque
from collections.abc import Callable

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system import auth_token
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.failures.signals import signal_name
from raylaunch._internal.job_cluster.board import Board, JobRecord, is_listening, use_job_token
from raylaunch._internal.job_cluster.handshake import Invitation, request_invitation
from raylaunch._internal.job_cluster.identity import LaunchIdentity
from raylaunch._internal.job_cluster.job import Endpoint, Job
from raylaunch._internal.job_cluster.ray_node import RayNode, ray_node
from raylaunch._internal.job_cluster.waiting import StoppedBeforeStart, Wait
from raylaunch._internal.private_apis import ray_private

#: The interval at which a follower reads the board during the job, in seconds.
POLL_INTERVAL = 0.5
#: How long a follower tries to connect to the address in the head's invitation, in seconds.
CONNECT_TIMEOUT = 10.0


def follow(job: Job, invitation: Invitation, signals: deque[int], log: Callable[[str], None]) -> int:
    """Join the job's cluster, and return the job's exit code when the job has ended. `take_part` lists the errors."""
    if invitation.failure:
        raise ConnectionError(f"Ray has failed to start on the job's head at {job.endpoint}: {invitation.failure}")
    board = _open_board(invitation)
    record = board.read_job()
    check_same_job(job, record, log)

    options = [f"--address={board.address}"]
    if job.local_address is not None:
        options.append(f"--node-ip-address={job.local_address}")

    board.write_follower()
    with ray_node(job, options, log, head_directory=record.directory) as node:
        try:
            exit_code = _start_node(job, board, node, Wait(signals, log))
        except (ConnectionError, StoppedBeforeStart):
            with contextlib.suppress(ConnectionError):
                board.write_follower(has_failed=True)
            raise

        if exit_code is None:
            exit_code = _wait_for_end(job, board, node, signals=signals, log=log)
        if is_listening(board.address):
            board.remove_follower()
    return exit_code


def wait_for_head(job: Job, wait: Wait, *, claim_endpoint: Callable[[], bool]) -> Invitation | None:
    """Return the head's invitation, or None if this launcher has become the head, because an earlier head has gone."""
    endpoint = job.endpoint
    assert endpoint is not None, "a job without an endpoint has only a head"
    challenge = secrets.token_hex(16).encode()
    while wait.seconds < job.join_seconds:
        # The late port comes first, because torch's store would log a warning about each request.
        for port in (endpoint.late_port, endpoint.port):
            try:
                invitation = request_invitation(endpoint, challenge, port=port)
            except (OSError, UnicodeError) as error:
                problem = str(error)
                continue
            if not invitation.is_stopping:
                return invitation
            problem = "an earlier job is still stopping there"
            break
        wait.pause(f"the job's head at {endpoint}: {problem}")
        if claim_endpoint():
            return None

    raise ConnectionError(
        f"the job's head hasn't started at {endpoint} within {job.join_seconds:.0f} s. Start the same command on"
        f" {endpoint.host}, and look at its output. If this machine is {endpoint.host}, add --rdzv-conf=is_host=1"
    )


def _open_board(invitation: Invitation) -> Board:
    if not is_listening(Endpoint.parse(invitation.cluster_address), timeout=CONNECT_TIMEOUT):
        raise ConnectionError(
            f"the job's head has started Ray at {invitation.cluster_address}, which {socket.gethostname()} can't reach."
            " Give the head an address that all nodes can reach with --local-addr, and open all ports between the nodes"
        )
    secret = auth_token.read_secret()
    use_job_token(secret, invitation.job_nonce)
    return Board(invitation, secret)


def check_same_job(job: Job, record: JobRecord, log: Callable[[str], None]) -> None:
    """Raise `ConfigError` if the head belongs to another job, whose exit code would mean nothing for this launcher."""
    advice = "Give each job its own port in --rdzv-endpoint. Under Slurm, leave that option out to get a port per job"
    if record.id != job.id:
        ids = f"the id of that job is {record.id!r}, and the id of this job is {job.id!r}"
        raise ConfigError(f"another job uses the endpoint {job.endpoint}: {ids}. {advice}")

    # The jobs of a Slurm array have the same command. A user may also submit a job on purpose, to add nodes to a run.
    is_other_slurm_job = None not in (job.slurm_job, record.slurm_job) and job.slurm_job != record.slurm_job
    only_adds_nodes = job.id is not None and not job.may_lead and not job.has_all_nodes
    if is_other_slurm_job and not only_adds_nodes:
        raise ConfigError(f"Slurm's job {record.slurm_job} uses the endpoint {job.endpoint}. {advice}")

    if job.size_options != record.size_options:
        raise ConfigError(
            f"the head at {job.endpoint} has the size `{record.size_options}`, and this launcher has the size"
            f" `{job.size_options}`. All nodes of a job need the same options. For nodes with different numbers of"
            " GPUs, give all launchers --num-workers instead"
        )

    try:
        warning = job.identity.check_may_follow(
            LaunchIdentity.from_json(record.identity.encode()),
            runs_own_command=job.allows_own_arguments,
            has_node_rank=bool(job.node_rank),
        )
    except ConfigError as error:
        raise ConfigError(f"{error}\n{advice}") from None
    if warning:
        log(warning)


def _start_node(job: Job, board: Board, node: RayNode, wait: Wait) -> int | None:
    """Wait until the node has started. If the job ends first, return the job's exit code."""
    while not node.cluster_address():
        record = board.read_job()
        if record.exit_code is not None:
            return record.exit_code
        wait.pause_for_start(node)
    board.write_follower(is_ready=True, node_rank=job.node_rank)
    return None


def _wait_for_end(job: Job, board: Board, node: RayNode, *, signals: deque[int], log: Callable[[str], None]) -> int:
    """Wait until the job has ended, or until this node has left after a stop signal. Return the exit code."""
    departure: _Departure | None = None
    silence_deadline: Deadline | None = None
    is_job_stopping = False
    while True:
        try:
            record = board.read_job()
            is_job_stopping = record.is_stopping
            if silence_deadline is not None:
                log(f"the job's head at {job.endpoint} answers again")
            silence_deadline = None
        except ConnectionError:
            record = None
            if silence_deadline is None:
                silence_deadline = Deadline(job.outage_seconds)
                log(f"the job's head at {job.endpoint} doesn't answer; this launcher waits {job.outage_seconds:.0f} s")
        if record is not None and record.exit_code is not None:
            return record.exit_code

        # If the head's host is only unreachable, the cut may heal while this node is alive.
        is_head_gone = silence_deadline is not None and (
            is_listening(board.address) is False or silence_deadline.has_passed or not node.is_alive()
        )
        if signals:
            if departure is None:
                departure = _Departure(job, node)
                log(f"{signal_name(signals[0])}; {departure.describe()}")
                _drain(job, board.address, node, log)
            is_signal_repeated = len(signals) > 1
            if is_head_gone or is_signal_repeated or (departure.is_due() and not is_job_stopping):
                node.leave_cluster()
                return 128 + signals[0]
        elif is_head_gone:
            log(f"error: the job's head at {job.endpoint} was killed or is unreachable. Start the job again")
            return os.EX_TEMPFAIL
        elif not node.is_alive():
            board.remove_follower()
            raise node.failure("has ended before the job")
        time.sleep(POLL_INTERVAL)


class _Departure:
    """Decides when a follower that has received a stop signal leaves."""

    def __init__(self, job: Job, node: RayNode) -> None:
        self._job = job
        self._node = node
        self._deadline = Deadline(job.stop_seconds)
        self._latest_deadline = Deadline(job.save_seconds)
        self._has_seen_ranks = False

    def describe(self) -> str:
        limit = f"{self._job.stop_seconds:g} s (--shutdown-timeout)"
        if self._job.save_seconds > self._job.stop_seconds:
            limit += f", or {self._job.save_seconds:g} s (--save-timeout) if they save with State or between_steps"
        return f"{socket.gethostname()} leaves the job when its ranks have saved. The ranks have {limit}"

    def is_due(self) -> bool:
        """Return whether the ranks have exited, or their time is up. A node without ranks may have Ray's tasks."""
        ranks = self._node.read_ranks()
        if any(rank.can_save for rank in ranks):
            self._deadline = min(self._latest_deadline, Deadline(self._job.stop_seconds))
        self._has_seen_ranks |= bool(ranks)
        have_ranks_exited = self._has_seen_ranks and not ranks
        return have_ranks_exited or not self._node.is_alive() or self._deadline.has_passed


def _drain(job: Job, cluster_address: Endpoint, node: RayNode, log: Callable[[str], None]) -> None:
    """Tell Ray that the node will leave. The raylet exits as soon as the run has released the node."""
    try:
        ray_private.drain_node(str(cluster_address), node.node_id(), job.stop_seconds)
    except Exception as error:  # The node still stays until the deadline.
        log(f"the run can't be told that {socket.gethostname()} is leaving: {error}")
