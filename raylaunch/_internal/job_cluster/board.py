"""The board: a few entries in Ray's key-value store, through which the head and the followers inform each other.

The head writes the job's description and its state. Each follower writes one entry with its own state, and deletes that
entry when it leaves. The store requires the cluster's token, and is available before the follower's node starts.

The head's entry is signed. After the head's death, another user could take its port, receive the job's token from a
follower, and report success. The signature therefore requires the user's secret, and is valid for one job only.
"""

from __future__ import annotations

import contextlib
import functools
import json
import socket
import time
import uuid
from collections.abc import Callable
from dataclasses import asdict, dataclass
from typing import TypeVar

from raylaunch._deadlines import Deadline
from raylaunch._internal.core.system import auth_token
from raylaunch._internal.job_cluster.handshake import Invitation
from raylaunch._internal.job_cluster.job import Endpoint, Job
from raylaunch._internal.private_apis import ray_private

#: How long a request is repeated while the GCS accepts connections but doesn't answer, in seconds.
STALL_TIMEOUT = 15.0
_NAMESPACE = b"raylaunch-job"
_JOB_KEY = b"job"
_FOLLOWER_PREFIX = b"follower/"
_Result = TypeVar("_Result")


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
    #: The value of --node-rank, once the node is ready.
    node_rank: int | None = None


class Board:
    """A connection to the board of a job. `use_job_token` must be called first.

    The constructor and all methods but `remove_follower` raise `ConnectionError` if the head doesn't answer.

    Attributes:
        address: The address of Ray's GCS.
    """

    def __init__(self, invitation: Invitation, secret: str) -> None:
        self.address = Endpoint.parse(invitation.cluster_address)
        self._secret = secret
        self._purpose = f"record {invitation.job_nonce}"
        self._open_store = functools.partial(ray_private.ClusterStore, invitation.cluster_address, _NAMESPACE)
        #: None while the head's host can't be reached.
        self._store: ray_private.ClusterStore | None = self._retry(self._open_store)
        self._own_key = _FOLLOWER_PREFIX + uuid.uuid4().hex.encode()

    def write_job(self, record: JobRecord) -> None:
        data = auth_token.sign(json.dumps(asdict(record)).encode(), self._secret, purpose=self._purpose)
        self._retry(lambda: self._connect().put(_JOB_KEY, data))

    def read_job(self) -> JobRecord:
        signed_data = self._retry(lambda: self._connect().get(_JOB_KEY)) or b""
        data = auth_token.verify(signed_data, self._secret, purpose=self._purpose)
        if data is None:
            raise ConnectionError(f"the program at {self.address} isn't the job's head")
        return JobRecord(**json.loads(data))

    def write_follower(self, *, is_ready: bool = False, has_failed: bool = False, node_rank: int | None = None) -> None:
        record = FollowerRecord(
            host=socket.gethostname(), is_ready=is_ready, has_failed=has_failed, node_rank=node_rank
        )
        self._retry(lambda: self._connect().put(self._own_key, json.dumps(asdict(record)).encode()))

    def remove_follower(self) -> None:
        with contextlib.suppress(ConnectionError):  # A head that has gone no longer waits for this follower.
            self._connect().delete(self._own_key)

    def read_followers(self) -> list[FollowerRecord]:
        entries = self._retry(lambda: self._connect().values(_FOLLOWER_PREFIX))
        return [FollowerRecord(**json.loads(data)) for data in entries]

    def has_drivers(self) -> bool:
        """Return whether any program, such as `raylaunch stop`, is still connected to the cluster."""
        return self._connect().has_drivers()

    def _connect(self) -> ray_private.ClusterStore:
        """Return the store, and connect again if the head has been unreachable."""
        if self._store is None:
            if not is_listening(self.address):  # Ray 2.60 would try for 13 s, and print warnings.
                raise ConnectionError(f"Ray's head at {self.address} can't be reached")
            self._store = self._open_store()
        return self._store

    def _retry(self, request: Callable[[], _Result]) -> _Result:
        deadline = Deadline(STALL_TIMEOUT)
        while True:
            try:
                return request()
            except ConnectionError:
                accepts_connections = is_listening(self.address)
                if accepts_connections is None:
                    # After a long cut, TCP takes up to two minutes to retransmit on the old connection. The job may
                    # end meanwhile, and the head wouldn't wait that long for this follower to read the exit code.
                    self._store = None
                if deadline.has_passed or not accepts_connections:
                    raise
                time.sleep(0.1)


def use_job_token(secret: str, job_nonce: str) -> None:
    """Replace the user's secret by the job's token, for this process and for the processes that it starts."""
    if not auth_token.is_disabled():
        ray_private.set_credentials(mode="token", token=auth_token.derive(secret, purpose=f"token {job_nonce}"))


def is_listening(endpoint: Endpoint, *, timeout: float = 1.0) -> bool | None:
    """Return whether the endpoint accepts connections, or None if its host can't be reached."""
    try:
        socket.create_connection((endpoint.host, endpoint.port), timeout=timeout).close()
    except ConnectionRefusedError:
        return False
    except (OSError, UnicodeError):
        return None
    return True
