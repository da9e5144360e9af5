"""A Ray cluster as administrators start it (`ray start --head`), with the job server, and jobs that a test submits.

Nothing here uses raylaunch, or connects to Ray as a driver: the tests observe jobs through files, Ray's HTTP interface
and /proc.
"""

from __future__ import annotations

import contextlib
import json
import os
import random
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil

from tests.helpers.drivers import PRELUDE
from tests.helpers.harness import LONGEST, eventually, offline_head

#: Marks every process of such a cluster, so that all of them can be ended.
MARK = "RAYLAUNCH_TEST_CLUSTER"

_PORTS = (
    "port",
    "node-manager-port",
    "object-manager-port",
    "ray-client-server-port",
    "dashboard-port",
    "dashboard-agent-listen-port",
    "dashboard-agent-grpc-port",
    "runtime-env-agent-port",
    "metrics-export-port",
)


class JobCluster:
    """One node with two CPUs and its own ports and folder, with or without token authentication.

    The cluster has Ray's default settings, apart from those that prevent outside requests. Don't tune it, because
    the other clusters of the tests are tuned already, and each setting can hide a fault (see CONTRIBUTING.md).
    """

    def __init__(self, *, token: bool, python: str = sys.executable, **environment: str) -> None:
        self._python = python
        self.folder = Path(tempfile.mkdtemp(prefix="rl-jobs-", dir="/tmp"))  # TMPDIR may be too long for sockets.
        self._mark = f"{MARK}={self.folder.name}/"
        ports = dict(zip(_PORTS, _free_ports(len(_PORTS)), strict=True))
        self._port = ports["port"]
        self.address = f"127.0.0.1:{self._port}"
        self.http = f"http://127.0.0.1:{ports['dashboard-port']}"
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
        self.environment |= {"RAY_AUTH_MODE": "token" if token else "disabled", **environment}
        self.environment |= offline_head(self.folder)
        self.headers: dict[str, str] = {}
        if token:
            secret = self.folder / "auth_token"
            secret.write_text(secrets.token_hex(32))
            secret.chmod(0o600)
            self.environment["RAY_AUTH_TOKEN_PATH"] = str(secret)
            self.headers["Authorization"] = f"Bearer {secret.read_text()}"
        self._nodes: list[subprocess.Popen[bytes]] = []
        options = [f"--{name}={number}" for name, number in ports.items()]
        self._start("--head", f"--temp-dir={self.folder}/ray", "--disable-usage-stats", *options)

    def _start(self, *options: str, **variables: str) -> None:
        """Run `ray start` in its own session; return when the node is there."""
        options += ("--num-cpus=2", "--min-worker-port=0", "--max-worker-port=0")
        said = self.folder / f"output-{len(self._nodes)}.txt"
        with said.open("wb") as output:
            node = subprocess.Popen(
                ray_command("start", *options, "--block", python=self._python),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**self.environment, **variables, MARK: self._mark_of(len(self._nodes))},
                start_new_session=True,
            )
        self._nodes.append(node)

        def is_up() -> bool:
            assert node.poll() is None, f"ray start has ended:\n{said.read_text(errors='replace')}"
            with contextlib.suppress(OSError):  # urllib's errors too
                self.ask("/api/jobs/")
                return len(self.rows("nodes")) == len(self._nodes)
            return False

        try:
            eventually(_rarely(is_up), "the job server is up, and knows the node", 2 * LONGEST)  # a dozen processes
        except BaseException:
            self.end()
            raise

    def _mark_of(self, node: int) -> str:
        return f"{self.folder.name}/{node}"

    def add_node(self, **variables: str) -> None:
        """Add a node with `ray start --address`, and with variables that differ from those of the head."""
        (head,) = self.rows("nodes")
        (agent,) = _free_ports(1)
        self._start(f"--address={head['node_ip']}:{self._port}", f"--dashboard-agent-listen-port={agent}", **variables)

    def kill_head(self) -> None:
        """End the head node as a power cut would: SIGKILL to all its processes, drivers and workers included."""
        for pid in processes_with(f"{MARK}={self._mark_of(0)}"):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def ask(self, path: str) -> Any:
        """Return the answer of Ray's head to a GET."""
        request = urllib.request.Request(self.http + path, headers=self.headers)
        with urllib.request.urlopen(request, timeout=10) as answer:
            return json.load(answer)

    def rows(self, what: str) -> list[dict[str, Any]]:
        """Return Ray's own list of its `actors`, `placement_groups` or `nodes`."""
        return self.ask(f"/api/v0/{what}")["data"]["result"]["result"]

    def refuses_strangers(self) -> bool:
        """Return whether a request without the token is refused."""
        try:
            urllib.request.urlopen(f"{self.http}/api/jobs/", timeout=10).close()
        except urllib.error.HTTPError as error:
            with error:
                return error.code == 401
        return False

    def cli(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `ray job ...`, as a user types it."""
        command = ray_command("job", arguments[0], "--address", self.http, *arguments[1:])
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=LONGEST)

    def end(self) -> None:
        """End every process of this cluster, by its pid."""
        for node in reversed(self._nodes):
            node.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                node.wait(10)
        eventually(lambda: not self._kill_remaining_processes(), "the cluster is gone", 20)
        for node in self._nodes:
            node.wait(10)
        shutil.rmtree(self.folder)

    def _kill_remaining_processes(self) -> set[int]:
        """Kill the processes that have the cluster's mark or the session of a `ray start`, and return their pids.

        The mark isn't enough: the modules of Ray 2.60's dashboard overwrite their environment with their titles. They
        outlive the dashboard for a moment, and one of them writes into the cluster's folder.
        """
        sessions = {node.pid for node in self._nodes}
        pids = set(processes_with(self._mark))
        for process in psutil.process_iter():
            with contextlib.suppress(ProcessLookupError, psutil.NoSuchProcess):
                if os.getsid(process.pid) in sessions and process.status() != psutil.STATUS_ZOMBIE:
                    pids.add(process.pid)
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return pids


class Job:
    """One script, with the files that it needs, submitted with a working directory.

    The job and its workers exchange files with the test, in the folder `gates`, as in `drivers.Driver`. The job's
    environment contains the run's id, and Ray passes it to every process that it starts for the job.
    """

    def __init__(self, cluster: JobCluster, folder: Path, script: str, **modules: str) -> None:
        self.cluster = cluster
        self.id = self.run_id = f"job-{os.getpid()}-{cluster.folder.name[-8:]}-{folder.name.replace('_', '-')}"[:60]
        self.gates, self.code = folder / "gates", folder / "code"
        self.gates.mkdir()
        self.code.mkdir()
        (self.code / "main.py").write_text(PRELUDE + script)
        for name, text in modules.items():
            (self.code / f"{name}.py").write_text(text)
        self.entrypoint = [sys.executable, "main.py", str(self.gates), str(folder / "runs"), self.run_id]
        self.runtime_env: dict[str, Any] = {"env_vars": {"TEST_RUN": self.run_id}}

    def submit_by_cli(self) -> subprocess.CompletedProcess[str]:
        """Run `ray job submit`, which follows the log until the job is over."""
        return self.cluster.cli("submit", *self._submit_options(), "--", *self.entrypoint)

    def submit_by_shell(self) -> None:
        """Paste the entry point into a command for bash, without quoting it, as KubeRay 1.4 to 1.7 does."""
        options = ["--address", self.cluster.http, "--no-wait", *self._submit_options()]
        line = " ".join([shlex.join(ray_command("job", "submit", *options)), "--", *self.entrypoint])
        subprocess.run(["bash", "-ce", "--", line], env=self.cluster.environment, check=True, timeout=LONGEST)

    def _submit_options(self) -> list[str]:
        runtime_env = json.dumps(self.runtime_env)
        return ["--submission-id", self.id, "--working-dir", str(self.code), "--runtime-env-json", runtime_env]

    def submit_by_sdk(self, **options: Any) -> Any:
        """Submit with Ray's SDK; return its client."""
        from ray.job_submission import JobSubmissionClient

        client = JobSubmissionClient(self.cluster.http, headers=self.cluster.headers)
        runtime_env = {"working_dir": str(self.code), **self.runtime_env}
        entrypoint = " ".join(self.entrypoint)
        assert (
            client.submit_job(entrypoint=entrypoint, submission_id=self.id, runtime_env=runtime_env, **options)
            == self.id
        )
        return client

    def info(self) -> dict[str, Any]:
        """Return what the job server knows: status, message, the driver's exit code."""
        return self.cluster.ask(f"/api/jobs/{self.id}")

    def log(self) -> str:
        """Return the driver's output so far."""
        return self.cluster.ask(f"/api/jobs/{self.id}/logs")["logs"]

    def ended(self) -> dict[str, Any]:
        """Wait until the job is over; return its `info`."""

        def over() -> dict[str, Any] | None:
            info = self.info()
            return info if info["status"] in ("SUCCEEDED", "FAILED", "STOPPED") else None

        return eventually(_rarely(over), f"job {self.id} is over")

    def wait_for(self, name: str) -> str:
        """Wait until the script or a worker has written this file; return its text."""
        path = self.gates / name

        def check() -> None:
            info = self.info()
            alive = path.exists() or info["status"] in ("PENDING", "RUNNING")
            assert alive, f"the job has ended: {info}\n{self.log()}"

        check_rarely = _rarely(check)
        eventually(lambda: path.exists() or check_rarely(), f"{name} of {self.run_id}")
        return path.read_text()

    def processes(self) -> list[str]:
        """Return the processes with the run's id in their environment."""
        found = []
        for pid in processes_with(self.run_id):
            with contextlib.suppress(psutil.Error):
                found.append(f"process {pid}: {' '.join(psutil.Process(pid).cmdline())[:80]}")
        return found

    def leftovers(self, *, port: int | None = None) -> list[str]:
        """Return what is left: processes, found by their environment, and what Ray lists."""
        left = self.processes()
        if port and any(c.laddr.port == port for c in psutil.net_connections("tcp") if c.status == psutil.CONN_LISTEN):
            left.append(f"port {port}")
        for row in self.cluster.rows("actors"):
            if row["state"] != "DEAD":
                left.append(f"actor {row['class_name']} {row['state']}")
        for row in self.cluster.rows("placement_groups"):
            if row["state"] != "REMOVED":
                left.append(f"placement group {row['name']} {row['state']}")
        return left


def ray_command(*arguments: str, python: str = sys.executable) -> list[str]:
    """Return the `ray` command of an interpreter's environment."""
    return [python, "-m", "ray.scripts.scripts", *arguments]


def processes_with(text: str) -> list[int]:
    """Return the processes that were started with this text in their environment, except this one and zombies."""
    found = []
    for pid in psutil.pids():
        with contextlib.suppress(OSError):
            if pid != os.getpid() and text.encode() in Path(f"/proc/{pid}/environ").read_bytes():
                found.append(pid)
    return found


def _rarely(question: Callable[[], Any]) -> Callable[[], Any]:
    """Ask the question only every half second: each time costs Ray's head some milliseconds of a core."""
    asked = 0.0

    def ask() -> Any:
        nonlocal asked
        if time.monotonic() < asked + 0.5:
            return None
        try:
            return question()
        finally:
            asked = time.monotonic()

    return ask


def _free_ports(count: int) -> list[int]:
    """Return different ports that are free now. The kernel gives none of them to another process (32768 and more)."""
    free: list[int] = []
    for port in random.sample(range(20_000, 32_768), 1000):
        with socket.socket() as one, contextlib.suppress(OSError):
            one.bind(("127.0.0.1", port))
            free.append(port)
        if len(free) == count:
            break
    return free
