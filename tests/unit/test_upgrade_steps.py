"""Whatever leaves the public API has a step in the changelog."""

from __future__ import annotations

import pytest

from tests import public_api, upgrade_steps

LISTING = """
[raylaunch]
class State(Base)
    LIMIT = 3
    def __init__(self, entries, path=None) -> None
    self.name
    @property
    def step(self) -> int
    def loader(
        self,
        *,
        seed: int=0,
    ) -> Loader
def run(train_fn, *, seed: int=0)

[raylaunch.torchrun]
from torch import record

[raylaunch.launch]
"""


def test_each_lost_promise_has_a_step() -> None:
    listing = public_api.LISTING.read_text(encoding="utf-8")
    promised = upgrade_steps.read_promises()
    unrecorded = upgrade_steps.list_promises(listing) - promised
    assert not unrecorded, "Run `python -m tests.public_api`, and commit tests/promised_api.txt."

    changelog = (public_api.ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    missing = upgrade_steps.find_missing_steps(promised=promised, listing=listing, changelog=changelog)
    if missing:
        advice = (
            'Add a step to the first subsection of "Upgrading" in CHANGELOG.md. One line must have all parts of the'
            " name in backticks, as in: The argument `seed` of `State.loader` is gone."
        )
        pytest.fail("\n".join(["These parts of the public API have gone or changed:", *missing, advice]), pytrace=False)


def missing_steps(listing: str, *, newest: str = "", earlier: str = "") -> list[str]:
    changelog = f"# Changelog\n\n## Upgrading\n\n### From 2\n\n{newest}\n\n### From 1\n\n{earlier}\n"
    promised = upgrade_steps.list_promises(LISTING)
    return upgrade_steps.find_missing_steps(promised=promised, listing=listing, changelog=changelog)


@pytest.mark.parametrize(
    ("old", "new", "step"),
    [
        ("def run(train_fn, *, seed: int=0)\n", "", "`run` is gone."),
        ("train_fn, *, seed: int=0", "train_fn", "`run(seed=1)`"),
        ("        seed: int=0,", "        seed: int=1,", "The `seed` of `State.loader`"),
        ("entries, path=None", "entries, *, path=None", "`State(entries, path)`"),
        ("entries, path=None", "entries, keep=3, path=None", "`State(entries, path)`"),
        ("    @property\n", "", "`State.step`"),
        ("    self.name\n", "", "`State.name`"),
        ("LIMIT = 3", "LIMIT = 4", "`State.LIMIT`"),
        ("State(Base)", "State", "`State`"),
        (") -> Loader", ") -> None", "`State.loader`"),
        ("from torch import record\n", "", "`record`"),
        ("[raylaunch.launch]\n", "", "`raylaunch.launch`"),
    ],
)
def test_a_change_needs_a_new_step_with_its_name(old: str, new: str, step: str) -> None:
    listing = LISTING.replace(old, new)
    assert missing_steps(listing)
    assert missing_steps(listing, earlier=step)
    assert missing_steps(listing, newest=step.replace("`", ""))
    assert missing_steps(listing, newest=step) == []


def test_a_step_for_another_function_does_not_count() -> None:
    listing = LISTING.replace("train_fn, *, seed: int=0", "train_fn")
    steps = "- The `seed` of `State.loader` is gone.\n- `run` is faster."
    assert missing_steps(listing, newest=steps) == ["raylaunch run.seed: keyword int = 0"]


def test_an_addition_needs_no_step() -> None:
    listing = LISTING.replace(
        "def run(train_fn, *, seed: int=0)", "def run(\n    train_fn,\n    *,\n    new=1,\n    seed: int=0,\n)"
    )
    assert listing != LISTING
    assert missing_steps(listing) == []
