"""The same line on two hosts without a Ray cluster, under the launcher that the option `launcher` names.

The hosts are network namespaces (`tests/hosts/hosts`), and their processes end with the experiment. Without the option,
this peer only runs `ray start --head` on the first host.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time

from benchmarks.experiment import ROOT
from benchmarks.peers import Order
from benchmarks.quiet import wait_until_quiet
from raylaunch.core.system import own_ray

HOSTS = os.path.join(ROOT, "tests", "hosts", "hosts")
NET = "10.77.0"


def main(folder: str) -> int:
    order = Order.load(folder)
    # Each host has its own /tmp, and the hosts share a new home directory for Ray's token and the journal's copy.
    for name in ("RAY_TMPDIR", "TMPDIR", "XDG_STATE_HOME"):
        os.environ.pop(name, None)
    os.environ["HOME"] = os.path.join(folder, "home")
    os.makedirs(os.environ["HOME"])
    # The hosts share the machine's cores. With one rank per node, torchrun doesn't limit the threads.
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ.update(HOSTS_STATE=_state(folder), HOSTS_NET=NET, HOSTS_SHARE=f"{ROOT}:{sys.prefix}:{folder}")
    subprocess.run([HOSTS, "up", "2"], check=True)

    wait_until_quiet()
    order.tell("called", time.monotonic())
    if "launcher" not in order.options:
        return start_ray(order)
    line = [sys.executable, "-m", *order.options["launcher"], "--nnodes=1:2", "--nproc-per-node=1"]
    line += [f"--max-restarts={order.restarts}", "--rdzv-backend=c10d", "--rdzv-endpoint=h1:29400", *order.command]
    launchers = [subprocess.Popen([HOSTS, "exec", host, *line]) for host in ("1", "2")]
    return launchers[0].wait()


def start_ray(order: Order) -> int:
    """Run `ray start --head` on the first host. Like raylaunch, it starts no dashboard."""
    line = [sys.executable, "-m", "ray.scripts.scripts", "start", "--head", f"--node-ip-address={NET}.1"]
    code = subprocess.call([HOSTS, "exec", "1", *line, *own_ray.HEAD_FLAGS])
    order.tell("ended", time.monotonic())
    return code


def kill_second_host(folder: str) -> float:
    """Send SIGKILL to all processes of an experiment's second host. Returns the time just before."""
    now = time.monotonic()
    subprocess.run([HOSTS, "kill", "2"], env={**os.environ, "HOSTS_STATE": _state(folder)}, check=True)
    return now


def _state(folder: str) -> str:
    return os.path.join(folder, "hosts")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
