"""`raylaunch grafana`: a dashboard for Grafana, and alert rules for Prometheus.

The gauges are in `driver/metrics.py`.
"""

from __future__ import annotations

from typing import Any

_SOURCE = {"type": "prometheus", "uid": "${datasource}"}
#: The panels: title, unit, how lines are stacked, and for each line its expression and its name.
_PANELS: tuple[tuple[str, str, str, dict[str, str]], ...] = (
    (
        "Ranks",
        "short",
        "none",
        {
            "ray_raylaunch_world_size{RUN}": "{{run_id}}",
            "ray_raylaunch_idle_ranks{RUN} > 0": "{{run_id}}: idle",
        },
    ),
    ("Step", "short", "none", {"ray_raylaunch_step{RUN}": "{{run_id}}"}),
    ("Steps per second", "short", "none", {"ray_raylaunch_steps_per_second{RUN}": "{{run_id}}"}),
    (
        "Time spent on",
        "s",
        "percent",
        {"sum by (on) (ray_raylaunch_spent_seconds{RUN})": "{{on}}"},
    ),
    (
        "Recoveries, and restarts that are left",
        "short",
        "none",
        {
            "ray_raylaunch_recoveries{RUN}": "{{run_id}}: recoveries",
            "ray_raylaunch_restarts_left{RUN}": "{{run_id}}: restarts left",
        },
    ),
)
#: Not right after a pause, in which a run makes no steps either.
_HAS_TRAINED = 'min_over_time(ray_raylaunch_phase{phase="training"}[15m]) == 1'
#: The alerts: expression, how long it must be true, and a summary.
_ALERTS = {
    "RaylaunchNoSteps": (
        f"time() - ray_raylaunch_last_step_timestamp_seconds > 900 and on (run_id) {_HAS_TRAINED}",
        "0m",
        "Run {{ $labels.run_id }} has made no step for 15 minutes: see `raylaunch stacks {{ $labels.run_id }}`",
    ),
    "RaylaunchWaits": (
        'ray_raylaunch_phase{phase="waiting"} == 1',
        "30m",
        "Run {{ $labels.run_id }} has waited for room in the cluster for 30 minutes",
    ),
    "RaylaunchSetsUp": (
        'ray_raylaunch_phase{phase="setting-up"} == 1',
        "30m",
        "Run {{ $labels.run_id }} has made no step in the 30 minutes since its restart",
    ),
    "RaylaunchKeepsFailing": (
        # delta() would extrapolate a young run's two failures to more than three.
        "ray_raylaunch_recoveries - min_over_time(ray_raylaunch_recoveries[1h]) >= 3",
        "0m",
        "Run {{ $labels.run_id }} has failed three times within an hour: see `raylaunch status {{ $labels.run_id }}`",
    ),
}


def alert_rules() -> dict[str, Any]:
    """Return a file of rules for Prometheus."""
    rules = [
        {"alert": name, "expr": expression, "for": lasting, "annotations": {"summary": summary}}
        for name, (expression, lasting, summary) in _ALERTS.items()
    ]
    return {"groups": [{"name": "raylaunch", "rules": rules}]}


def dashboard() -> dict[str, Any]:
    """Return the dashboard, as Grafana imports it."""
    panels = [_phases(), *[_lines(number, *panel) for number, panel in enumerate(_PANELS, 1)]]
    run = {
        "name": "run",
        "type": "query",
        "datasource": _SOURCE,
        "query": "label_values(ray_raylaunch_phase, run_id)",
        "refresh": 2,  # when the time range changes
        "multi": True,
        "includeAll": True,
        "current": {"text": "All", "value": "$__all"},
    }
    source = {"name": "datasource", "type": "datasource", "query": "prometheus"}
    return {
        "title": "raylaunch",
        "uid": "raylaunch",
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-6h", "to": "now"},
        "templating": {"list": [source, run]},
        "panels": panels,
    }


def _phases() -> dict[str, Any]:
    return {
        **_panel(0, "Phase", "state-timeline", {"ray_raylaunch_phase{RUN} == 1": "{{run_id}}: {{phase}}"}),
        "gridPos": {"x": 0, "y": 0, "w": 24, "h": 6},
        "options": {"showValue": "never", "legend": {"showLegend": False}},
    }


def _lines(number: int, title: str, unit: str, stacking: str, queries: dict[str, str]) -> dict[str, Any]:
    custom = {"stacking": {"mode": stacking}, "fillOpacity": 0 if stacking == "none" else 60}
    return {
        **_panel(number, title, "timeseries", queries),
        "gridPos": {"x": 12 * ((number - 1) % 2), "y": 6 + 8 * ((number - 1) // 2), "w": 12, "h": 8},
        "fieldConfig": {"defaults": {"unit": unit, "custom": custom}, "overrides": []},
    }


def _panel(number: int, title: str, kind: str, queries: dict[str, str]) -> dict[str, Any]:
    targets = [
        {
            "refId": chr(ord("A") + place),
            "datasource": _SOURCE,
            "expr": expression.replace("{RUN}", '{run_id=~"$run"}'),
            "legendFormat": name,
        }
        for place, (expression, name) in enumerate(queries.items())
    ]
    return {"id": number + 1, "title": title, "type": kind, "datasource": _SOURCE, "targets": targets}
