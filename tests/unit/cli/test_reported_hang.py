"""A reported hang shows in the status and in a metric."""

from __future__ import annotations

import pytest

from raylaunch._internal.cli.status import format_details
from raylaunch._internal.plugins.status.driver_metrics import _samples
from tests.helpers.specs import make_status


@pytest.mark.parametrize("hang", ["", "rank 1 in load (data.py:12)"])
def test_status_and_gauge_show_a_hang(hang):
    status = make_status("job", hang=hang)
    assert ("hang" in format_details(status, status.started + 1)) == bool(hang)
    assert [value for name, value, _ in _samples(status) if name == "raylaunch_hung"] == [bool(hang)]
