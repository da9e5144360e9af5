"""Redraws the diagram of phases in docs/explanation/state-machine.md: `python docs/make_state_diagram.py`.

tests/unit/test_docs.py checks that the page is up to date.
"""
# ruff: noqa: INP001 - a script

from __future__ import annotations

from pathlib import Path

from raylaunch._internal.core.coordinator.machine import TABLE
from raylaunch._internal.core.coordinator.state import LIVE_PHASES, Phase

PAGE = Path(__file__).parent / "explanation" / "state-machine.md"
BEGIN, END = "<!-- begin: drawn by make_state_diagram.py -->\n", "<!-- end -->\n"


def diagram() -> str:
    """Return a mermaid block with the phases that each phase may lead to."""
    lines = ["```mermaid", "stateDiagram-v2"]
    lines += [f'    state "{phase.value}" as {_name(phase)}' for phase in Phase if _name(phase) != phase.value]
    lines += [f"    [*] --> {_name(Phase.NEW)}"]
    for phase in Phase:
        following = sorted(TABLE[phase].leads_to, key=list(Phase).index)
        lines += [f"    {_name(phase)} --> {_name(after)}" for after in following or []]
        if not following:
            lines += [f"    {_name(phase)} --> [*]"]
    lines += ["    classDef live stroke-width:3px"]
    lines += [f"    class {','.join(_name(phase) for phase in Phase if phase in LIVE_PHASES)} live", "```"]
    return "\n".join(lines) + "\n"


def page_with(drawn: str, text: str) -> str:
    """Return the page's text with the drawn part replaced."""
    before, _, rest = text.partition(BEGIN)
    _, _, after = rest.partition(END)
    return f"{before}{BEGIN}\n{drawn}\n{END}{after}"


def _name(phase: Phase) -> str:
    return phase.value.replace(" ", "_")


if __name__ == "__main__":
    PAGE.write_text(page_with(diagram(), PAGE.read_text(encoding="utf-8")), encoding="utf-8")
