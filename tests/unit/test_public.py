"""What users see: the exported names, the types, and the command."""

from __future__ import annotations

import difflib
import enum
import importlib
import inspect
import json
import os
import pickle
import re
import subprocess
import sys
import typing
from pathlib import Path

import cloudpickle
import pytest

import raylaunch
from raylaunch._internal import cli
from raylaunch._internal.core.coordinator import journal
from raylaunch._internal.core.coordinator.machine import Coordinator
from raylaunch._internal.core.protocol.events import BundlesPlaced, RunRequested, Tick
from raylaunch._internal.failures.causes import Cause
from tests import public_api
from tests.helpers.messages import message_pattern
from tests.helpers.specs import make_spec

PACKAGE = Path(raylaunch.__file__).parent
REFERENCE = Path(__file__).parents[2] / "docs" / "reference" / "api.rst"
#: The public modules that can be imported without a training framework.
IMPORTABLE = [f"raylaunch{suffix}" for suffix in ("", ".distutils", ".elastic", ".state", ".testing", ".torchrun")]


def test_the_public_signatures_are_unchanged() -> None:
    listed = public_api.LISTING.read_text(encoding="utf-8").splitlines()
    changes = list(difflib.unified_diff(listed, public_api.list_signatures().splitlines(), lineterm=""))
    if changes:
        advice = "If this change is intended, run `python -m tests.public_api`, and commit tests/public_api.txt."
        pytest.fail("\n".join(["The public API has changed.", *changes[2:], advice]), pytrace=False)


def test_each_name_has_one_public_module() -> None:
    names = [name for module in public_api.public_modules() for name in public_api.exported_names(module)]
    assert len(names) == len(set(names)) <= 70
    assert not hasattr(raylaunch, "ElasticLauncher")
    assert not hasattr(importlib.import_module("raylaunch.state"), "State")


@pytest.mark.parametrize("module", public_api.public_modules())
def test_each_public_name_is_in_the_reference(module: str) -> None:
    reference = REFERENCE.read_text(encoding="utf-8")
    assert f"``{module}``" in reference

    listed_names = set(re.findall(r"^\.\. (?:auto|py:)\w+:: (?:\w+\.)*(\w+)", reference, flags=re.MULTILINE))
    lists_all_members = f".. automodule:: {module}\n   :members:" in reference
    for name in set(public_api.exported_names(module)) - {"__version__"}:
        assert name in listed_names or (lists_all_members and not name.isupper()), name  # autodoc omits constants.
    defined_names = {public_api.defined_name(node) or "_" for node in public_api.statements(module)}
    assert {name for name in defined_names if not name.startswith("_")} == set()


@pytest.mark.parametrize("module", IMPORTABLE)
def test_an_exported_object_names_its_public_module(module: str) -> None:
    for name in public_api.exported_names(module):
        value = getattr(importlib.import_module(module), name)
        if not callable(value):
            continue
        origin, _ = public_api.find(module, name)
        assert value.__module__ == (origin if origin.startswith("torch.") else module)
        assert pickle.loads(pickle.dumps(value)) is value
        assert cloudpickle.loads(cloudpickle.dumps(value)) is value
        assert len(cloudpickle.dumps(value)) < 200, f"{name} is pickled by value"
        # Only type checkers import the type of one private field of these two classes.
        if inspect.isclass(value) and origin.startswith("raylaunch.") and name not in ("Context", "RunSummary"):
            typing.get_type_hints(value)


def received_types(value: object) -> set[str]:
    """Return the names in the annotations of a function's result, or of a class's public fields and methods."""
    if isinstance(value, property):
        value = value.fget
    if not inspect.isclass(value):
        return set(re.findall(r"\w+", str(getattr(value, "__annotations__", {}).get("return", ""))))
    names = set()
    for name, annotation in inspect.get_annotations(value).items():
        if not name.startswith("_"):
            names.update(re.findall(r"\w+", str(annotation)))
    for name, member in inspect.getmembers(value):
        if not name.startswith("_") and not inspect.isclass(member):
            names |= received_types(member)
    return names


def test_users_can_import_the_types_that_they_receive() -> None:
    exported = {}
    for module in map(importlib.import_module, IMPORTABLE):
        exported |= {name: getattr(module, name) for name in module.__all__}
    source = "".join(path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py"))
    own_classes = set(re.findall(r"^class (\w+)", source, flags=re.MULTILINE))
    for name, value in exported.items():
        assert (received_types(value) & own_classes) - set(exported) == set(), name


def test_the_cause_of_an_ending_reaches_the_journal_but_not_the_user() -> None:
    ending = raylaunch.Ending(raylaunch.EndKind.RAISED, _cause=Cause.LOST_PEER)
    public_names = {name for name in dir(ending) if not name.startswith("_")}
    assert public_names == {"kind", "exit_code", "signal", "error_type", "message", "traceback", "pid", "describe"}
    assert repr(ending) == repr(raylaunch.Ending(raylaunch.EndKind.RAISED))
    assert journal.decode(raylaunch.Ending, json.loads(journal.encode(ending))) == ending


def test_timeouts_take_only_keywords() -> None:
    with pytest.raises(TypeError):
        raylaunch.Timeouts(60)


def test_types_are_shipped() -> None:
    """Type checkers read a package's annotations only if it has this file."""
    assert (PACKAGE / "py.typed").exists()


def record(path: Path, *, spoilt: bool = False) -> None:
    """Write a short journal, as the driver loop does."""
    coordinator, book = Coordinator(), journal.Journal(str(path.parent), "r1")
    events = [
        RunRequested(at=10.0, spec=make_spec(num_workers=2, run_id="r1")),
        BundlesPlaced(at=11.5, group=1, nodes=("aaaaaaaabbbb", "aaaaaaaabbbb")),
        Tick(at=20.0),
    ]
    for seq, event in enumerate(events, 1):
        book.record(seq, [event])
        book.record(seq, [coordinator.handle(event)])
    book.close()
    assert book.path == str(path)
    if spoilt:
        lines = path.read_text(encoding="utf-8").splitlines()
        decision = json.loads(lines[4])  # the header, an event, its decision, the next event
        assert decision["commands"]
        decision["commands"] = []
        lines[4] = json.dumps(decision)
        path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def test_replay_prints_the_events(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "journal.jsonl"
    record(path)
    assert cli.main(["replay", str(path)]) == 0
    title, first, second, *_, last = capsys.readouterr().out.splitlines()
    assert title.startswith("r1: ")
    number, began, name = first.split()[:3]
    assert (number, name) == ("1", "RunRequested")
    assert "new -> rendezvous" in first
    assert "a run of 2 workers was requested" in first
    number, at, *what = second.split()[:5]
    assert (number, what) == ("2", ["BundlesPlaced", "group=1", "rendezvous"])
    assert (float(at[6:]) - float(began[6:])) % 60 == pytest.approx(1.5, abs=0.01)  # HH:MM:SS.mmm
    assert re.fullmatch("3 events.*reproduced", last)


def test_replay_finds_another_decision(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path = tmp_path / "journal.jsonl"
    record(path, spoilt=True)
    assert cli.main(["replay", str(path)]) == 1
    out = capsys.readouterr().out
    assert out.splitlines()[2].endswith("differs)")
    assert re.search(message_pattern("1 differ ... events 2\n"), out)


def test_replay_of_a_run_whose_driver_was_killed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The last line is cut short, and the last event has no decision."""
    path = tmp_path / "journal.jsonl"
    record(path)
    path.write_bytes(path.read_bytes()[:-20])
    assert cli.main(["replay", str(path)]) == 0
    assert re.search("3 events.*reproduced.*1 without", capsys.readouterr().out)


@pytest.mark.parametrize("content", [None, "", "no journal\n", '{"seq": 1, "event": "NoSuchEvent"}\n', "{}\n", "[]\n"])
def test_replay_refuses_what_is_no_journal(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], content: str | None
) -> None:
    path = tmp_path / "journal.jsonl"
    if content is not None:
        path.write_text(content, encoding="utf-8")
    assert cli.main(["replay", str(path)]) == 2
    out, err = capsys.readouterr()
    assert not out
    assert err.startswith("raylaunch replay: ")
    assert str(path) in err


def command(*arguments: str, **options: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(  # type: ignore[call-overload,no-any-return]
        arguments, capture_output=True, text=True, check=False, cwd=os.sep, **options
    )


@pytest.mark.slow
def test_the_command_and_the_module_are_the_same() -> None:
    """The installed script, and `python -m raylaunch`."""
    installed = command(str(Path(sys.executable).with_name("raylaunch")), "--version")
    module = command(sys.executable, "-m", "raylaunch", "--version")
    assert installed.stdout == module.stdout == f"raylaunch {raylaunch.__version__}\n"
    assert command(sys.executable, "-m", "raylaunch").returncode == 2


def test_replay_into_a_pipe_that_is_closed(tmp_path: Path) -> None:
    """`raylaunch replay JOURNAL | head -1` ends without a traceback."""
    path = tmp_path / "journal.jsonl"
    record(path)
    with subprocess.Popen(
        [sys.executable, "-m", "raylaunch", "replay", str(path)], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait() == 1


def test_the_spec_is_plain_data_without_secrets() -> None:
    """Coordinator, journal and nodes can't import the user's classes, and must not learn the user's variables."""
    word = enum.Enum("Word", {"PACK": "PACK", "ZONE": "zone"}, type=str)
    two = enum.IntEnum("Number", {"TWO": 2}).TWO
    spec = make_spec(
        num_workers=two,
        placement_strategy=word.PACK,
        label_selector={word.ZONE: word.PACK},
        preload=[word.ZONE],
        env={"TOKEN": "secret"},
        runtime_env={"env_vars": {"TOKEN": "secret"}},
        health_check=["check", "secret"],
    )
    assert b"secret" not in pickle.dumps(spec)  # the enums, which have no importable name, would fail here
    assert journal.decode(type(spec), json.loads(journal.encode(spec))) == spec
