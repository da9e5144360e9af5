"""Ray on several hosts: network namespaces of this machine, each with an address, processes and a /tmp of its own."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from raylaunch._internal.core.system import own_ray
from raylaunch._internal.job_cluster.ray_node import _RAY_COMMAND

HOSTS = Path(__file__).parents[1] / "hosts" / "hosts"
BIN = Path(sys.executable).parent
#: Put before a command, runs it as an ordinary user who may read everything, since Python may be in root's home.
AS_NOBODY = (
    *("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"),
    *("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"),
)


class Hosts:
    """Some hosts, numbered from 1, and methods to damage them.

    `shared` is the one folder of /tmp that all of them see. `net` is the network of their addresses for Ray.
    """

    def __init__(self, count: int, shared: Path, net: str = "10.77.0") -> None:
        self.net = net
        self.shared = shared
        self._count = count
        self._environment = {
            **os.environ,
            "HOSTS_STATE": f"/run/hosts-{uuid.uuid4().hex[:8]}",
            "HOSTS_SHARE": f"{shared}:{BIN.parents[1]}",  # a checkout in /tmp has its Python there
            "HOSTS_NET": net,
            "PATH": f"{BIN}:{os.environ['PATH']}",
            # Ray 2.60 lets no other node in where the head has found a ~/.ray/auth_token.
            "RAY_AUTH_MODE": "disabled",
            "RAY_USAGE_STATS_ENABLED": "0",
            "XDG_STATE_HOME": str(shared / ".local" / "state"),
        }
        self._environment.pop("RAY_TMPDIR", None)  # The hosts can't see the machine's /tmp.
        self._started: list[subprocess.Popen[str]] = []
        self._do("up", str(count))

    def address(self, host: int) -> str:
        """Return a host's address for Ray."""
        return f"{self.net}:{host}" if ":" in self.net else f"{self.net}.{host}"

    def add_addresses(self, net: str) -> None:
        """Give each host one more address, which is the one for Ray from now on: `192.168.5` or `fd00:`."""
        self.net = net
        for host in range(1, self._count + 1):
            address = [f"{self.address(host)}/64", "nodad"] if ":" in net else [f"{self.address(host)}/24"]
            self.run(host, ["ip", "address", "add", *address, "dev", "eth0"])

    def add_default_route(self, host: int) -> None:
        """Give a host a default route, by which Ray finds the host's address. The route leads to no name server."""
        self.run(host, ["ip", "route", "add", "default", "dev", "eth0"])
        self.run(host, ["mount", "--bind", "/dev/null", "/etc/resolv.conf"])

    def ray_processes(self, host: int) -> list[str]:
        """Return the command lines of the processes of Ray, raylaunch and Python on a host."""
        lines = self.run(host, ["sh", "-c", r'for p in /proc/[0-9]*; do tr "\0" " " <$p/cmdline; echo; done 2>&-'])
        # The host's first process is the script `hosts`, whose path matches in a clone with the usual name.
        other_lines = [line for line in lines.splitlines() if str(HOSTS) not in line]
        return [line for line in other_lines if re.search(r"ray|python|\.py", line)]

    def start_ray(
        self, host: int, *options: str, cpus: int = 2, head: int = 1, user: Sequence[str] = (), **environment: str
    ) -> None:
        """Run `ray start` on a host: the head if it is `head`, otherwise a node of that head's cluster."""
        where = f"[{self.address(head)}]" if ":" in self.net else self.address(head)
        role = ["--head", *own_ray.HEAD_FLAGS] if host == head else [f"--address={where}:6379"]
        node = [f"--node-ip-address={self.address(host)}", f"--num-cpus={cpus}"]
        # Unlike a plain `ray`, this command survives a slow start on a busy machine (ray#65983).
        self.run(host, [*user, *_RAY_COMMAND, "start", *role, *node, *options], **environment)

    def start(self, host: int, command: Sequence[str], **environment: str) -> subprocess.Popen[str]:
        """Start a command on a host; its output is one pipe."""
        process = subprocess.Popen(
            [HOSTS, "exec", str(host), *command],
            env={**self._environment, **environment},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self._started.append(process)
        return process

    def run(self, host: int, command: Sequence[str], seconds: float = 120.0, **environment: str) -> str:
        """Run a command on a host to its end; return its output."""
        process = self.start(host, command, **environment)
        output, _ = process.communicate(timeout=seconds)
        assert process.returncode == 0, f"{' '.join(command)} on host {host}: {process.returncode}\n{output}"
        return output

    def cut(self, host: int) -> None:
        """Cut a host's network: packets are dropped without an error."""
        self._do("cut", str(host))

    def heal(self, host: int) -> None:
        """Undo `cut`."""
        self._do("heal", str(host))

    def kill(self, host: int) -> None:
        """Send SIGKILL to all processes of a host at once."""
        self._do("kill", str(host))

    def down(self) -> None:
        """End everything."""
        self._do("down")
        for process in self._started:
            with process:  # This closes the pipe, and waits for the process.
                pass

    def _do(self, *what: Any) -> None:
        subprocess.run([HOSTS, *what], env=self._environment, check=True)
