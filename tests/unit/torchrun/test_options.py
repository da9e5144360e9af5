"""The options are torchrun's: the same names, defaults, abbreviations and variables. Compared with torch itself."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from raylaunch._internal import cli
from raylaunch._internal.torchrun import parser
from raylaunch._internal.torchrun.options import RAY, TORCH_OPTIONS, USE_ENV, names_in_torchrun
from raylaunch._internal.torchrun.parser import parse
from tests.helpers.messages import message_pattern

#: Those that the installed torch has.
INSTALLED = [option for option in TORCH_OPTIONS if option.name in names_in_torchrun()]

pytestmark = pytest.mark.matrix


@pytest.fixture(autouse=True)
def no_variables(monkeypatch):
    for name in list(os.environ):
        if name.startswith("PET_"):
            monkeypatch.delenv(name)


def torchs_parser():
    from torch.distributed.run import get_args_parser

    theirs = get_args_parser()
    if "PET_MASTER_PORT" not in os.environ:
        theirs.set_defaults(master_port=None)  # a free port, as in torch 2.13; torch 2.9 has 29500
    return theirs


def torchs_actions():
    return [action for action in torchs_parser()._actions if action.option_strings and action.dest != "help"]


def test_every_option_of_torchrun_is_accepted():
    assert names_in_torchrun() == {name for action in torchs_actions() for name in action.option_strings}
    assert {action.dest for action in torchs_actions()} - {"print_completion"} == {option.dest for option in INSTALLED}
    assert not {option.name for option in RAY} & names_in_torchrun()


def test_completions_are_printed(capsys):
    pytest.importorskip("shtab")
    with pytest.raises(SystemExit) as left:
        parse(["--print-completion", "bash"])
    assert left.value.code == 0
    complete = 'COMP_WORDS=(raylaunch run --nproc-); COMP_CWORD=2; _shtab_raylaunch; echo "${COMPREPLY[@]}"'
    script = f"{capsys.readouterr().out}\n{complete}"
    assert subprocess.check_output(["bash"], input=script, text=True).split() == ["--nproc-per-node"]


@pytest.mark.parametrize("line", ["--new-thing train.py", "--new-thing=1 train.py", "--new_thing 1 train.py", "t.py"])
def test_an_option_of_a_newer_torchrun_is_refused(line, monkeypatch, capsys):
    monkeypatch.setattr(parser, "names_in_torchrun", lambda: names_in_torchrun() | {"--new-thing", "--new_thing"})
    if line == "t.py":
        assert parse(["t.py", "--new-thing"]).training_script_args == ["--new-thing"]
        monkeypatch.setenv("PET_NEW_THING", "1")
    with pytest.raises(SystemExit) as left:
        parse(line.split())
    assert left.value.code == 2
    assert f"{'PET_NEW_THING' if line == 't.py' else line[:11]}: torchrun of torch" in capsys.readouterr().err


def test_newer_options_work_with_an_older_torchrun(monkeypatch):
    """But they don't make its abbreviations ambiguous."""
    monkeypatch.setattr(parser, "names_in_torchrun", lambda: frozenset({"--log-dir"}))
    chosen = parse(["--log-line-prefix-template=${rank}|", "--exit-barrier-timeout=1.5", "--log=/logs", "train.py"])
    assert (chosen.log_line_prefix_template, chosen.exit_barrier_timeout, chosen.log_dir) == ("${rank}|", 1.5, "/logs")


@pytest.mark.parametrize("option", INSTALLED, ids=lambda option: option.dest)
def test_an_option_is_torchs(option):
    theirs = {action.dest: action for action in torchs_actions()}[option.dest]
    assert set(option.all_names) == set(theirs.option_strings)
    assert option.default == theirs.default
    assert (option.parse is None) == (theirs.nargs == 0)
    assert (list(option.choices) if option.choices else None) == (list(theirs.choices) if theirs.choices else None)
    for text in ("3", "a,b,,c"):
        if option.parse is not None and theirs.type is not None and not (theirs.type in (int, float) and "," in text):
            assert option.parse(text) == theirs.type(text)


@pytest.mark.parametrize("option", INSTALLED, ids=lambda option: option.dest)
def test_its_variable_is_torchs(option, monkeypatch):
    value = {"start_method": "fork", "numa_binding": "node"}.get(option.dest, "1")
    monkeypatch.setenv(option.variable, value)
    from torch.distributed.run import parse_args

    assert getattr(parse(["train.py"]), option.dest) == getattr(parse_args(["train.py"]), option.dest)


LINES = [
    "train.py",
    "--nnodes=1:4 --nproc-per-node=8 --max-restarts=3 --rdzv-id=$JOB --rdzv-backend=c10d --rdzv-endpoint=h:29400 t.py",
    "--nnodes 2 --nproc_per_node gpu --node_rank 1 --master_addr 10.0.0.1 --master_port 29500 train.py --lr 0.1",
    "--standalone --nproc-per-node=auto -m package.train --config=a.yaml",
    "--no_python --nproc-per-node 2 ./run.sh -x --flag",
    "-r 3 -t 0:1,1:2 --local-ranks-filter=0,1 --log-dir /logs train.py",
    "-r3 -t3 train.py",
    "-mr3 package.train -r 2",
    "--redirect=3 --max-r 2 --standa train.py",  # abbreviations
    "--monitor-interval 5 --start-method fork --role trainer --local-addr 10.0.0.9 train.py",
    "--duplicate-stdout-filters apple,,pie,plum --duplicate-stderr-filters=x train.py",
    "--run-path --no-python /abs/train.py",
    "--shutdown-timeout=5 --signals-to-handle SIGTERM,SIGUSR1 --virtual-local-rank --numa-binding node train.py",
    "--event-log-handler console --logs-specs mine --rdzv-conf join_timeout=3,timeout=4 train.py",
    "--exit-barrier-timeout 0.5 --log-line-prefix-template=${rank}: train.py",
    "-- --odd-name.py --flag",
    "train.py --nnodes 2 -- --standalone",
    "train.py -- --standalone",
    "-m package.train -- -- x",
    "-- train.py -- x",
]


@pytest.mark.parametrize("line", LINES)
def test_a_line_means_what_it_means_to_torchrun(line):
    if any(option.name in line for option in TORCH_OPTIONS if option not in INSTALLED):
        pytest.skip("the installed torchrun lacks an option of this line")
    ours, theirs = vars(parse(line.split())), vars(torchs_parser().parse_args(line.split()))
    assert {name: ours.get(name) for name in theirs} == theirs


@pytest.mark.parametrize(
    "line", ["--use_env train.py", "--use-env --nproc_per_node=2 train.py -x", "train.py --use_env"]
)
def test_a_line_means_the_same_as_to_torch(line):
    from torch.distributed.launch import parse_args

    line = f"--master-port=1 {line}"  # its default depends on the release
    ours, theirs = vars(parse(line.split(), launch_style=True)), vars(parse_args(line.split()))
    assert {name: ours.get(name) for name in theirs} == theirs
    assert USE_ENV.dest in ours


def test_torchruns_abbreviations_still_work():
    """Without Ray's options, --re, --run- and --s... would be as clear or ambiguous as here."""
    assert parse(["--red", "3", "train.py"]).redirects == "3"
    assert parse(["--re", "3", "train.py"]).redirects == "3"  # not --resources-per-worker
    assert parse(["--run", "train.py"]).run_path  # not --runtime-env; and its alias doesn't make it ambiguous
    assert parse(["--nproc", "2", "train.py"]).nproc_per_node == "2"
    assert parse(["--num-w", "2", "train.py"]).num_workers == "2"


def test_the_programs_own_options_are_its_own():
    """argparse of Python 3.11 would find `--n` ambiguous, though it comes after the program."""
    own = ["--n", "5", "--r", "--num", "3", "--help", "-m", "--", "x"]
    assert parse(["--nnodes", "2", "train.py", *own]).training_script_args == own


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("", "required: PROGRAM"),
        ("--nnodes 2", "required: PROGRAM"),
        ("--nnodes", "--nnodes: expected one argument"),
        ("--max-restarts three train.py", "=three: must be a whole number"),
        ("--max-restarts=1.5 train.py", "=1.5: must be a whole number"),
        ("--monitor-interval soon train.py", "=soon: must be a number"),
        ("--node-rank x train.py", "=x: must be a whole number"),
        ("--master-port x train.py", "=x: must be a whole number"),
        ("--shutdown-timeout 1s train.py", "=1s: must be a whole number"),
        ("--start-method thread train.py", "invalid choice: 'thread'"),
        ("--numa-binding core train.py", "invalid choice: 'core'"),
        ("--n 2 train.py", "ambiguous option: --n could match"),
        ("--frobnicate train.py", "unrecognized arguments: --frobnicate"),
        ("--standalone=yes train.py", "ignored explicit argument 'yes'"),
        ("--use-env train.py", "unrecognized arguments: --use-env"),
    ],
)
def test_what_is_malformed_is_refused_with_code_2(line, message, capsys):
    with pytest.raises(SystemExit) as left:
        parse(line.split())
    assert left.value.code == 2
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("PET_STANDALONE", "yes", "PET_STANDALONE=yes: ... 0, 1"),
        ("PET_START_METHOD", "thread", "PET_START_METHOD=thread: ... spawn, fork, forkserver"),
        ("PET_MAX_RESTARTS", "many", "PET_MAX_RESTARTS=many: must be a whole number"),
    ],
)
def test_a_malformed_variable_is_refused_by_name(variable, value, message, monkeypatch, capsys):
    monkeypatch.setenv(variable, value)
    with pytest.raises(SystemExit) as left:
        parse(["train.py"])
    assert left.value.code == 2
    assert re.search(message_pattern(message), capsys.readouterr().err)


def test_the_command_line_goes_before_the_variable(monkeypatch):
    monkeypatch.setenv("PET_NPROC_PER_NODE", "4")
    monkeypatch.setenv("PET_USE_GPU", "1")
    assert parse(["train.py"]).nproc_per_node == "4"
    assert parse(["train.py"]).use_gpu is True
    assert parse(["--nproc-per-node=2", "--no-use-gpu", "train.py"]).nproc_per_node == "2"
    assert parse(["--no-use-gpu", "train.py"]).use_gpu is False


def test_every_option_has_a_help(capsys):
    with pytest.raises(SystemExit) as left:
        parse(["--help-all"])
    assert left.value.code == 0
    shown = capsys.readouterr().out
    assert [option.name for option in (*TORCH_OPTIONS, *RAY) if option.name not in shown or not option.help] == []


def test_the_short_help_fits_a_screen_and_names_existing_options(capsys):
    with pytest.raises(SystemExit, match="0"):
        parse(["--help"])
    shown = capsys.readouterr().out
    assert len(shown.splitlines()) < 24
    named = set(re.findall(r" (--[a-z-]+) ", shown))
    assert named - {option.name for option in (*TORCH_OPTIONS, *RAY)} == {"--help-all"}


@pytest.mark.parametrize("line", ["--nproc-per-node=2 train.py", "train.py --lr 1", "-m train"])
def test_a_forgotten_run_is_suggested(line, capsys):
    with pytest.raises(SystemExit, match="2"):
        cli.main(line.split())
    assert f"`raylaunch run {line}`" in capsys.readouterr().err


def test_the_command_starts_without_torch_and_ray():
    program = (
        "import sys; from raylaunch._internal.cli import main; code = main(['run', '--nnodes', '0', 'train.py']);"
        " assert not {'torch', 'ray', 'numpy'} & set(sys.modules); sys.exit(code)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.returncode == 2, done.stderr
    assert "--nnodes=0" in done.stderr
