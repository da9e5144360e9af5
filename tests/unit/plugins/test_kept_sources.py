"""A run keeps the program's Python files. These tests use a real forkserver and a real store, but no Ray."""

from __future__ import annotations

import asyncio
import os
import shutil
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from raylaunch._internal.core.node.rank_requests import RequestServer
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.system import file_clocks
from raylaunch._internal.plugins.kept_sources import agent, driver
from raylaunch._internal.plugins.kept_sources.messages import ReceiveSources, TimesRequested
from raylaunch._internal.plugins.kept_sources.store import SourceStore
from tests.helpers.kept_sources import begin_run, retarget
from tests.helpers.specs import make_spec

SHOWS_VALUES = """
import inspect
import app

def value():
    return "old script"

if __name__ == "__main__":
    print(value(), app.value(), inspect.getsource(value), inspect.getsource(app.value), app.__file__)
"""
MODULE = """
def value():
    return "old module"
"""
SPAWNS = """
import multiprocessing
import app

def show():
    print("old script", app.value())

if __name__ == "__main__":
    child = multiprocessing.get_context("METHOD").Process(target=show)
    child.start()
    child.join()
"""


@pytest.fixture
def kept_project(project):
    """Return a function that makes a project whose run keeps its sources, and whose first generation has begun."""

    def make(files, **options):
        made = project(files, **options)
        begin_run(made)
        return made

    return make


def start_agent(directory, settings, *, emit):
    config = SimpleNamespace(spec=make_spec(), directory=str(directory), command=RankCommand(Entry.FUNCTION, "train"))
    return config, agent.hooks(SimpleNamespace(config=config, node="node", emit=emit, take_settings=lambda _: settings))


def edit_all_files(folder):
    for path in folder.rglob("*.py"):
        path.write_text(f"\n\n{path.read_text().replace('old', 'edited')}")


def break_all_files(folder):
    for path in folder.rglob("*.py"):
        path.write_text("def half_finished(")


def delete_all_files(folder):
    for path in folder.rglob("*.py"):
        path.unlink()


@pytest.mark.parametrize("change", [edit_all_files, break_all_files, delete_all_files])
@pytest.mark.parametrize("module", ["", "train"], ids=["script", "-m"])
def test_a_restart_runs_and_shows_the_first_text(kept_project, module, change):
    made = kept_project({"train": SHOWS_VALUES, "app": MODULE}, module=module)
    expected = made.python(0, 1)
    assert made.fork(0, 1)[0] == expected
    assert made.fork(0, 2, lambda: change(made.folder))[0] == expected


def test_another_program_sees_the_edit_although_the_run_has_imported_the_module_since(kept_project, monkeypatch):
    """The kept text must not get into the cached bytecode."""
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)
    made = kept_project({"train": "import app\nprint(app.value())", "app": MODULE})
    made.fork(0, 1)
    assert made.fork(0, 2, lambda: edit_all_files(made.folder))[0] == "old module\n"
    assert made.python(0, 1) == "edited module\n"


@pytest.mark.parametrize("file", ["app", "train"])
@pytest.mark.parametrize(
    ("library", "decorator"),
    [("joblib", "joblib.Memory('cache', verbose=0).cache"), ("numba", "numba.njit(cache=True)")],
    ids=["joblib", "numba"],
)
@pytest.mark.matrix
def test_a_disk_cache_gives_the_next_program_the_edited_result(kept_project, library, decorator, file):
    pytest.importorskip(library)
    text = f"import {library}\n@{decorator}\ndef value():\n    return 'old'\nprint(value())"
    made = kept_project({"train": "import app", file: text})
    made.fork(0, 1)
    path = made.folder / f"{file}.py"
    assert made.fork(0, 2, lambda: path.write_text(text.replace("old", "edited")))[0] == "old\n"
    assert made.python(0, 1) == "edited\n"
    assert made.fork(0, 3)[0] == "old\n"
    assert made.fork(0, 4, path.unlink)[0] == "old\n"


def test_edited_code_still_finds_the_files_around_it(kept_project):
    """Hydra searches beside a function's code, and python-dotenv also in the directories above."""
    text = """
        import inspect, pathlib, dotenv
        def main():
            folder = pathlib.Path(inspect.getfile(main)).parent.resolve()
            print("old", (folder / "conf/lr.yaml").read_text(), dotenv.dotenv_values()["KEY"])
        main()
        print(inspect.getfile(inspect.currentframe()) == __file__)
    """
    made = kept_project({"train": text})
    (made.folder / "conf").mkdir()
    (made.folder / "conf/lr.yaml").write_text("0.1")
    (made.folder.parent / ".env").write_text("KEY=above")
    assert made.fork(0, 1)[0] == "old 0.1 above\nTrue\n"
    assert made.fork(0, 2, lambda: edit_all_files(made.folder))[0] == "old 0.1 above\nTrue\n"


def test_files_that_edited_code_writes_beside_itself_arrive_in_the_project(kept_project):
    text = """
        import inspect, os, pathlib
        def save():
            folder = pathlib.Path(inspect.getfile(save)).parent
            count = int((folder / "last").read_text()) + 1
            (folder / f"old-{count}").mkdir()
            (folder / f"old-{count}/weights").touch()
            (folder / "new").write_text(str(count))
            os.replace(folder / "new", folder / "last")
        save()
    """
    made = kept_project({"train": text})
    (made.folder / "last").write_text("0")
    made.fork(0, 1)
    made.fork(0, 2, lambda: edit_all_files(made.folder))
    assert (made.folder / "last").read_text() == "2"
    assert (made.folder / "old-2/weights").exists()


def test_a_restart_touches_no_data_beside_an_edited_module(kept_project):
    made = kept_project({"train": "import app\nprint(app.value.__code__.co_filename == app.__file__)", "app": MODULE})
    for number in range(100):
        (made.folder / f"sample-{number}.txt").touch()
    made.fork(0, 1)
    store = SourceStore(made.config.directory)
    files_in_store = set(store.directory.rglob("*"))
    assert made.fork(0, 2, lambda: edit_all_files(made.folder))[0] == "True\n"
    assert set(store.directory.rglob("*")) == files_in_store


def test_the_lines_of_a_module_are_read_on_demand_and_from_the_copy(kept_project):
    train = """
        import inspect, linecache, pathlib
        import app
        print(app.__file__ in linecache.cache)
        pathlib.Path(app.__file__).write_text("")
        print("old module" in inspect.getsource(app.value))
    """
    assert kept_project({"train": train, "app": MODULE}).fork(0, 1)[0] == "False\nTrue\n"


@pytest.mark.parametrize("is_deleted", [False, True])
def test_a_module_that_only_another_machine_has_had_is_found_only_after_a_deletion(kept_project, is_deleted):
    train = """
        from importlib.util import find_spec
        print([find_spec(name) is not None for name in ("app", "app_package", "app_namespace")])
        print("site-packages" in find_spec("pytest").origin)
    """
    made = kept_project({"train": train})
    store = SourceStore(made.config.directory)
    store.set_times(unedited_at=time.monotonic() + (-60 if is_deleted else 60))
    for name in ("app.py", "app_package/__init__.py", "app_namespace/net.py", "pytest.py"):
        store.receive(str(made.folder / name), b"")
    assert made.fork(0, 1)[0] == f"{[is_deleted] * 3}\nTrue\n"


@pytest.mark.parametrize("is_edited", [False, True])
def test_the_files_of_a_node_that_boots_during_the_run_count_as_edits_only_if_the_driver_sees_one(tmp_path, is_edited):
    module = tmp_path / "local_settings.py"
    module.write_text("edited" if is_edited else "old")
    settings = {"kept_sources": ReceiveSources(texts={str(module): b"old"}, unedited_at=0.0)}
    commands = {}
    workers = SimpleNamespace(reply=commands.__setitem__)
    hooks = driver.hooks(SimpleNamespace(config=SimpleNamespace(plugin_settings=settings), workers=workers))
    booted_at = time.monotonic()
    hooks.before_generation([1], ["new node"])
    assert (booted_at > commands["new node"].unedited_at) == is_edited
    assert (str(module) in hooks.explain_failure()) == is_edited


def test_a_traceback_shows_the_kept_lines(kept_project):
    # torch's `init_process_group` wraps the hook in this way.
    train = "import app, sys\nhook = sys.excepthook\nsys.excepthook = lambda *error: hook(*error)\napp.fail('old')"
    made = kept_project({"train": train, "app": "def fail(_):\n    raise KeyError('old')"})
    first_output, _ = made.fork(0, 1)
    output, _ = made.fork(0, 2, lambda: edit_all_files(made.folder))
    for line in ("app.fail('old')", "raise KeyError('old')"):
        assert line in first_output
        assert line in output


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
@pytest.mark.parametrize("module", ["", "train"], ids=["script", "-m"])
def test_a_new_child_process_gets_the_first_text(kept_project, module, method):
    made = kept_project({"train": SPAWNS.replace("METHOD", method), "app": MODULE}, module=module)
    assert made.fork(0, 1)[0] == "old script old module\n"
    assert made.fork(0, 2, lambda: edit_all_files(made.folder))[0] == "old script old module\n"


def test_a_deleted_package_without_init_file_is_still_found(kept_project):
    made = kept_project({"train": "from apps.nets import app\nprint(app.value())", "apps/nets/app": MODULE})
    made.fork(0, 1)
    assert made.fork(0, 2, lambda: shutil.rmtree(made.folder / "apps"))[0] == "old module\n"


def test_a_module_behind_another_import_hook_is_kept(kept_project):
    """The hook works as those of jaxtyping and typeguard do."""
    train = """
        import importlib, sys
        from importlib.machinery import PathFinder, SourceFileLoader

        class Loader(SourceFileLoader):
            def source_to_code(self, data, path):
                return super().source_to_code(data.replace(b"module", b"checked module"), path)

        class Finder:
            def find_spec(self, name, path, target=None):
                if name == "app":
                    spec = PathFinder.find_spec(name, path, target)
                    spec.loader = Loader(name, spec.origin)
                    return spec

        sys.meta_path.insert(0, Finder())
        import app
        print(app.value(), importlib.reload(app).value())
    """
    made = kept_project({"train": train, "app": MODULE})
    made.fork(0, 1)
    assert made.fork(0, 2, lambda: edit_all_files(made.folder))[0] == "old checked module edited checked module\n"


def test_a_generated_module_stays_current(kept_project):
    train = """
        import os, pathlib
        pathlib.Path("app.py").write_text(f"VALUE = '{'x' * int(os.environ['RAYLAUNCH_GENERATION'])}'")
        import app
        print(app.VALUE)
    """
    made = kept_project({"train": train, "app": "VALUE = 'from an earlier run'"})
    assert [made.fork(0, generation)[0] for generation in (1, 2)] == ["x\n", "xx\n"]


def test_a_reload_reads_the_current_file(kept_project):
    train = """
        import importlib, pathlib
        import app
        pathlib.Path("app.py").write_text("VALUE = 'written'")
        print(app.VALUE, importlib.reload(app).VALUE)
    """
    made = kept_project({"train": train, "app": "VALUE = 'old'"})
    assert made.fork(0, 1)[0] == "old written\n"


@pytest.mark.parametrize("is_edited_during_run", [False, True])
def test_another_nodes_text_replaces_only_a_file_that_has_changed_during_the_run(tmp_path, is_edited_during_run):
    """Machines may deliberately have different files at one path, such as `local_settings.py`."""
    module = tmp_path / "local_settings.py"
    module.write_text("of this node")
    store = SourceStore(str(tmp_path))
    store.directory.mkdir()
    store.set_times(unedited_at=time.monotonic() + (-60 if is_edited_during_run else 60))
    store.receive(str(module), b"of another node")
    assert store.keep(str(module)) == (b"of another node" if is_edited_during_run else b"of this node")


@pytest.fixture(params=[-300, 300], ids=["behind", "ahead"])
def file_server(request, monkeypatch):
    """Let a server whose clock differs from this machine's stamp all files."""

    def skewed(function):
        def stat(*args, **kwargs):
            status = function(*args, **kwargs)
            fields = {name: getattr(status, name) for name in ("st_atime", "st_mtime", "st_mtime_ns")}
            return os.stat_result(status, {**fields, "st_ctime": status.st_ctime + request.param})

        return stat

    for name in ("stat", "lstat", "fstat"):
        monkeypatch.setattr(os, name, skewed(getattr(os, name)))
    file_clocks.clock_offset.cache_clear()
    yield
    file_clocks.clock_offset.cache_clear()


@pytest.mark.parametrize("is_newer_than_run", [False, True])
def test_a_file_servers_clock_does_not_decide_what_is_kept(tmp_path, file_server, is_newer_than_run):
    unread, received = tmp_path / "latest.json", tmp_path / "settings.py"
    unread.write_text("present")
    received.write_text("present")
    store = SourceStore(str(tmp_path))
    store.create()
    began_at = time.monotonic() + (-60 if is_newer_than_run else 60)
    store.set_times(unedited_at=began_at, first_generation_at=began_at)
    store.receive(str(received), b"first")
    assert store.keep(str(unread)) == (None if is_newer_than_run else b"present")
    assert store.keep(str(received)) == (b"first" if is_newer_than_run else b"present")


def test_a_file_that_this_node_cannot_have_generated_is_kept(tmp_path, file_server, monkeypatch):
    def refuse(**_):
        raise OSError("read-only file system")

    monkeypatch.setattr(file_clocks.tempfile, "TemporaryFile", refuse)
    (tmp_path / "config.json").write_text("first")
    store = SourceStore(str(tmp_path))
    store.create()
    store.set_times(unedited_at=time.monotonic() + 60, first_generation_at=time.monotonic() + 60)
    assert store.keep(str(tmp_path / "config.json")) == b"first"


@pytest.mark.parametrize("skew", [-1e6, 1e6])
@pytest.mark.parametrize("is_edited", [False, True])
def test_a_new_agent_learns_the_runs_age_whatever_the_drivers_clock_says(tmp_path, monkeypatch, skew, is_edited):
    module = tmp_path / "local_settings.py"
    module.write_text("of this node")
    drivers_clock = SimpleNamespace(monotonic=lambda: time.monotonic() + skew)
    monkeypatch.setattr(driver, "time", drivers_clock)
    unedited_at = drivers_clock.monotonic() + (-60 if is_edited else 60)
    settings = ReceiveSources(texts={str(module): b"of the driver"}, unedited_at=unedited_at)
    requests = []
    _, agent_hooks = start_agent(tmp_path, settings, emit=requests.append)
    workers = SimpleNamespace(reply=lambda _node, command: agent_hooks.commands[ReceiveSources](command))
    config = SimpleNamespace(plugin_settings={"kept_sources": settings})
    driver.hooks(SimpleNamespace(config=config, workers=workers)).messages[TimesRequested](*requests)
    assert SourceStore(str(tmp_path)).keep(str(module)) == (b"of the driver" if is_edited else b"of this node")


def test_a_new_node_notices_a_link_that_now_leads_to_an_older_release(tmp_path):
    (tmp_path / "older").mkdir()
    (tmp_path / "older/net.py").write_text("older")
    store = SourceStore(str(tmp_path))
    store.create()
    began_at = time.monotonic() + 0.05
    store.set_times(unedited_at=began_at)
    store.receive(str(tmp_path / "current/net.py"), b"first")
    while time.monotonic() < began_at + 0.05:  # The kernel stamps files with a coarse clock.
        retarget(tmp_path / "current", "older")
    assert store.keep(str(tmp_path / "current/net.py")) == b"first"


@pytest.mark.parametrize("layout", ["current", "ConfigMap"])
def test_a_restart_runs_the_first_release_behind_a_link(project, layout):
    train = """
        import inspect, pathlib
        import app
        here = pathlib.Path(__file__)
        print("old script", app.value(), "old" in inspect.getsource(app.value))
        print(here.with_name("named.yaml").read_text(), here.resolve().with_name("resolved.yaml").read_text())
    """
    made = project({"train": train, "app": MODULE})
    first, second = made.folder.with_name("first"), made.folder.with_name("second")
    for name in ("named.yaml", "resolved.yaml"):
        (made.folder / name).write_text("old")
    shutil.copytree(made.folder, first)
    shutil.copytree(made.folder, second)
    for file in second.iterdir():
        file.write_text(file.read_text().replace("old", "edited"))
    link = made.folder / "current"
    retarget(link, first)
    if layout == "ConfigMap":
        for file in first.iterdir():
            retarget(made.folder / file.name, f"current/{file.name}")
    else:
        made.config = replace(made.config, command=replace(made.config.command, target="current/train.py"))
    begin_run(made)

    def deploy():
        retarget(link, second)
        shutil.rmtree(first)

    assert made.fork(0, 1)[0] == "old script old module True\nold old\n"
    assert made.fork(0, 2, deploy)[0] == "old script old module True\nold old\n"


def test_the_ranks_go_on_only_after_one_message_has_named_all_edits(tmp_path):
    """A rank's end may finish the run, and the driver would miss a later message. The files take a while to read."""
    texts = {str(tmp_path / f"module_{number}.py"): b"old" for number in range(2000)}
    for path, text in texts.items():
        Path(path).write_bytes(text)
    edited, deleted, *_ = texts
    Path(edited).write_text("edited")
    Path(deleted).unlink()

    messages = []
    settings = ReceiveSources(texts=texts, unedited_at=0.0, sent_at=time.monotonic())
    config, hooks = start_agent(tmp_path, settings, emit=messages.append)
    messages.clear()
    requests = RequestServer(None, config, None, heartbeat=None, plugin_handlers=hooks.requests)

    def rank():
        SourceStore(str(tmp_path)).report_edit(edited)
        return list(messages)

    async def serve():
        await requests.serve()
        return await asyncio.gather(asyncio.to_thread(rank), asyncio.to_thread(rank))

    seen_messages = asyncio.run(serve())
    requests._listener.close()
    (message,) = messages
    assert seen_messages == [[message], [message]]
    assert message.paths == [edited, deleted]
