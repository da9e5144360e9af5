"""The advice in error messages can be followed: its commands and options exist, and its code works."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import io
import re
from pathlib import Path

import pytest

import raylaunch
from raylaunch import ConfigError
from raylaunch._internal.cli import main
from raylaunch._internal.options.run_options import Options

#: Options of other programs: Ray, Slurm, Docker, nvidia-smi, pytest, torch.distributed.launch and the user's script.
FOREIGN = {
    "--entrypoint-num-cpus",
    "--showlocals",
    "--head",
    "--labels",
    "--node-ip-address",
    "--working-dir",
    "--shm-size",
    "--ulimit",
    "--use-env",
}
FOREIGN |= {"--epochs", "--resume", "--resume-from-step", "--local-rank", "--temp-dir", "--num-gpus"}
FOREIGN |= {"--cpus-per-task", "--gpus-per-node", "--jobid", "--nodes", "--ntasks", "--ntasks-per-node", "--overlap"}
FOREIGN |= {"--propagate"}
FOREIGN |= {"--add"}  # The pattern below finds only the beginning of ms-swift's --add_version.


def sentences() -> list[str]:
    """Return the package's strings of several words, without docstrings."""
    found = []
    for path in Path(raylaunch.__file__).parent.rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text(encoding="utf-8"))))
        skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.JoinedStr):
                found.append("".join(part.value if isinstance(part, ast.Constant) else "X" for part in node.values))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
                found.append(node.value)
    return [text for text in found if text.count(" ") >= 3 and "\n" not in text]


def options_of(command: str) -> set[str]:
    """Return the options in a command's help. Fails if there is no such command."""
    with contextlib.redirect_stdout(io.StringIO()) as shown, contextlib.suppress(SystemExit):
        main([command, "--help-all" if command == "run" else "--help"])
    assert shown.getvalue(), f"there is no command `raylaunch {command}`"
    return set(re.findall(r"--[a-z][a-z-]+", shown.getvalue()))


@pytest.mark.slow
def test_commands_and_options_in_messages_exist():
    texts = sentences()
    lines = [
        line for text in texts for line in re.findall(r"(?:`|: |^)raylaunch ([a-z]+)((?: X| --[^`]*)*)(?:`|$)", text)
    ]
    assert len(lines) > 10
    known = {command: options_of(command) for command in {"run", "logs", "stop", *dict(lines)}}
    for command, rest in lines:
        assert set(re.findall(r"--[a-z-]+", rest)) <= known[command], (command, rest)
    named = {option for text in texts for option in re.findall(r"(?<![\w-])--[a-z][a-z-]+", text)}
    assert named - FOREIGN - set().union(*known.values()) == set()


@pytest.mark.parametrize(
    "wrong",
    [
        {"resources_per_worker": {"GPU": 1}},
        {"resources_per_worker": {"GPU": 2}, "use_gpu": True},
        {"resources_per_worker": {"GPU": 0.5}, "use_gpu": True, "backend": "nccl"},
        {"backend": "nccl"},
    ],
    ids=str,
)
def test_the_advised_option_is_accepted(wrong):
    with pytest.raises(ConfigError) as raised:
        Options(**wrong)
    name, value = re.findall(r"(?:set|needs?) (\w+)=(True|'\w+')", str(raised.value))[0]
    Options(**{**wrong, name: ast.literal_eval(value)})


def test_the_advised_wrapper_runs_a_coroutine_with_its_arguments():
    async def train(a, *, b):
        return a + b

    with pytest.raises(ConfigError) as raised:
        Options(train, args=(1,), kwargs={"b": 2})
    wrapper = eval(str(raised.value).split("`")[1], {"asyncio": asyncio, "train": train})
    assert Options(wrapper, args=(1,), kwargs={"b": 2}).train_fn(1, b=2) == 3
