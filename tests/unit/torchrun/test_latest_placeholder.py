"""The syntax of `{latest:GLOB}` and `{latest_number:GLOB}`, and the order of their matches."""

from __future__ import annotations

import os
import shlex

import pytest

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.torchrun.entry import command_from_entrypoint
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan
from raylaunch._internal.workers.forks.latest_placeholder import Placeholder, fill_in, find_matches, parse_placeholders


@pytest.mark.parametrize(
    ("line", "dropped"),
    [
        ("--fast --resume={latest:*} --lr 1", "--fast --lr 1"),
        ("--fast --resume {latest:*} --lr 1", "--fast --lr 1"),
        ("-r {latest:*}/model.pt", ""),
        ("--fast -r{latest:*}", "--fast"),
        ("--multirun +ckpt_path={latest:*} lr=1", "--multirun lr=1"),
        ("\"ckpt_path='{latest:*}'\"", ""),
        ("--lr=1 {latest:*}", "--lr=1"),
        ("--shift -1 {latest:*}", "--shift -1"),
        ("-- {latest:*}", "--"),
        ("--fast --models {latest:*} {latest:*}", "--fast"),
        ("--fast -r{latest:*} {latest:*}", "--fast"),
    ],
)
def test_an_argument_is_filled_in_or_dropped(line, dropped):
    args, count = shlex.split(line), line.count("{")
    assert parse_placeholders(args) == (Placeholder("*"),) * count
    assert fill_in(args, ["a\\1 b"] * count) == tuple(arg.replace("{latest:*}", "a\\1 b") for arg in args)
    assert fill_in(args, [None] * count) == tuple(dropped.split())

    numbered_args = [arg.replace("latest", "latest_number") for arg in args]
    assert fill_in(numbered_args, ["m_0040.pt"] * count) == tuple(arg.replace("{latest:*}", "40") for arg in args)
    assert fill_in(numbered_args, [None] * count) == tuple(dropped.split())


def test_other_braces_are_untouched():
    args = ('{"latest": {"a": 1}}', "--name={latest}-{step:04d}", "a=${latest:b}", "{}", "{", "shard-{0..9}.tar")
    assert parse_placeholders(args) == ()
    assert fill_in((*args, "{latest:*}"), ["path"]) == (*args, "path")


@pytest.mark.parametrize(
    "arg",
    [
        "--resume={latest:out/*",
        "--resume={latest:}",
        "--resume={latest: out/*}",
        "--resume={latest:out/*.{pt,bin}}",
        "--resume={latest:out/${local_rank}-*}",
        "{latest:a*}{latest:b*}",
        '--config={"lr":1,"resume":"{latest:out/*}"}',
        "--set=lr=1,resume={latest:out/*}",
        "python train.py --resume {latest:out/*}",
    ],
)
@pytest.mark.parametrize("kind", ["latest", "latest_number"])
def test_a_malformed_placeholder_is_refused(arg, kind):
    arg = arg.replace("latest", kind)
    with pytest.raises(ConfigError, match="placeholder"):
        plan(parse(["train.py", arg]), {}, "/")
    with pytest.raises(ConfigError, match="placeholder"):
        command_from_entrypoint("python", ["train.py", arg])


@pytest.mark.parametrize(
    ("pattern", "files", "newest"),
    [
        ("out/checkpoint-*", "out/checkpoint-1000/a out/checkpoint-900/a out/checkpoint-tmp/a", "out/checkpoint-1000"),
        ("*.ckpt", "epoch=10-step=5.ckpt epoch=9-step=70.ckpt epoch=10-step=4.ckpt", "epoch=10-step=5.ckpt"),
        ("step-*/fp16.pt", "step-10/fp16.pt step-9/fp16.pt", "step-10/fp16.pt"),
        ("**/step-*", "run1/a/step-10 run2/step-9", "run1/a/step-10"),
        ("*.pt", "z.pt y.pt x.pt w.pt v.pt u.pt a.pt m.pt", "m.pt"),
        ("*", "b/sub/a c/a a/a b/sub/b", "b"),
        ("*.ckpt", "loss=0.90-epoch=0.ckpt loss=0.11-epoch=7.ckpt loss=0.45-epoch=1.ckpt", "loss=0.11-epoch=7.ckpt"),
        ("*.hdf5", "weights.10-0.25.hdf5 weights.09-1.50.hdf5", "weights.10-0.25.hdf5"),
        ("*.pt", "loss_2.5e-1.pt loss_0.1.pt", "loss_0.1.pt"),
        ("last.pt", "last.pt", "last.pt"),
        ("out/*", "other", None),
    ],
)
def test_the_newest_has_the_highest_number_or_else_the_latest_change(tmp_path, pattern, files, newest):
    cwd = tmp_path / "[cwd]"
    for changed, name in enumerate(files.split(), 1):
        (cwd / name).parent.mkdir(parents=True, exist_ok=True)
        (cwd / name).touch()
        os.utime(cwd / name, (changed, changed))
    assert next((match.path for match in find_matches(Placeholder(pattern), str(cwd))), None) == newest


def test_the_match_that_was_written_last_is_reported_behind_any_number_of_others(tmp_path):
    for changed, name in enumerate([*(f"epoch={epoch}.ckpt" for epoch in range(9)), "last.ckpt"], 1):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (changed, changed))
    first, *_, last = find_matches(Placeholder("*.ckpt"), str(tmp_path))
    assert (first.path, last.path) == ("epoch=8.ckpt", "last.ckpt")


def test_a_folder_that_cannot_be_read_does_not_look_empty(tmp_path):
    (tmp_path / "out").symlink_to("out")  # root may read any folder, but not a loop
    with pytest.raises(OSError, match="out"):
        find_matches(Placeholder("out/checkpoint-*"), str(tmp_path))


@pytest.mark.parametrize(
    ("pattern", "files", "numbers"),
    [
        ("d12/model_*.pt", "d12/model_000040.pt d12/model_000100.pt d12/model_000000.pt", "100 40 0"),
        ("model_*", "model_9.pt model_10.pt model_final.pt", "10 9"),
        ("gpt2_*_fp16.pt", "gpt2_3_fp16.pt gpt2_best_fp16.pt", "3"),
        ("./run1//step-*/rank0/fp16.pt", "run1/step-9/rank0/fp16.pt run1/step-10/rank0/fp16.pt", "10 9"),
        ("step-*/", "step-9/a step-10/a step-11", "10 9"),
        ("model_*000.pt", "model_004000.pt model_004500.pt", "4000"),
        ("model_1*.pt", "model_120.pt", "120"),
        ("~/out/*.pt", "out/7.pt", "7"),
        ("*.pt", "model_40.pt optim_40_rank0.pt optim_40_rank1.pt model_20.pt", "40 20"),
        ("model_*.pt", "model_best.pt", ""),
    ],
)
def test_each_number_at_the_star_is_offered_once_with_the_highest_first(tmp_path, monkeypatch, pattern, files, numbers):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in files.split():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    args = [f"{{latest_number:{pattern}}}"]
    (placeholder,) = parse_placeholders(args)
    matches = find_matches(placeholder, str(tmp_path))
    assert [fill_in(args, [match.path])[0] for match in matches] == numbers.split()


@pytest.mark.parametrize("pattern", ["last.pt", "epoch=*-step=*.ckpt", "**/step-*", "model_??.pt", "model_[0-9]*.pt"])
def test_a_pattern_without_one_place_for_the_number_is_refused(pattern):
    with pytest.raises(ConfigError, match=r"exactly one \*"):
        plan(parse(["train.py", f"--step={{latest_number:{pattern}}}"]), {}, "/")
