"""A run keeps the configuration files of its set-up. These tests use a real forkserver and a real store, but no Ray."""

from __future__ import annotations

import pytest

from tests.helpers.kept_sources import begin_run, retarget

PROGRAM = """
import json, os, pathlib, pickle, shutil, subprocess
import raylaunch

file = pathlib.Path(__file__).with_name("settings") / "config.json"
with open(file) as opened:
    print(json.load(opened), file.read_text(), opened.name == str(file), pickle.loads(pickle.dumps(open)) is open)

def edit_from_outside():
    subprocess.run(["sh", "-c", f"printf 2 > {file}"], check=True)

def write_new_folder():
    os.mkdir(f"{file.parent}.new")
    pathlib.Path(f"{file.parent}.new", file.name).write_text("2")
    return f"{file.parent}.new"

def extract_new_folder():
    archive = shutil.make_archive(f"{file.parent}.archive", "tar", write_new_folder())
    shutil.unpack_archive(archive, file.parent)

def step():
    raylaunch.get_context().progress(0)
    raylaunch.get_context().progress(1)

def begin_loop():
    from raylaunch._internal.core.rank.step_loop import state_loop_listeners
    for listener in state_loop_listeners:
        listener(True)

if os.environ["RAYLAUNCH_GENERATION"] == "1":
    ACTION
"""


@pytest.mark.parametrize(
    ("action", "expected"),
    [
        pytest.param("step(); edit_from_outside()", 1, id="edit"),
        pytest.param("step(); file.read_text(); edit_from_outside()", 1, id="second reading and edit"),
        pytest.param(
            "os.chdir(file.parent); shutil.rmtree(write_new_folder()); edit_from_outside()", 1, id="deleted namesake"
        ),
        pytest.param("step(); edit_from_outside(); file.read_text()", 2, id="poll in training"),
        pytest.param("edit_from_outside(); file.read_text()", 2, id="poll in set-up"),
        pytest.param("step(); file.write_text('2')", 2, id="write"),
        pytest.param("begin_loop(); file.write_text('2'); step()", 2, id="write in a finished step"),
        pytest.param("begin_loop(); step(); file.write_text('2')", 1, id="write in a step that is repeated"),
        pytest.param("os.write(os.open(file, os.O_WRONLY), b'2')", 2, id="descriptor"),
        pytest.param("os.replace(f'{write_new_folder()}/config.json', file)", 2, id="rename"),
        pytest.param("os.replace(src=f'{write_new_folder()}/config.json', dst=file)", 2, id="rename by keywords"),
        pytest.param("extract_new_folder()", 2, id="extracted archive"),
        pytest.param("file.unlink(); file.write_text('2')", 2, id="delete and write"),
        pytest.param("shutil.rmtree(file.parent); os.rename(write_new_folder(), file.parent)", 2, id="new folder"),
    ],
)
def test_a_restart_ignores_an_edit_but_reads_what_the_program_writes_or_polls(project, action, expected):
    program = project({"train": PROGRAM.replace("ACTION", action)})
    (program.folder / "settings").mkdir()
    (program.folder / "settings" / "config.json").write_text("1")
    begin_run(program)

    assert program.fork(0, 1)[0].strip() == "1 1 True True"
    assert program.fork(0, 2)[0].strip() == f"{expected} {expected} True True"


DATA_PROGRAM = """
import os, pathlib, pickle, sys, tracemalloc
import raylaunch

samples = pathlib.Path(__file__).with_name("samples")
samples.with_name("config.json").read_text()

def count_lookups():
    lookups = []
    def watch(frame, event, function):
        if event == "c_call" and function.__name__ in ("stat", "lstat", "readlink"):
            lookups.append(function)
    sys.setprofile(watch)
    with open(samples / "0.json") as file:
        file.read()
    sys.setprofile(None)
    return len(lookups)

if os.fork() == 0:  # A loader's worker never sees a step.
    print(count_lookups(), flush=True)
    os._exit(0)
os.wait()
raylaunch.get_context().progress(0)
raylaunch.get_context().progress(1)
print(count_lookups())

# Any audit hook would slow down `id`, and with it `deepcopy`. Python allocates the arguments only for a hook.
tracemalloc.start()
id(samples)
print(tracemalloc.get_traced_memory()[1] // 64)
print(os.unlink in os.supports_dir_fd, pickle.loads(pickle.dumps(os.remove)) is os.remove)
"""


def test_a_data_sets_files_cost_no_lookup_after_the_set_up(project):
    program = project({"train": DATA_PROGRAM})
    (program.folder / "samples").mkdir()
    (program.folder / "samples/0.json").write_text("0")
    (program.folder / "config.json").write_text("1")
    begin_run(program)

    assert program.fork(0, 1)[0].split() == ["0", "0", "0", "True", "True"]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("action", "expected"),
    [
        pytest.param("subprocess.run(['ln', '-sfn', write_new_folder(), file.parent], check=True)", 1, id="update"),
        pytest.param("file.parent.unlink(); file.parent.symlink_to(write_new_folder())", 2, id="new link"),
        pytest.param("os.symlink(write_new_folder(), 'new'); os.replace('new', file.parent)", 2, id="replaced link"),
        pytest.param(
            "shutil.rmtree(file.parent.resolve()); file.parent.unlink(); file.parent.symlink_to(write_new_folder())",
            2,
            id="dangling link",
        ),
        pytest.param("file.resolve().write_text('2')", 2, id="write by the real path"),
        pytest.param("file.write_text('2')", 2, id="write through the link"),
    ],
)
def test_a_restart_ignores_a_links_new_target_unless_the_program_has_set_it(project, action, expected):
    program = project({"train": PROGRAM.replace("ACTION", action)})
    (program.folder / "first").mkdir()
    (program.folder / "first/config.json").write_text("1")
    retarget(program.folder / "settings", "first")
    begin_run(program)

    assert program.fork(0, 1)[0].strip() == "1 1 True True"
    assert program.fork(0, 2)[0].strip() == f"{expected} {expected} True True"
