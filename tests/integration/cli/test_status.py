"""Looking after runs from another process: while they train, after their end, and after the death of a driver."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.util.placement_group import placement_group, remove_placement_group

import raylaunch
from raylaunch import ConfigError, RunStoppedError, Timeouts
from raylaunch._internal.core.coordinator.actor import coordinated_runs, start_coordinator
from raylaunch._internal.plugins.status.coordinator import ENDED, Activity
from raylaunch._internal.plugins.status.driver import KEPT_RUNS, _put, forget, published_statuses
from tests.helpers.drivers import Driver
from tests.helpers.harness import LONGEST, cli, eventually, light_forks, run_folders
from tests.helpers.specs import make_status


def train(folder: str) -> None:
    """Train until a file exists."""
    context = raylaunch.get_context()
    context.progress(10 * context.generation)
    print(f"rank {context.rank} begins generation {context.generation}")
    while not Path(folder, "enough").exists():
        time.sleep(0.05)
    print(f"rank {context.rank} ends")


def command(cluster: Any, *arguments: str) -> str:
    process = cli(cluster, *arguments)
    output, errors = process.communicate()
    assert process.returncode == 0, errors
    return output


def status(cluster: Any, run: str) -> dict[str, Any]:
    known = {one["run"]: one for one in json.loads(command(cluster, "status", "--json"))}
    return known.get(run, {"state": "unknown"})


def states() -> dict[str, Activity]:
    """Return the states that `raylaunch status` would show, without the cost of a process."""
    return {known.run: known.state for known in published_statuses()}


def test_a_run_is_watched_through_a_failure(two_nodes, start, tmp_path):
    """`raylaunch stacks`, `logs` and `status`, and the gauges for Prometheus."""
    run = start(train, num_workers=2, args=(str(tmp_path),), **light_forks(__name__))
    run.running()

    def groups() -> list[dict[str, Any]] | None:
        found = json.loads(command(two_nodes, "stacks", run.id, "--json"))["groups"]
        return found if all(group["place"].startswith("train ") for group in found) else None

    found = run.wait_until(groups, "the stacks of both ranks")
    assert sorted(rank for group in found for rank in group["ranks"]) == [0, 1]
    follower = cli(two_nodes, "logs", run.id, "--rank", "0-1", "-f")
    for line in follower.stdout:
        if "rank 1 begins generation 1" in line:
            assert line.startswith("[rank1]: ")
            break
    two_nodes.kill_worker(run, 1)
    run.running(generation=2)

    def gauges_of_new_group() -> dict[str, float] | None:
        now = gauges(run.id)
        is_current = now.get("ray_raylaunch_step") == 20 and now.get("ray_raylaunch_phase training") == 1
        time.sleep(0 if is_current else 0.5)  # Ray reports gauges only every 10 s.
        return now if is_current else None

    scraped = run.wait_until(gauges_of_new_group, "the gauges of the new group")
    assert scraped["ray_raylaunch_phase waiting"] == 0
    assert scraped["ray_raylaunch_world_size"] == 2
    assert abs(scraped["ray_raylaunch_last_step_timestamp_seconds"] - time.time()) < 600
    now = status(two_nodes, run.id)
    assert (now["state"], now["generation"], now["ranks"], now["restart_count"]) == ("training", 2, 2, 1)
    assert "rank 1" in now["cause"]
    assert "SIGKILL" in command(two_nodes, "status", run.id)
    assert sum(node["count"] for node in now["nodes"]) == 2

    (tmp_path / "enough").touch()
    assert run.result().restart_count == 1
    rest, _ = follower.communicate()
    assert follower.returncode == 0
    own = [line for line in rest.splitlines() if line.startswith("[rank1]")]
    assert own == ["[rank1]: rank 1 begins generation 2", "[rank1]: rank 1 ends"]
    (ended,) = [known for known in published_statuses() if known.run == run.id]
    assert (ended.state, ended.step) == (Activity.FINISHED, 20)


def gauges(run_id: str) -> dict[str, float]:
    """Return the gauges of a run that Prometheus would scrape, without Ray's labels."""
    found = {}
    for node in ray.nodes():
        url = f"http://{node['NodeManagerAddress']}:{node['MetricsExportPort']}/metrics"
        with urllib.request.urlopen(url, timeout=LONGEST) as answer:
            lines = answer.read().decode().splitlines()
        for line in lines:
            if f'run_id="{run_id}"' in line:
                label = re.search(r'[{,](?:on|phase)="([^"]+)"', line)
                found[line.partition("{")[0] + (f" {label[1]}" if label else "")] = float(line.rpartition(" ")[2])
    return found


def deaf(folder: str) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    Path(folder, "deaf").touch()
    time.sleep(1000)


@pytest.mark.nightly
def test_a_stop_at_once_waits_for_no_rank(two_nodes, start, tmp_path):
    """Until then, the run's id is refused for another run."""
    options = {"args": (str(tmp_path),), "isolation": "process", "backend": None, "preload": None}
    run = start(deaf, timeouts=Timeouts(shutdown=600), **options)
    run.wait_until((tmp_path / "deaf").exists, "a rank that ignores SIGTERM")
    assert isinstance(start(deaf, run_id=run.id, **options).error(), ConfigError)
    assert f"run {run.id}: stopped" in command(two_nodes, "stop", run.id, "--now")
    stopped = run.error()
    assert isinstance(stopped, RunStoppedError)
    assert "raylaunch stop" in str(stopped)


@pytest.mark.nightly
@pytest.mark.parametrize("arguments", [["stop"], ["stop", "starting-run"], ["status"]], ids=" ".join)
def test_a_run_that_has_no_status_yet_is_named(two_nodes, arguments):
    """A driver advises `raylaunch status` as soon as it has created the coordinator. The first status comes later."""
    coordinator = start_coordinator("starting-run", Timeouts(), owns_job=True, launch_identity=b"", variables={})
    try:
        _, errors = cli(two_nodes, *arguments).communicate()
    finally:
        ray.kill(coordinator)
    eventually(lambda: not coordinated_runs(), "the coordinator is gone")
    assert "run starting-run has no status yet" in errors


@pytest.mark.nightly
def test_a_long_run_is_not_forgotten_at_its_end(two_nodes):
    later = time.time() + 1000  # than the runs of other tests
    runs = [
        make_status(f"short-{number}", Activity.FINISHED, started=1.0, written=later) for number in range(KEPT_RUNS)
    ]
    runs.append(make_status("long", Activity.FAILED, written=later + 1))
    try:
        for one in runs:
            _put(one)
        kept = [one.run for one in published_statuses() if one.state in ENDED]
        assert "long" in kept
        assert len(kept) == KEPT_RUNS
    finally:
        for one in runs:
            forget(one.run)


@pytest.mark.nightly
def test_a_status_starts_no_cluster(two_nodes, empty_machine):
    """With RAY_ADDRESS=local, scripts start their own cluster. A command looks at the one that is there."""
    (empty_machine / "ray").mkdir()
    (empty_machine / "ray" / "ray_current_cluster").write_text(two_nodes.address)
    line = [sys.executable, "-m", "raylaunch", "status", "--json"]
    subprocess.run(line, env={**os.environ, "RAY_ADDRESS": "local"}, check=True, stdout=subprocess.PIPE)
    assert os.listdir(empty_machine / "ray") == ["ray_current_cluster"]


@pytest.mark.nightly
@pytest.mark.skipif(shutil.which("prometheus") is None, reason="needs Prometheus")
def test_every_panel_of_the_dashboard_has_data(two_nodes, start, tmp_path):
    targets = [f"{node['NodeManagerAddress']}:{node['MetricsExportPort']}" for node in ray.nodes()]
    scrape = {"job_name": "ray", "scrape_interval": "1s", "static_configs": [{"targets": targets}]}
    (tmp_path / "prometheus.yml").write_text(json.dumps({"scrape_configs": [scrape]}))
    options = [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"]
    line = ["prometheus", *options, "--web.listen-address=127.0.0.1:0"]
    run = start(train, num_workers=1, args=(str(tmp_path),), **light_forks(__name__))
    with subprocess.Popen(line, stderr=subprocess.PIPE, text=True) as prometheus:
        try:
            log = ""
            for said in prometheus.stderr:
                log += said
                if "ready to receive" in said:
                    break
            (address,) = re.findall(r'"Listening on".* address=(\S+)', log)

            def answers(panel: dict[str, Any]) -> bool:
                """Return whether a panel's queries find anything. A wrong one raises an error."""
                queries = [target["expr"].replace("$run", run.id) for target in panel["targets"]]
                urls = [f"http://{address}/api/v1/query?query={urllib.parse.quote(query)}" for query in queries]
                found = [json.load(urllib.request.urlopen(url, timeout=10))["data"]["result"] for url in urls]
                return any(found)

            dashboard = Path(__file__).parents[3] / "docs" / "how-to" / "grafana-dashboard.json"
            for panel in json.loads(dashboard.read_text())["panels"]:
                run.wait_until(lambda panel=panel: answers(panel), f"data for the panel {panel['title']}")
        finally:
            prometheus.terminate()
            (tmp_path / "enough").touch()
    run.result()


#: Runs a command as on a machine without the files of this folder.
ELSEWHERE = """
import sys
from raylaunch._internal import cli
from raylaunch._internal.core.system import shared_folders
folder = sys.argv[1]
opener = shared_folders.opener

def elsewhere(path, flags, **options):
    if str(path).startswith(folder):
        raise FileNotFoundError(path)
    return opener(path, flags, **options)

shared_folders.opener = elsewhere
sys.exit(cli.main(sys.argv[2:]))
"""


@pytest.mark.nightly
def test_a_dead_driver_is_seen(two_nodes, tmp_path, monkeypatch):
    script = """
def train():
    if raylaunch.get_context().generation == 1:
        print("the exit record", flush=True)
        raylaunch.get_context().report({"the perplexity": 7})
        os._exit(3)
    say("training")
    time.sleep(1000)
options = {"isolation": "process", "preload": ["torch.distributed"], "spares": 0}
raylaunch.run(train, log_dir=os.path.relpath(log_dir), run_id=run_id, **options)
"""
    driver = Driver(two_nodes, tmp_path, script)
    try:
        driver.wait_for("training")
        assert f"raylaunch status {driver.run_id}" in driver.said()
        eventually(lambda: list(driver.log_dir.glob("*/latest/journal.metrics.json")), "the file of the metrics")
    finally:
        driver.end()
    eventually(lambda: states().get(driver.run_id) is Activity.DIED, "the driver's death is seen")
    assert command(two_nodes, "logs", driver.run_id, "--generation", "1") == "the exit record\n"
    monkeypatch.setenv("RAY_ADDRESS", two_nodes.address)
    elsewhere = [sys.executable, "-c", ELSEWHERE, str(driver.log_dir)]
    page = tmp_path / "page.html"
    subprocess.run([*elsewhere, "report", driver.run_id, "-o", str(page)], check=True)
    assert "the exit record" in page.read_text()
    assert "the perplexity" in page.read_text()
    replayed = subprocess.run([*elsewhere, "replay", driver.run_id], check=True, stdout=subprocess.PIPE, text=True)
    assert "reproduced" in replayed.stdout


@pytest.mark.nightly
def test_the_doctor_needs_no_free_cpu_and_leaves_nothing_behind(two_nodes):
    everything = placement_group([{"CPU": 2}] * 2)
    try:
        ray.get(everything.ready())
        doctor = cli(two_nodes, "doctor", "--json")
        checks = [json.loads(line) for line in doctor.communicate()[0].splitlines()]
    finally:
        remove_placement_group(everything)
    assert {check["name"]: check["ok"] for check in checks if check["ok"] is not True} == {}
    trainings = [check for check in checks if check["name"].startswith("gloo")]
    assert [check["name"] for check in trainings] == ["gloo in actors", "gloo in forks"]
    assert all("2 ready spares" in check["found"] for check in trainings), trainings
    assert doctor.returncode == 0
    assert not [run for run in states() if "doctor" in run]
    assert not list(Path(two_nodes.log_dir).glob("raylaunch/doctor-*"))
    assert not list(Path(two_nodes.log_dir).parent.glob("raylaunch-status/doctor-*"))
    eventually(lambda: not run_folders("doctor"), "the folders of the test run are gone")
