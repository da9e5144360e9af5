"""The description of a job, from which each launcher derives its role and its Ray node."""

from __future__ import annotations

import ipaddress
import re
import signal
import socket
from dataclasses import dataclass

from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_command import RankCommand
from raylaunch._internal.core.system import host_names
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.identity import LaunchIdentity
from raylaunch._internal.options.spellings import spelled

#: The port of an endpoint that names only a host, as for torch's c10d rendezvous.
DEFAULT_PORT = 29400
#: Linux never assigns these ports by default. Their number is prime, so that round ports get different late ports.
_LATE_PORTS = range(61000, 65507)


@dataclass(frozen=True)
class Endpoint:
    """The address at which the launchers of a job meet."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Endpoint:
        """Parse HOST, HOST:PORT or [IPV6]:PORT, or raise `ConfigError`."""
        match = re.fullmatch(r"(?:\[([\w:.%]+)\]|([\w.-]+))(?::(\d{1,5}))?", text.strip(), re.ASCII)
        if match is None or int(match[3] or 0) > 65535:
            argument = spelled("rdzv_endpoint", f"--rdzv-endpoint={text}")
            raise ConfigError(f"{argument}: must be HOST or HOST:PORT, with a port up to 65535")
        return cls(host=match[1] or match[2], port=int(match[3] or DEFAULT_PORT))

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def late_port(self) -> int:
        """The port at which the head listens once the program runs, because torch's store may then need `port`."""
        return _LATE_PORTS[self.port % len(_LATE_PORTS)]

    def is_this_host(self) -> bool:
        # In Kubernetes, a Pod's own name may not resolve until the Pod is ready.
        has_own_name = socket.gethostname() in (self.host, self.host.partition(".")[0])
        return has_own_name or bool(host_names.is_this_host(self.host))

    def local_network_address(self) -> str | None:
        """Return this host's address in the endpoint's network, or None if the endpoint doesn't tell that address.

        Debian resolves a host's own name to 127.0.1.1, and users give 0.0.0.0. Other hosts can't use either.
        """
        for address in host_names.own_addresses(host_names.resolve(self.host)):
            parsed = ipaddress.ip_address(address)
            if not parsed.is_loopback and not parsed.is_unspecified:
                return address
        return None


@dataclass(frozen=True, kw_only=True)
class Job:
    """One launcher's view of its job."""

    #: The address at which the launchers meet, or None if the job has no other launcher.
    endpoint: Endpoint | None
    #: Whether this launcher may become the head. Of several such launchers on one host, the first becomes the head.
    may_lead: bool
    #: The value of --rdzv-id, or None. The id distinguishes jobs that use the same endpoint by mistake.
    id: str | None
    #: The id of the launcher's job in Slurm, or None outside Slurm.
    slurm_job: str | None
    #: The command that the head runs in the cluster.
    command: tuple[str, ...]
    #: The user's program and its arguments, which the head and the followers compare.
    identity: LaunchIdentity
    #: The number of nodes that the command needs, or None if the command itself waits for nodes.
    min_nodes: int | None
    #: The number of nodes at which the head stops waiting, or None if there is no such number.
    max_nodes: int | None
    #: The number of nodes on which Slurm has started launchers, or None outside Slurm.
    expected_nodes: int | None
    #: How long the launchers wait for each other, in seconds.
    join_seconds: float
    #: How long a follower stays after a stop signal that the head hasn't received, unless its ranks can save.
    stop_seconds: float
    #: How long the ranks may take to save after a stop signal, in seconds.
    save_seconds: float
    #: How long the launchers and their Ray nodes wait for a host that is silent, in seconds.
    outage_seconds: float
    stop_signals: tuple[signal.Signals, ...]
    #: The position of this node in the order of the ranks, or None for any position.
    node_rank: int | None = None
    #: The address of this node, or None to derive the address from the endpoint.
    local_address: str | None = None
    #: The number of CPUs that the node's workers reserve. The node declares at least this many CPUs to Ray.
    min_cpus: int = 0
    #: The options that determine the run's size. Only the head's options take effect, so all launchers must agree.
    size_options: str = ""
    #: The command of this node's ranks, or None if the head's command determines what all ranks run.
    rank_command: RankCommand | None = None
    #: The settings of the forkserver that starts before this node's Ray, or None to leave its start to the agent.
    forkserver_config: WorkerConfig | None = None
    #: Whether the launchers' arguments may differ. With --num-workers they may not, because a node may get no ranks.
    allows_own_arguments: bool = False
    #: Whether the user has named the endpoint, so that a script may expect torch's store there, as under torchrun.
    has_store_at_endpoint: bool = False

    @property
    def has_all_nodes(self) -> bool:
        """Whether Slurm has started as many launchers as the job can use, so that no further node will come."""
        return self.expected_nodes is not None and self.expected_nodes >= (self.max_nodes or 0)


class NodeEndedError(ConnectionError):
    """The launcher's Ray node has ended after a successful start."""
