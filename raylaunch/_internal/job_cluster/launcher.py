"""Chooses a launcher's role in its job, and carries out that role."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import subprocess
from collections import deque
from collections.abc import Callable

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system import own_ray
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster import slurm
from raylaunch._internal.job_cluster.job import Job, NodeEndedError
from raylaunch._internal.job_cluster.waiting import POLL_INTERVAL, StoppedBeforeStart, Wait, record_signals

SCANCEL_TIMEOUT = 5.0
#: The environment variables of the launcher, its node and its program. A value that the user has set takes precedence.
_VARIABLES = {
    # gRPC's own resolver waits for the name server even if /etc/hosts has the name (Ray 2.60).
    "GRPC_DNS_RESOLVER": "native",
    # Ray 2.60 would refuse a node with Python 3.11.2 if the head has Python 3.11.7.
    "RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL": "minor",
}


def take_part(job: Job, log: Callable[[str], None]) -> int:
    """Take part in a job as its head or as a follower, and return the launcher's exit code.

    Raises:
        ConfigError: The token is missing or wrong, or the endpoint belongs to another job.
        ConnectionError: Ray has failed to start or has ended, or the other launchers haven't arrived.
    """
    # The launcher and the program are clients of Ray's control store, so they need the same limits as the nodes.
    for name, value in (_VARIABLES | own_ray.outage_variables(job.outage_seconds)).items():
        os.environ.setdefault(name, value)

    with record_signals(job.stop_signals) as signals, socket.socket(socket.AF_UNIX) as claim:
        claim_endpoint = functools.partial(_claim_endpoint, job, claim)
        is_head = claim_endpoint()

        # These modules import Ray, which takes a second. The signal handlers must be installed first.
        from raylaunch._internal.job_cluster.follower import follow, wait_for_head
        from raylaunch._internal.job_cluster.head import lead

        try:
            invitation = None if is_head else wait_for_head(job, Wait(signals, log), claim_endpoint=claim_endpoint)
            if invitation is None:
                return lead(job, signals, log)
            return follow(job, invitation, signals, log)
        except StoppedBeforeStart as stop:
            log(str(stop))
            return stop.exit_code
        except NodeEndedError:  # The run decides whether it can continue without this node.
            raise
        except (ConfigError, ConnectionError):
            _interrupt_waiting_launchers(job, signals)
            raise


def _interrupt_waiting_launchers(job: Job, signals: deque[int]) -> None:
    """If Slurm's step can't start without this launcher, interrupt the others, which would wait for minutes."""
    step = slurm.current_step(os.environ)
    if step is None or job.endpoint is None or step.tasks == 1:
        return
    is_whole_step = step.tasks <= (job.max_nodes or step.tasks)  # A larger step may contain other jobs too.
    is_needed = job.may_lead or job.min_nodes == step.tasks
    if not is_whole_step or not is_needed:
        return

    # SIGTERM would look like a preemption, after which a job script may requeue the job.
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        subprocess.run(["scancel", "--signal=INT", step.name], timeout=SCANCEL_TIMEOUT, check=True)
        # This launcher receives the signal too, and must still have its handler then.
        for _ in Deadline(SCANCEL_TIMEOUT).polls(POLL_INTERVAL):
            if signals:
                break


def _claim_endpoint(job: Job, claim: socket.socket) -> bool:
    """Try to become the head, and return whether that has succeeded. The endpoint's host has one head at a time.

    The claim is a Unix socket with an abstract name, which Linux releases however the launcher ends.
    """
    if job.may_lead and job.endpoint is not None:
        try:
            claim.bind(f"\0raylaunch-head-{os.geteuid()}-{job.endpoint.port}")
        except OSError:
            return False
    return job.may_lead
