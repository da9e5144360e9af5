"""A path or a file gives the same result in each of its usual forms, and a printed command can be pasted."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import raylaunch
from raylaunch import ConfigError, StateError
from raylaunch._internal.cli.commands import parse_subcommand
from raylaunch._internal.core.coordinator.journal import short_name
from raylaunch._internal.core.driver.joining import check_address
from raylaunch._internal.core.driver.uploads import with_string_paths
from raylaunch._internal.plugins.health_check.agent import run_check
from raylaunch._internal.torchrun.cluster_command import check_program_exists
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import Plan, plan
from raylaunch._internal.workers.forks.latest_placeholder import Placeholder, find_matches, parse_placeholders
from raylaunch._user_paths import local_path
from raylaunch.distutils._config import Config
from raylaunch.distutils._initialization import _shared_file_url
from tests.unit.state.counters import resumed_step, train

pytestmark = pytest.mark.filterwarnings("ignore:TypedStorage is deprecated", "ignore:torch.distributed is disabled")

RUNTIME_ENV = {"env_vars": {"PROJECT": "größe 😀"}}
AWKWARD_NAME = "my run's $HOME;[1]"


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """Give the test a home directory and a separate working directory."""
    for name in ("home", "work"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "home"


@pytest.fixture(params=["~/a b", "file://{home}/a%20b", "file://localhost{home}/a%20b", "file://{home}/a b"])
def spelling(request, home):
    """Return a way to write the directory "a b" in the home directory."""
    (home / "a b").mkdir()
    return request.param.format(home=home)


def planned(*arguments: str) -> Plan:
    return plan(parse(arguments, launch_style=False), {}, str(Path.cwd()))


def shell_words(command: str) -> list[str]:
    """Return the arguments that a shell would pass if the user pasted the command."""
    output = subprocess.check_output(["/bin/sh", "-c", f"printf '%s\\n' {command}"], text=True)
    return output.splitlines()


@pytest.mark.parametrize("path", ["a%20b", "/x/~/y", "./~", "s3://bucket/a%20b", ""])
def test_other_paths_are_taken_literally(path):
    assert local_path(path) == path


def test_the_paths_of_a_launch(spelling, home):
    (home / "a b" / "env.json").write_text(json.dumps(RUNTIME_ENV))
    launch = planned(f"--log-dir={spelling}", f"--runtime-env={spelling}/env.json", f"{spelling}/train.py")
    assert launch.options.log_dir == f"{home}/a b"
    assert launch.options.runtime_env == RUNTIME_ENV
    assert launch.command.target == f"{home}/a b/train.py"


def test_the_paths_of_a_report(spelling, home):
    args = parse_subcommand(["report", f"{spelling}/journal.jsonl", f"--output={spelling}/page.html"])
    assert (args.run, args.output) == (f"{home}/a b/journal.jsonl", f"{home}/a b/page.html")


def test_the_directory_of_a_rendezvous_file(spelling, home):
    config = Config(
        submit=False, world_size=1, distributed_backend="gloo", init_method="file", shared_file_dir=spelling
    )
    assert _shared_file_url(config).startswith(f"file://{home}/a b/.")


def test_the_pattern_for_the_latest_checkpoint(spelling, home):
    (home / "a b" / "step-7").touch()
    matches = find_matches(Placeholder(f"{spelling}/step-*"), str(Path.cwd()))
    assert [match.path for match in matches] == [f"{home}/a b/step-7"]


@pytest.mark.slow
def test_a_function_is_refused_in_a_deleted_working_directory():
    program = "import os, raylaunch; os.rmdir(os.getcwd()); raylaunch.run(print)"
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert "ConfigError: the working directory no longer exists" in result.stderr


def test_the_paths_in_a_runtime_env(home):
    archive = "file:///a%20b/code.zip"
    given = {"working_dir": "~/code", "py_modules": [Path("~/lib"), archive], "pip": "~/pins.txt", "uv": ["tqdm"]}
    assert with_string_paths(given) == {
        "working_dir": f"{home}/code",
        "py_modules": [f"{home}/lib", archive],
        "pip": f"{home}/pins.txt",
        "uv": ["tqdm"],
    }


def test_a_health_check_in_the_home_directory(home):
    (home / "check.sh").write_text(f"echo checked > {shlex.quote(str(home))}/result")
    run_check(("/bin/sh", "~/check.sh"), environ={}, import_path=())
    assert (home / "result").read_text() == "checked\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", [json.dumps(RUNTIME_ENV, indent="\t"), "env_vars:\n  PROJECT: größe 😀\n"])
def test_a_runtime_env_file_as_editors_save_it(text, encoding):
    Path("env").write_text(text, encoding=encoding, newline="\r\n")
    assert planned("--runtime-env=env", "train.py").options.runtime_env == RUNTIME_ENV


def test_a_broken_runtime_env_file_is_located_but_not_quoted():
    Path("env.json").write_text('{\n\t"env_vars": {\n\t\t"A": "s3cr3t"\n\t\t"B": "2"\n\t}\n}')
    with pytest.raises(ConfigError, match="line 4") as raised:
        planned("--runtime-env=env.json", "train.py")
    assert "s3cr3t" not in str(raised.value)


def test_a_state_resumes_under_each_spelling(spelling, home):
    train(home / "a b", 2)
    assert resumed_step(spelling) == 2
    assert raylaunch.State.load(spelling, {"count": torch.zeros(4)}).step == 2
    assert [path.name for path in home.iterdir()] == ["a b"]


def test_checkpoints_under_the_undecoded_name_of_a_url_are_not_ignored(home):
    train(home / "a%20b", 2)
    url = f"file://{home}/a%20b"
    with pytest.raises(StateError, match="there are checkpoints"):
        raylaunch.State.load(url, {"count": torch.zeros(4)})
    with pytest.raises(StateError) as raised:
        resumed_step(url)
    advised_paths = re.findall(r"pass path='(.*?)'", str(raised.value))
    assert [resumed_step(path) for path in advised_paths] == [2, 0]


def test_other_files_under_the_undecoded_name_of_a_url_do_no_harm(home):
    train(home / "a b", 2)
    (home / "a%20b").mkdir()
    (home / "a%20b" / "step-2.ckpt").touch()  # Lightning's ModelCheckpoint doesn't decode the same URL.
    assert resumed_step(f"file://{home}/a%20b") == 2


def test_the_printed_report_command_names_the_journal():
    journal = f"/logs/{AWKWARD_NAME}/journal.jsonl"
    assert shell_words(f"raylaunch report {short_name(journal)}") == ["raylaunch", "report", journal]


@pytest.mark.parametrize(
    ("refuse", "text"),
    [
        (check_program_exists, f"{AWKWARD_NAME}.py"),
        (lambda address: check_address("address", address), "http://[::1]:8265/?a=1&b=2"),
    ],
)
def test_an_advised_command_keeps_the_users_text_in_one_word(refuse, text):
    with pytest.raises(ConfigError) as raised:
        refuse(text)
    (command,) = re.findall("`(.*?)`", str(raised.value))
    assert text in shell_words(command)


def test_a_placeholder_with_a_remote_url_is_refused():
    with pytest.raises(ConfigError, match="step 0"):
        parse_placeholders(["--resume={latest:s3://bucket/checkpoint-*}"])
