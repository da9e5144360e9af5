"""The dashboard for Grafana and the alert rules for Prometheus, which the documentation offers for download."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from raylaunch._internal.plugins.status.driver_metrics import GAUGES

DOCS = Path(__file__).parents[4] / "docs" / "how-to"
DASHBOARD = DOCS / "grafana-dashboard.json"
ALERT_RULES = DOCS / "prometheus-alerts.yml"

STEP, RECOVERIES = "last_step_timestamp_seconds", "recoveries"
TRAINING, WAITING = 'phase{phase="training"}', 'phase{phase="waiting"}'
#: The gauges of some runs, with a value for each minute: `5x3` is 5 and three more of it, `0+60x100` grows by 60.
RUNS = {
    "hangs": {STEP: "0+60x100 6000x20", TRAINING: "1x120"},
    "waits": {WAITING: "0x80 1x40"},
    "sets-up": {'phase{phase="setting-up"}': "0x80 1x40"},
    "keeps-failing": {RECOVERIES: "0x100 1 2 3x20"},
    "failed": {TRAINING: "1x100 0 stale", 'phase{phase="failed"}': "0x100 1 stale"},
    "driver-died": {STEP: "0x99 stale", TRAINING: "1x99 stale", WAITING: "1x99 stale", RECOVERIES: "0x90 3x9 stale"},
    # These need no alert.
    "finished-and-exited": {TRAINING: "1x100 0 stale", 'phase{phase="finished"}': "0x100 1 stale"},
    "stopped-and-exited": {TRAINING: "1x100 0 stale", 'phase{phase="stopped"}': "0x100 1 stale"},
    "killed-by-ray-job-stop": {TRAINING: "1x100 0 stale", 'phase{phase="stopping"}': "0x100 1 stale"},
    "missed-two-scrapes": {TRAINING: "1x118 stale"},
    "failed-long-ago": {TRAINING: "1x10 0 stale", 'phase{phase="failed"}': "0x10 1 stale"},
    "trains-again-after-a-wait": {STEP: "0+60x90 5400x30", TRAINING: "1x90 0x23 1x10", WAITING: "0x90 1x23 0x10"},
    "has-finished": {STEP: "0+60x100 6000x20", TRAINING: "1x100 0x20"},
    "young-with-two-failures": {RECOVERIES: "_x119 0 2"},
    "fails-rarely": {RECOVERIES: "0x10 1x50 2x30 3x40"},
}
FIRING = {
    "RaylaunchFailed": "failed",
    "RaylaunchVanished": "driver-died",
    "RaylaunchNoSteps": "hangs",
    "RaylaunchWaits": "waits",
    "RaylaunchSetsUp": "sets-up",
    "RaylaunchKeepsFailing": "keeps-failing",
}


@pytest.mark.parametrize(("path", "parse"), [(DASHBOARD, json.loads), (ALERT_RULES, yaml.safe_load)])
def test_the_file_uses_only_exported_gauges(path, parse):
    content = parse(path.read_text())
    used = set(re.findall(r"\bray_(\w+)", json.dumps(content)))
    assert used
    assert used <= GAUGES.keys()


@pytest.mark.skipif(shutil.which("promtool") is None, reason="needs Prometheus")
def test_each_alert_fires_only_when_it_should(tmp_path):
    gauges = [(run, *gauge.partition("{"), values) for run, some in RUNS.items() for gauge, values in some.items()]
    series = [
        {"series": f'ray_raylaunch_{name}{{run_id="{run}",{labels or "}"}', "values": values}
        for run, name, _, labels, values in gauges
    ]
    firing = [{"labels": f'{{alertname="{alert}",run_id="{run}"}}', "value": 1} for alert, run in FIRING.items()]
    query = 'count by (alertname, run_id) (ALERTS{alertstate="firing"})'
    after_two_hours = {"expr": query, "eval_time": "2h", "exp_samples": firing}
    test = {"interval": "1m", "input_series": series, "promql_expr_test": [after_two_hours]}
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(ALERT_RULES)], "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
