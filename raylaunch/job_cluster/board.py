"""The board: a few entries in Ray's key-value store, through which the head and the followers inform each other.

The head writes the job's description and its state. Each follower writes one entry with its own state, and deletes that
entry when it leaves. The store requires the cluster's token, and is available before any Ray node has started.
"""

from __future__ import annotations

import json
import socket
import uuid
from dataclasses import asdict, dataclass

from raylaunch import ray_private
from raylaunch.job_cluster.job import Endpoint, Job

_NAMESPACE = b"raylaunch-job"
_JOB_KEY = b"job"
_FOLLOWER_PREFIX = b"follower/"


@dataclass(frozen=True)
class JobRecord:
    """The head's entry."""

    #: The next three fields are those of the head's `Job`.
    id: str | None
    slurm_job: str | None
    size_options: str
    #: The head's `LaunchIdentity`, as JSON.
    identity: str
    #: The directory of the head's node.
    directory: str
    #: Whether the head has received a stop signal.
    is_stopping: bool = False
    #: The exit code of the job, or None until the job has ended.
    exit_code: int | None = None

    @classmethod
    def of(cls, job: Job, directory: str) -> JobRecord:
        identity = job.identity.to_json().decode()
        return cls(
            id=job.id, slurm_job=job.slurm_job, size_options=job.size_options, identity=identity, directory=directory
        )


@dataclass(frozen=True)
class FollowerRecord:
    """A follower's entry."""

    host: str
    is_ready: bool = False
    #: Whether the follower's node has failed to start.
    has_failed: bool = False


class Board:
    """A connection to the board of the head at `endpoint`.

    The constructor and all methods raise `PermissionError` if the head rejects the token, and `ConnectionError` if the
    head doesn't answer.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self._store = ray_private.ClusterStore(str(endpoint), _NAMESPACE)
        self._own_key = _FOLLOWER_PREFIX + uuid.uuid4().hex.encode()

    def write_job(self, record: JobRecord) -> None:
        self._store.put(_JOB_KEY, json.dumps(asdict(record)).encode())

    def read_job(self) -> JobRecord | None:
        """Return the head's entry, or None if the head hasn't written its entry yet."""
        data = self._store.get(_JOB_KEY)
        return JobRecord(**json.loads(data)) if data else None

    def write_follower(self, *, is_ready: bool = False, has_failed: bool = False) -> None:
        record = FollowerRecord(host=socket.gethostname(), is_ready=is_ready, has_failed=has_failed)
        self._store.put(self._own_key, json.dumps(asdict(record)).encode())

    def remove_follower(self) -> None:
        self._store.delete(self._own_key)

    def read_followers(self) -> list[FollowerRecord]:
        return [FollowerRecord(**json.loads(data)) for data in self._store.values(_FOLLOWER_PREFIX)]

    def has_drivers(self) -> bool:
        """Return whether any program, such as `raylaunch stop`, is still connected to the cluster."""
        return self._store.has_drivers()


def is_listening(endpoint: Endpoint) -> bool | None:
    """Return whether the endpoint accepts connections, or None if its host can't be reached."""
    try:
        socket.create_connection((endpoint.host, endpoint.port), timeout=1.0).close()
    except ConnectionRefusedError:
        return False
    except (OSError, UnicodeError):
        return None
    return True
