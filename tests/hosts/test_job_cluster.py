"""Launchers on plain machines form a cluster for their job. tests/slurm has the tests under Slurm."""

from __future__ import annotations

import itertools
import signal
import subprocess

import pytest

from raylaunch._internal.torchrun.plan import DEFAULT_SHUTDOWN_SECONDS
from tests.helpers import counted_steps
from tests.helpers.counted_steps import Progress
from tests.helpers.harness import eventually
from tests.helpers.several_hosts import Hosts

pytestmark = pytest.mark.nightly

PROGRAM = counted_steps.__file__
SHOWS_COMMAND = f"""
import os, runpy, sys
restart, threads = os.environ["TORCHELASTIC_RESTART_COUNT"], os.environ["OMP_NUM_THREADS"]
print("restart %s: %s in %s with %s threads" % (restart, sys.argv[2], os.getcwd(), threads))
runpy.run_path({PROGRAM!r}, run_name="__main__")
"""
#: Reports success on the board, with everything that a listener at Ray's port could receive from a follower.
FORGE_SUCCESS = """
import os, pathlib, sys, time
from raylaunch._internal.private_apis import ray_private
assert pathlib.Path("~/.ray/auth_token").expanduser().read_text() not in str(os.environ)
store = ray_private.ClusterStore(os.environ["RAY_ADDRESS"], b"raylaunch-job")
record = store.get(b"job")
store.put(b"job", record.replace(b'"exit_code": null', b'"exit_code": 0'))
assert store.get(b"job") != record
pathlib.Path(sys.argv[1]).touch()
time.sleep(1000)
"""
#: A sitecustomize that ends one of the raylet's agents, and thereby the raylet.
FAILING_AGENT = """
import os, sys
if "runtime_env/agent/main.py" in " ".join(sys.orig_argv[:3]):
    os._exit(1)
"""
#: The first job stops when the test allows it, and fails. The next job succeeds.
STOPS_SLOWLY = """
import pathlib, signal, sys, time
folder = pathlib.Path(sys.argv[1])
if not (folder / "saved").exists():
    signal.signal(signal.SIGTERM, lambda *_: (folder / "stopping").touch())
    (folder / "started").touch()
    while not (folder / "saved").exists():
        time.sleep(0.1)
    sys.exit(3)
"""
#: Each rank saves when the test allows it.
SAVES_SLOWLY = """
import itertools, os, pathlib, time
import raylaunch
folder = pathlib.Path(__file__).parent

def save():
    while not (folder / "go").exists():
        time.sleep(0.1)
    (folder / f"saved-{os.environ['RANK']}").touch()

def train():
    for step in itertools.count():
        if not raylaunch.get_context().between_steps(step, save=save):
            return
        (folder / f"started-{os.environ['RANK']}").touch()
        time.sleep(0.1)

if "RANK" in os.environ:
    train()
else:
    raylaunch.run(train, num_workers=2, workers_per_node=1, spares=0)
"""


def start(hosts: Hosts, host: int, *arguments: str, cwd: str = ".", **environment: str) -> subprocess.Popen[str]:
    """Start a launcher, which writes its pid to /tmp/launcher. The hosts share a home directory."""
    command = ["sh", "-c", f'cd {cwd}; echo $$ >/tmp/launcher; exec raylaunch "$@"', "sh", *arguments]
    return hosts.start(host, command, **{"HOME": str(hosts.shared), "RAY_AUTH_MODE": "token", **environment})


def signal_launcher(hosts: Hosts, host: int, number: signal.Signals) -> None:
    hosts.run(host, ["sh", "-c", f"kill -{number.value} $(cat /tmp/launcher)"])


def finish(launcher: subprocess.Popen[str]) -> tuple[int, str]:
    output, _ = launcher.communicate(timeout=120)
    return launcher.returncode, output


def wait_for_ranks_on(progress: Progress, head: subprocess.Popen[str], *names: str) -> None:
    known_steps = len(progress.steps())

    def has_steps() -> bool:
        assert head.poll() is None, head.communicate()[0]
        return sum(step.hosts == names for step in progress.steps()[known_steps:]) >= 3

    eventually(has_steps, f"steps on {names}", 180)


def test_nodes_come_and_go_in_any_order(hosts, tmp_path):
    machines = hosts(3)
    progress = Progress(tmp_path / "training")
    options = ("--nnodes=1:3", "--max-restarts=1", "--rdzv-endpoint=h2:29400", "--preload=torch")
    line = ("run", *options, PROGRAM, str(progress.folder))

    early = start(machines, 1, *line)
    assert "waiting for the job's head" in early.stdout.readline()
    head = start(machines, 2, *line)
    wait_for_ranks_on(progress, head, "h2", "h1")

    late = start(machines, 3, *line)
    wait_for_ranks_on(progress, head, "h2", "h1", "h3")

    # As under torchrun, a script finds torch's store at the endpoint.
    machines.run(3, ["python", "-c", "import torch; torch.distributed.TCPStore('h2', 29400).num_keys()"])
    assert not any("ray.util.client" in process for process in machines.ray_processes(2))

    # SIGTERM drains a node without a lost step, even if the signal has ended the reader of the launcher's output.
    early.stdout.close()
    signal_launcher(machines, 1, signal.SIGTERM)
    wait_for_ranks_on(progress, head, "h2", "h3")
    assert early.wait(timeout=120) == 143
    assert not machines.ray_processes(1)
    assert not progress.has_repeated_steps()

    # SIGKILL is the loss of a node.
    signal_launcher(machines, 3, signal.SIGKILL)
    finish(late)
    eventually(lambda: not machines.ray_processes(3), "the end of the killed launcher's processes", 10)
    wait_for_ranks_on(progress, head, "h2")

    signal_launcher(machines, 2, signal.SIGKILL)
    eventually(lambda: not machines.ray_processes(2), "the end of the killed head's processes", 10)


def test_the_c10d_backend_sorts_all_hosts_as_torchrun_does(hosts, tmp_path):
    machines = hosts(4)
    program = tmp_path / "program.py"
    program.write_text("import os, socket; print(f'rank {os.environ[\"RANK\"]} on {socket.gethostname()}')")
    line = ("run", "--nnodes=4", "--spares=0", "--rdzv-backend=c10d", "--rdzv-endpoint=h3:29400", str(program))
    launchers = [start(machines, host, *line) for host in (3, 4, 2, 1)]
    codes, outputs = zip(*map(finish, launchers), strict=True)
    assert codes == (0, 0, 0, 0), outputs
    for rank in range(4):
        assert f"rank {rank} on h{rank + 1}" in outputs[0]


def test_the_static_form_keeps_the_node_ranks_and_each_nodes_command(hosts, tmp_path):
    machines = hosts(3)
    machines.start_ray(1)  # This is the Ray of a platform, which the job must neither use nor end.
    progress = Progress(tmp_path / "training")
    variables = {"PET_NNODES": "3", "PET_MASTER_ADDR": machines.address(3), "PET_MASTER_PORT": "29500"}
    launchers = []
    for host, rank, color in ((3, 0, "red"), (1, 2, "blue"), (2, 1, "green")):
        machines.run(host, ["sh", "-c", f'mkdir /tmp/{color}; echo "$0" >/tmp/{color}/{color}.py', SHOWS_COMMAND])
        line = ("run", f"--node-rank={rank}", "--max-restarts=1", f"{color}.py", str(progress.folder), f"part-{rank}")
        own_variables = {"COLOR": color, "OMP_NUM_THREADS": str(rank + 1)}
        launchers.append(start(machines, host, *line, cwd=f"/tmp/{color}", **variables, **own_variables))
    wait_for_ranks_on(progress, launchers[0], "h3", "h2", "h1")

    (progress.folder / "fail").touch()
    codes, outputs = zip(*map(finish, launchers), strict=True)
    assert codes == (7, 7, 7), outputs
    assert "rank 2 has the job None and the color blue" in outputs[0]
    for restart in (0, 1):
        assert f"restart {restart}: part-2 in /tmp/blue with 3 threads" in outputs[0]
    assert not any(machines.ray_processes(host) for host in (2, 3))
    assert sum("--raylet_socket_name" in line for line in machines.ray_processes(1)) == 1


def test_a_follower_fails_with_a_killed_head_and_the_next_job_succeeds(hosts, tmp_path):
    machines = hosts(2)
    line = ("cluster", "--nnodes=2", "--rdzv-endpoint=h1:29400", "--")
    started = tmp_path / "started"
    head, follower = (start(machines, host, *line, "python", "-c", FORGE_SUCCESS, str(started)) for host in (1, 2))
    eventually(started.exists, "the program's start", 180)
    assert any("doesn't answer" in message for message in follower.stdout), "the follower has accepted a forged record"

    signal_launcher(machines, 1, signal.SIGKILL)
    finish(head)
    code, output = finish(follower)
    assert code == 75, output
    assert "h1:29400" in output
    assert not machines.ray_processes(2)

    # The next job has neither a shared home nor tokens, and its GCS stalls while the head waits for the follower.
    machines.run(1, ["sh", "-c", "rm -r /tmp/raylaunch.*"])
    launchers = [start(machines, 1, *line, "true", HOME="/tmp", RAY_AUTH_MODE="disabled")]
    machines.run(1, ["sh", "-c", "until [ -e /tmp/raylaunch.*/ray/ray_current_cluster ]; do sleep 0.1; done"])
    launchers.append(start(machines, 2, *line, "true", HOME="/tmp", RAY_AUTH_MODE="disabled"))
    machines.run(1, ["sh", "-c", "pid=$(pidof gcs_server); kill -STOP $pid; sleep 5; kill -CONT $pid"])
    codes, outputs = zip(*map(finish, launchers), strict=True)
    assert codes == (0, 0), outputs
    assert "".join(outputs).count("RAY_AUTH_MODE") == 1
    assert not any(machines.ray_processes(host) for host in (1, 2))


def test_a_follower_learns_why_the_heads_raylet_has_exited(hosts, tmp_path):
    machines = hosts(2)
    (tmp_path / "sitecustomize.py").write_text(FAILING_AGENT)
    line = ("cluster", "--nnodes=2", "--rdzv-endpoint=h1:29400", "--", "true")
    follower = start(machines, 2, *line)
    assert any("waiting for" in message for message in follower.stdout)
    head = start(machines, 1, *line, PYTHONPATH=str(tmp_path))

    for code, output in map(finish, (head, follower)):
        assert code != 0
        assert "runtime_env_agent" in output
        assert "Traceback" not in output


@pytest.mark.parametrize(
    "line",
    [
        pytest.param(("run", "train.py"), id="a script"),
        pytest.param(("cluster", "--", "sh", "-c", "python train.py; true"), id="a function behind a shell"),
    ],
)
def test_sigterm_to_all_launchers_waits_for_a_slow_save(hosts, tmp_path, line):
    machines = hosts(2)
    (tmp_path / "train.py").write_text(SAVES_SLOWLY)
    arguments = (line[0], "--nnodes=2", "--rdzv-endpoint=h1:29400", *line[1:])
    head, follower = (start(machines, host, *arguments, cwd=str(tmp_path)) for host in (1, 2))
    eventually(lambda: len(list(tmp_path.glob("started-*"))) == 2, "the first steps", 180)
    for host in (2, 1):
        signal_launcher(machines, host, signal.SIGTERM)

    for _ in range(4):  # The fourth reminder comes after 45 s, which is longer than all grace periods.
        assert any("raylaunch stop --now" in message for message in head.stdout)
    (tmp_path / "go").touch()

    codes, outputs = zip(*map(finish, (head, follower)), strict=True)
    assert codes == (143, 143), outputs
    assert len(list(tmp_path.glob("saved-*"))) == 2, outputs


def test_a_signaled_follower_stays_for_a_slow_save_and_is_then_replaced_at_once(hosts, tmp_path):
    machines = hosts(3)
    (tmp_path / "train.py").write_text(SAVES_SLOWLY)
    line = ("run", "--nnodes=2", "--rdzv-endpoint=h1:29400", "train.py")
    head, follower = (start(machines, host, *line, cwd=str(tmp_path)) for host in (1, 2))
    eventually(lambda: len(list(tmp_path.glob("started-*"))) == 2, "the first steps", 180)
    signal_launcher(machines, 2, signal.SIGTERM)
    with pytest.raises(subprocess.TimeoutExpired):
        follower.wait(timeout=DEFAULT_SHUTDOWN_SECONDS + 5)

    (tmp_path / "go").touch()
    assert follower.wait(timeout=DEFAULT_SHUTDOWN_SECONDS - 5) == 143
    assert len(list(tmp_path.glob("saved-*"))) == 2

    machines.cut(2)  # Kubernetes removes an evicted Pod's network.
    start(machines, 3, *line, cwd=str(tmp_path))
    messages = list(itertools.takewhile(lambda message: "(generation 2)" not in message, head.stdout))
    assert head.poll() is None, messages
    assert not any("no answer" in message for message in messages), "".join(messages)


def test_launchers_that_find_a_stopping_job_run_the_next_job(hosts, tmp_path):
    machines = hosts(2)
    line = ("cluster", "--nnodes=1:2", "--rdzv-endpoint=h1:29400", "--", "python", "-c", STOPS_SLOWLY, str(tmp_path))
    old_head = start(machines, 1, *line)
    eventually((tmp_path / "started").exists, "the program's start", 180)
    signal_launcher(machines, 1, signal.SIGTERM)
    eventually((tmp_path / "stopping").exists, "the program's stop")

    launchers = [start(machines, host, *line) for host in (1, 2)]
    for launcher in launchers:
        assert any("waiting for the job's head" in message for message in launcher.stdout)
    (tmp_path / "saved").touch()

    assert finish(old_head)[0] == 3
    codes, outputs = zip(*map(finish, launchers), strict=True)
    assert codes == (0, 0), outputs
