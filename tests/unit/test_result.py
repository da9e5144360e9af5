"""How a terminal and a notebook display a `RunResult`."""

from __future__ import annotations

import shlex
from xml.etree import ElementTree as ET

from raylaunch import Costs, Recovery, RunResult


def notebook_table(result: RunResult) -> dict[str, str]:
    """Return the text in each row of the table, by the row's heading."""
    return {heading.text: cell.text for heading, cell in ET.fromstring(result._repr_html_())}


def test_a_notebook_shows_a_summary_without_reading_the_journal():
    journal = "/no such folder/journal.jsonl"
    result = RunResult(
        values=(),
        run_id="bert",
        world_size=4,
        generation=1,
        restart_count=0,
        journal=journal,
        costs=Costs(elapsed_seconds=42),
    )
    table = notebook_table(result)
    assert (table["Run"], table["World size"], table["Restarts"]) == ("bert", "4", "0")
    assert "42" in table["Time"]
    assert shlex.split(table["Full report"]) == ["raylaunch", "report", journal]


def test_a_notebook_shows_markup_in_a_failure_as_text():
    cause = "rank 1 raised ValueError: <script>alert(1)</script> & more"
    recovery = Recovery(generation=2, cause=cause, total_seconds=1.0, world_size=4)
    result = RunResult(
        values=(), run_id="bert", world_size=4, generation=2, restart_count=1, journal="", recoveries=(recovery,)
    )
    assert notebook_table(result)["Last failure"] == cause


def test_a_result_with_large_values_is_short():
    values = ("x" * 10_000,) * 512
    result = RunResult(values=values, run_id="bert", world_size=512, generation=2, restart_count=1, journal="")
    assert len(repr(result)) < 100
    assert len(result._repr_html_()) < 1000
