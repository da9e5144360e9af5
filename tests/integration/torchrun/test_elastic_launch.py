"""torch.distributed.launcher's API on a cluster: its calls, its results, its exceptions."""

from __future__ import annotations

import json
import logging
import os
import signal
import sys
import threading

import pytest

from raylaunch._internal.failures.errors import RunFailedError
from raylaunch.torchrun import ChildFailedError, LaunchConfig, SignalException, elastic_launch, launch_agent
from tests.helpers.harness import eventually, light_forks, nothing_is_left


@pytest.fixture
def config(one_node, tmp_path):
    """A LaunchConfig for the cluster; afterwards nothing of its runs may be left."""
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs

    def made(**changes) -> LaunchConfig:
        usual = {"min_nodes": 1, "max_nodes": 1, "nproc_per_node": 2, "max_restarts": 0, "spares": 0}
        logs = DefaultLogsSpecs(str(tmp_path / "runs"))
        return LaunchConfig(**{**usual, "logs_specs": logs, **changes})

    yield made
    nothing_is_left(tmp_path / "runs")


def all_reduced_after_a_restart(base: int) -> dict:
    import torch
    import torch.distributed as dist

    if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os._exit(3)
    dist.init_process_group("gloo")
    total = torch.tensor([base + dist.get_rank()])
    dist.all_reduce(total)
    dist.destroy_process_group()
    return {"total": int(total), "env": dict(os.environ), "cpus": os.sched_getaffinity(0), "argv": sys.argv}


def test_torchs_own_config_restarts_a_function_and_gives_its_values(one_node, tmp_path, monkeypatch):
    from torch.distributed.elastic import events
    from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs
    from torch.distributed.launcher.api import LaunchConfig as TorchsConfig
    from torch.numa.binding import AffinityMode, NumaOptions

    told = []
    monkeypatch.setattr(events, "record", lambda event, destination: told.append((event.name, destination)))
    monkeypatch.setenv("MY_FLAG", "on")  # torch's workers have the launcher's environment
    config = TorchsConfig(
        min_nodes=1,
        max_nodes=1,
        nproc_per_node=2,
        max_restarts=1,
        role="trainer",
        logs_specs=DefaultLogsSpecs(str(tmp_path / "runs")),
        numa_options=NumaOptions(affinity_mode=AffinityMode.NODE),
    )
    values = launch_agent(config, all_reduced_after_a_restart, [10])
    assert list(values) == [0, 1]
    for rank, seen in values.items():
        assert seen["total"] == 21
        assert (seen["argv"], seen["env"]["PWD"]) == (sys.argv, os.getcwd())
        assert (seen["env"]["MY_FLAG"], seen["env"]["ROLE_NAME"]) == ("on", "trainer")
        # With several NUMA nodes the ranks are bound. Otherwise a message gives the reason.
        stderr = tmp_path / "runs" / config.run_id / "latest" / "generation_2" / str(rank) / "stderr.log"
        assert len(seen["cpus"]) < (os.cpu_count() or 1) or "no NUMA binding (node)" in stderr.read_text()
    assert told == [("torchelastic.worker.status.SUCCEEDED", "null")]  # as torch: once, for all ranks
    nothing_is_left(tmp_path / "runs")


class Told(logging.Handler):
    """Collects the events that torch's event handler gets."""

    def __init__(self) -> None:
        super().__init__()
        self.events: list[dict] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.events.append(json.loads(record.getMessage()))


@pytest.mark.nightly
def test_a_failing_function_raises_torchs_error(config, monkeypatch):
    from torch.distributed.elastic.events import handlers

    def raises_on_rank_1():
        if os.environ["RANK"] == "1":
            raise ValueError("no such column")
        threading.Event().wait()

    told = Told()
    monkeypatch.setitem(handlers._log_handlers, "mine", told)
    with pytest.raises(ChildFailedError) as raised:
        elastic_launch(config(event_log_handler="mine", preload=light_forks()["preload"]), raises_on_rank_1)()
    rank, first = raised.value.get_first_failure()
    assert (rank, first.local_rank, first.exitcode) == (1, 1, 1)
    assert "no such column" in first.message["extraInfo"]["py_callstack"]
    assert raised.value.name.endswith("raises_on_rank_1")
    assert isinstance(raised.value.__cause__, RunFailedError)
    with open(first.error_file, encoding="utf-8") as file:
        assert json.load(file)["message"]["message"] == "ValueError: no such column"
    states = [(event["source"], event["metadata"]["state"], event["metadata"]["global_rank"]) for event in told.events]
    assert states == [("WORKER", "FAILED", 1), ("AGENT", "SUCCEEDED", None)]  # torch's agent has done its work


REMOVES_ITS_DIRECTORY = """
import json, os, pathlib, sys
generation = os.environ["RAYLAUNCH_GENERATION"]
pathlib.Path(sys.argv[1], f"seen-{generation}").write_text(json.dumps([os.getcwd(), os.environ["PWD"]]))
if generation == "1":
    os.rmdir(os.getcwd())
    sys.exit(1)
sys.exit(7)
"""


@pytest.mark.nightly
def test_a_script_restarts_without_its_directory_and_has_its_own_exit_code(config, tmp_path, monkeypatch, caplog):
    """While the directory exists, PWD keeps the shell's path through a symbolic link, as under torchrun."""
    script = tmp_path / "train.py"
    script.write_text(REMOVES_ITS_DIRECTORY)
    project = tmp_path / "project"
    project.mkdir()
    link = tmp_path / "link"
    link.symlink_to(project)
    monkeypatch.chdir(link)
    monkeypatch.setenv("PWD", str(link))
    metrics = {}
    monkeypatch.setattr("torch.distributed.elastic.metrics.put_metric", metrics.__setitem__)

    with pytest.raises(ChildFailedError) as raised:
        elastic_launch(config(nproc_per_node=1, max_restarts=1), sys.executable)(str(script), str(tmp_path))

    rank, first = raised.value.get_first_failure()
    assert (rank, first.exitcode) == (0, 7)
    assert metrics["workers.default_role.run_failed_with_retries"] == 1
    assert json.loads((tmp_path / "seen-1").read_text()) == [str(project), str(link)]
    directory, pwd = json.loads((tmp_path / "seen-2").read_text())
    assert pwd == directory
    (warning,) = [message for message in caplog.messages if str(project) in message]
    assert directory in warning


@pytest.mark.nightly
def test_no_room_is_torchs_timeout(config):
    from torch.distributed.elastic.rendezvous.api import RendezvousTimeoutError

    with pytest.raises(RendezvousTimeoutError, match="CPU"):
        elastic_launch(config(nproc_per_node=99, rdzv_configs={"timeout": 1}), int)()


@pytest.mark.nightly
def test_a_signal_becomes_torchs_exception(config, tmp_path):
    marker = tmp_path / "up"

    def wait():
        marker.touch()
        threading.Event().wait()

    def interrupt() -> None:
        eventually(marker.exists, "the rank is up")
        os.kill(os.getpid(), signal.SIGTERM)

    sender = threading.Thread(target=interrupt)
    before = signal.getsignal(signal.SIGTERM)
    sender.start()
    with pytest.raises(SignalException) as raised:
        elastic_launch(config(nproc_per_node=1, shutdown_timeout=5), wait)()
    sender.join()
    assert raised.value.sigval == signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) == before


@pytest.mark.nightly
def test_an_unknown_handler_is_refused_at_once(config):
    with pytest.raises(ValueError, match="event_log_handler="):
        elastic_launch(config(event_log_handler="unknown"), int)()
