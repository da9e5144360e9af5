"""The same line on two hosts without a Ray cluster, under `raylaunch run` or torchrun.

The hosts are network namespaces (`tests/hosts/hosts`), and their processes end with the experiment. If the
experiment creates the file `vanish`, the second host loses its link and its processes, and a third host replaces it.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time

from benchmarks.experiment import POLL_INTERVAL, ROOT
from benchmarks.peers import Order
from benchmarks.quiet import wait_until_quiet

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
    os.environ.update(HOSTS_STATE=f"{folder}/hosts", HOSTS_NET=NET, HOSTS_SHARE=f"{ROOT}:{sys.prefix}:{folder}")
    subprocess.run([HOSTS, "up", "3"], check=True)

    wait_until_quiet()
    order.tell("called", time.monotonic())
    command = order.command("--nnodes=2", "--rdzv-backend=c10d", "--rdzv-endpoint=h1:29400")
    launchers = [subprocess.Popen([HOSTS, "exec", host, *command]) for host in ("1", "2")]
    while launchers[0].poll() is None and not os.path.exists(os.path.join(folder, "stop")):
        if os.path.exists(os.path.join(folder, "vanish")):
            subprocess.run([HOSTS, "cut", "2"], check=True)
            order.tell("vanished", time.monotonic())
            subprocess.run([HOSTS, "kill", "2"], check=True)
            launchers[1] = subprocess.Popen([HOSTS, "exec", "3", *command])
            break
        time.sleep(POLL_INTERVAL)
    return max(abs(launcher.wait()) for launcher in launchers)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
