"""ElasticLauncher on a real cluster: the launcher in a rank, its output, and how to debug, save and stop a launch."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import raylaunch
from raylaunch.elastic import ElasticLauncher
from tests.helpers.harness import LONGEST, cli, eventually, nothing_is_left


def what_a_rank_sees(launcher, first, *, second="default"):
    import torch.distributed as dist

    destroy = dist.destroy_process_group

    def destroy_and_record(*args):
        destroy(*args)
        Path(launcher.log_dir, f"destroyed-{launcher.rank}").touch()

    dist.destroy_process_group = destroy_and_record
    print(f"out of {launcher.rank}")
    os.write(2, f"err of {launcher.rank}\n".encode())  # as a library does
    if launcher.rank == 0:  # an eager launch in a rank must not wait for the rank's peers
        eager = ElasticLauncher("cpu", eager_mode=True)
        assert eager(lambda: [eager.between_steps(step) for step in range(3)]) == [[True] * 3]
    assert raylaunch.elastic.get_current_launcher() is launcher
    environ = {name: os.environ[name] for name in ("RANK", "LOCAL_RANK", "GROUP_RANK", "ROLE_NAME", "MASTER_ADDR")}
    return {
        "rank": launcher.rank,
        "local_rank": launcher.local_rank,
        "world_size": launcher.world_size,
        "local_world_size": launcher.local_world_size,
        "group_rank": launcher.group_rank,
        "group_world_size": launcher.group_world_size,
        "role": (launcher.role_name, launcher.role_rank, launcher.role_world_size),
        "restarts": (launcher.restart_count, launcher.max_restarts),
        "rdzv_id": launcher.rdzv_id,
        "assigned_device": str(launcher.assigned_device),
        "devices": [str(device) for device in launcher.devices],
        "backend": (launcher.dist_backend, dist.get_backend()),
        "eager_mode": launcher.eager_mode,
        "endpoint": (
            launcher.master_addr == environ["MASTER_ADDR"],
            launcher.master_port == int(os.environ["MASTER_PORT"]),
        ),
        "environ": environ,
        "arguments": (first, second),
        "threads": os.environ["OMP_NUM_THREADS"],
    }


def test_every_rank_knows_its_place(one_node, tmp_path, capfd, caplog):
    """For ranks on two nodes, see test_elastic_devices.py."""
    launcher = ElasticLauncher(
        "cpu:0-1",
        role="trainer",
        rdzv_id="where",
        max_restarts=2,
        omp_num_threads=1,
        log_dir=str(tmp_path),
        redirects="2",
        tee="0:1",
        master_port=1,
        run_options={"spares": 0},
    )
    values = launcher(what_a_rank_sees, launcher, 1, second="two")
    assert [value["rank"] for value in values] == [0, 1]
    assert [value["local_rank"] for value in values] == [0, 1]
    assert [value["group_rank"] for value in values] == [0, 0]
    last = values[1]
    assert last["environ"] == {
        **last["environ"],
        "RANK": "1",
        "LOCAL_RANK": "1",
        "GROUP_RANK": "0",
        "ROLE_NAME": "trainer",
    }
    same = {
        "world_size": 2,
        "local_world_size": 2,
        "group_world_size": 1,
        "restarts": (0, 2),
        "rdzv_id": "where",
        "assigned_device": "cpu",
        "devices": ["cpu", "cpu"],
        "backend": ("gloo", "gloo"),
        "eager_mode": False,
        "endpoint": (True, True),
        "arguments": (1, "two"),
        "threads": "1",
    }
    for rank, value in enumerate(values):
        assert {name: value[name] for name in same} == same
        assert value["role"] == ("trainer", rank, 2)
    # On the driver it is outside again.
    assert raylaunch.elastic.get_current_launcher().eager_mode
    assert (launcher.rank, launcher.world_size, launcher.rdzv_id) == (0, 1, "where")

    (warning,) = [message for message in caplog.messages if "without effect" in message]
    assert "master_port=1" in warning

    for rank in range(2):
        assert (tmp_path / f"destroyed-{rank}").exists()
        folder = tmp_path / "where" / "latest" / "generation_1" / str(rank)
        assert (folder / "stdout.log").read_text() == f"out of {rank}\n"
        stderr_lines = (folder / "stderr.log").read_text().splitlines()  # torch may warn while the rank joins.
        assert [line for line in stderr_lines if "err of" in line] == [f"err of {rank}"]
    shown = capfd.readouterr()
    assert "[default0]:out of 0\n" in shown.out
    assert "out of 1" in shown.out.splitlines()
    assert "err of" not in shown.err


DRIVER = """
import sys, time
from pathlib import Path
import raylaunch

def train(launcher, folder):
    step = 0
    breakpoint()

    def save():
        with (folder / "saved").open("a") as file:
            print(step, file=file)

    while launcher.between_steps(step, save=save):
        step += 1
        (folder / "trains").touch()
        time.sleep(0.01)
    (folder / "last").write_text(str(step))

folder = Path(sys.argv[1])
launcher = raylaunch.elastic.ElasticLauncher(
    "cpu", rdzv_id="debugged", on_interrupt="save_then_stop", log_dir=folder / "runs"
)
launcher.run_options = {"spares": 0, "env": {"RAY_DEBUG": "legacy"}}
try:
    launcher(train, launcher, folder)
except raylaunch.RunStoppedError:
    print("stopped")
"""


@pytest.mark.nightly
def test_a_launch_is_debugged_saved_and_stopped_as_documented(one_node, python, tmp_path):
    def saved_steps() -> list[int]:
        path = tmp_path / "saved"
        return [int(line) for line in path.read_text().splitlines()] if path.exists() else []

    def is_at_breakpoint() -> bool:
        assert driver.poll() is None, driver.communicate()
        return any("ray debug" in log.read_text() for log in tmp_path.glob("runs/*/latest/generation_1/0/*.log"))

    driver = python(DRIVER, str(tmp_path), RAY_ADDRESS=one_node.address)
    eventually(is_at_breakpoint, "the rank waits for a debugger")
    ray_debug = [sys.executable, "-m", "ray.scripts.scripts", "debug", f"--address={one_node.address}"]
    with subprocess.Popen(ray_debug, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as debugger:
        try:
            type_at_prompt(debugger, "Enter breakpoint index", "0")
            type_at_prompt(debugger, "(Pdb)", "!step = 500")
            type_at_prompt(debugger, "(Pdb)", "continue")
            eventually((tmp_path / "trains").exists, "the rank trains")
        finally:
            debugger.kill()

    driver.send_signal(signal.SIGUSR1)
    eventually(saved_steps, "a checkpoint")
    cli(one_node, "stop", "debugged").communicate(timeout=LONGEST)
    output, errors = driver.communicate(timeout=LONGEST)
    assert output.splitlines()[-1] == "stopped", errors
    on_signal, on_stop = saved_steps()
    assert 500 < on_signal <= on_stop == int((tmp_path / "last").read_text())
    nothing_is_left(tmp_path / "runs")


def type_at_prompt(process, prompt: str, line: str) -> None:
    """Wait until the process shows the prompt, and then send it a line."""
    shown = ""
    while not shown.endswith(prompt):
        character = process.stdout.read(1)
        assert character, f"the process has ended before the prompt {prompt!r}: {shown}"
        shown += character
    print(line, file=process.stdin, flush=True)
