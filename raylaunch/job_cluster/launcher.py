"""Chooses a launcher's role in its job, and carries out that role."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterator

from raylaunch.job_cluster.job import Job
from raylaunch.job_cluster.waiting import StoppedBeforeStart, record_signals


def take_part(job: Job, log: Callable[[str], None]) -> int:
    """Take part in a job as its head or as a follower, and return the launcher's exit code.

    Raises:
        ConfigError: The token is missing or wrong, or the endpoint belongs to another job.
        ConnectionError: Ray has failed to start or has ended, or the other launchers haven't arrived.
    """
    with record_signals(job.stop_signals) as signals, _claim_endpoint(job) as is_head:
        os.environ["RAY_AUTH_MODE"] = "token"
        # These modules import Ray, which takes a second. The signal handlers must be installed first.
        from raylaunch.job_cluster.follower import follow
        from raylaunch.job_cluster.head import lead

        try:
            return lead(job, signals, log) if is_head else follow(job, signals, log)
        except StoppedBeforeStart as stop:
            log(str(stop))
            return stop.exit_code


@contextlib.contextmanager
def _claim_endpoint(job: Job) -> Iterator[bool]:
    """Yield whether this launcher is the head. Of the launchers on the endpoint's host, only one is the head.

    The claim is a Unix socket with an abstract name, which Linux releases however the launcher ends.
    """
    with socket.socket(socket.AF_UNIX) as claim:
        is_head = job.may_lead
        if is_head and job.endpoint is not None:
            try:
                claim.bind(f"\0raylaunch-head-{os.geteuid()}-{job.endpoint.port}")
            except OSError:
                is_head = False
        yield is_head
