"""The checkpoints of `State` in storage: which are deleted, which are loaded, and what happens when storage fails."""

from __future__ import annotations

import contextlib
import errno
import os
import pickle
import re
import shutil
import subprocess
import traceback
from pathlib import Path
from typing import ClassVar

import fsspec
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.utils.serialization
from fsspec.implementations.local import LocalFileSystem
from fsspec.implementations.memory import MemoryFileSystem
from fsspec.utils import infer_storage_options
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import raylaunch
from raylaunch._internal.failures.classification import ending_of
from raylaunch._internal.failures.errors import CheckpointError, StateError
from raylaunch.state._saving.checkpoints import checksums, path_checks, root
from tests.helpers.scenario import is_fatal
from tests.unit.state.counters import finish, new_state, resumed_step, save_at, train

pytestmark = pytest.mark.filterwarnings(
    "ignore:TypedStorage is deprecated",  # in torch 2.9
    "ignore:torch.distributed is disabled",
)


def folders(path):
    return sorted(Path(path).glob("step-*"))


def steps(path):
    return [int(folder.name.split("-")[1]) for folder in folders(path)]


def contents(path):
    return {file.relative_to(path): file.read_bytes() for file in path.rglob("*") if file.is_file()}


def warnings_in(caplog):
    return [message for message in caplog.messages if message.startswith("State") and "continuing" not in message]


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(root, "RETRY_SECONDS", (0, 0, 0))
    monkeypatch.setenv("RAYLAUNCH_STOP_SECONDS", "0")  # The last checkpoint isn't repeated.


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 1 MB."""
    disk = tmp_path / "disk"
    disk.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=1m", "tmpfs", disk]
    if subprocess.run(command, capture_output=True, check=False).returncode:
        pytest.skip("needs the permission to mount a tmpfs")
    yield disk
    subprocess.run(["umount", disk], check=True)


# -- deletion --------------------------------------------------------------------------------------------------------


def test_copies_and_links_are_never_deleted_and_do_not_count(tmp_path, caplog):
    path = tmp_path / "run"
    other = tmp_path / "other"
    save_at(other, 1, 2)
    save_at(path, 3)
    (original,) = folders(path)
    copies = [path / "step-3-best", path / "best", Path(f"{original}_keep"), Path(f"{str(original)[:-8]}12345678")]
    for copy in copies:
        shutil.copytree(original, copy)
    linked, mirrored = folders(other)
    (path / linked.name).symlink_to(linked)
    shutil.copytree(mirrored, path / mirrored.name, copy_function=os.symlink)
    (original / "link").symlink_to(other)
    (path / "loop").symlink_to("loop")
    users = set(path.iterdir()) - {original}
    before = [contents(folder) for folder in (other, *copies)]

    save_at(path, 4, keep=2)
    assert original.exists()
    save_at(path, 5, keep=2)
    assert not original.exists()
    assert len(set(path.iterdir()) - users) == 2
    assert users <= set(path.iterdir())
    assert [contents(folder) for folder in (other, *copies)] == before
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("place", [shutil.copytree, shutil.move, os.symlink])
def test_a_checkpoint_that_the_user_has_put_into_a_path_is_loaded_and_kept(tmp_path, place):
    train(tmp_path / "old", 3)
    path = tmp_path / "new"
    path.mkdir()
    place(folders(tmp_path / "old")[0], path / "best")
    assert resumed_step(path) == 3
    train(path, 4, 5, keep=1)
    assert resumed_step(path) == 5
    assert (path / "best" / ".committed").exists()


def test_a_checkpoint_that_cannot_be_found_as_such_is_reported(tmp_path, caplog):
    train(tmp_path / "old", 3)
    (checkpoint,) = folders(tmp_path / "old")
    with pytest.raises(StateError, match="is a checkpoint"):
        new_state(checkpoint)
    shutil.copytree(checkpoint, tmp_path / "new" / "visible", ignore=shutil.ignore_patterns(".*"))
    new_state(tmp_path / "new")
    (warning,) = warnings_in(caplog)
    assert "visible" in warning


@pytest.mark.parametrize("place", [shutil.copytree, shutil.move, os.symlink])
def test_a_whole_path_keeps_working_elsewhere(tmp_path, place):
    save_at(tmp_path / "old", 1, 2)
    place(tmp_path / "old", tmp_path / "new")
    assert resumed_step(tmp_path / "new") == 2
    save_at(tmp_path / "new", 3, keep=2)
    assert steps(tmp_path / "new") == [2, 3]


def test_a_concurrent_run_with_the_same_id_is_reported_and_keeps_its_checkpoints(tmp_path, caplog):
    with new_state(tmp_path, keep=1) as first:
        for step in first.steps(5):
            if step == 0:
                train(tmp_path, 2)
    assert steps(tmp_path) == [2, 5]
    (warning,) = warnings_in(caplog)
    assert folders(tmp_path)[0].name in warning


def test_half_written_checkpoints_of_predecessors_cause_no_warning(tmp_path, caplog):
    path = tmp_path / "run"
    train(tmp_path / "predecessor", 1, 2)
    killed, frozen = folders(tmp_path / "predecessor")
    for folder in (killed, frozen):
        (folder / ".committed").unlink()
    shutil.copytree(killed, path / killed.name)
    state = new_state(path)
    shutil.copytree(frozen, path / frozen.name)
    finish(state, 3)
    assert steps(path) == [2, 3]
    train(path, 4)
    assert steps(path) == [3, 4]
    assert warnings_in(caplog) == []


def test_folders_that_cannot_be_deleted_are_reported_once_and_pruning_goes_on(tmp_path, caplog, monkeypatch):
    save_at(tmp_path, 1, 2, 3, 4, keep=4)
    stuck = folders(tmp_path)[::2]
    remove = os.remove

    def refuse(path):  # Permissions don't bind root.
        if Path(path).parent in stuck and path.endswith(".distcp"):
            raise PermissionError(errno.EPERM, "Operation not permitted")
        remove(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "remove", refuse)
        save_at(tmp_path, 5, keep=1)
    assert steps(tmp_path) == [1, 3, 5]
    assert len(warnings_in(caplog)) == 1
    save_at(tmp_path, 6, keep=1)
    assert steps(tmp_path) == [6]


def test_the_later_checkpoint_of_a_step_sorts_last_and_replaces_the_earlier_one(tmp_path):
    names = []
    for value in range(5):
        state = new_state(tmp_path, entries={"value": -1})
        assert state["value"] == value - 1
        state["value"] = value
        state.save()
        (folder,) = tmp_path.glob("step-000000000-*")
        names.append(folder.name)
        if value == 0:
            shutil.copytree(folder, tmp_path / "step-0-copy")
    assert names == sorted(set(names))


# -- failing storage -------------------------------------------------------------------------------------------------


def test_everything_is_synced_before_the_commit_and_the_commit_before_pruning(tmp_path, monkeypatch):
    path = tmp_path / "a" / "b"
    synced = {}
    checked = []
    fsync = os.fsync
    replace = os.replace
    remove = os.remove

    def state_of(file):
        return sorted(os.listdir(file)) if file.is_dir() else file.read_bytes()

    def require_synced(folder):
        for file in (*folder.iterdir(), folder, path, path.parent, tmp_path):
            assert synced.get(file.stat().st_ino) == state_of(file), file
        checked.append(folder)

    def record(descriptor):
        fsync(descriptor)
        synced[os.fstat(descriptor).st_ino] = state_of(Path(os.readlink(f"/proc/self/fd/{descriptor}")))

    def checked_replace(source, target):
        if target.endswith(".committed"):
            require_synced(Path(target).parent)
        replace(source, target)

    def checked_remove(file):
        if file.endswith(".committed"):
            require_synced(folders(path)[-1])
        remove(file)

    monkeypatch.setattr(os, "fsync", record)
    monkeypatch.setattr(os, "replace", checked_replace)
    monkeypatch.setattr(os, "remove", checked_remove)
    save_at(path, 1, 2, keep=1)
    assert len(checked) == 3
    assert steps(path) == [2]


def test_a_failed_checkpoint_names_the_step_from_which_training_would_continue(small_disk, caplog):
    train(small_disk, 1, 2, size=100_000)
    state = new_state(small_disk, size=100_000)
    loop = state.steps(9)
    next(loop)
    state.save()
    next(loop)
    (warning,) = warnings_in(caplog)
    assert "No space left" in warning
    assert "from step 2" in warning
    with pytest.raises(CheckpointError):
        state.close()


def test_a_checkpoint_that_does_not_fit_names_the_cause_and_is_removed(small_disk):
    train(small_disk, 1, 2, size=100_000)
    with pytest.raises(CheckpointError, match="No space left"):
        train(small_disk, 3, size=100_000)
    assert steps(small_disk) == [1, 2]


@pytest.mark.parametrize("fault", ["full", "read-only"])
def test_a_disk_that_cannot_be_written_is_loaded_but_is_an_error_without_a_checkpoint(small_disk, fault, caplog):
    train(small_disk / "run", 2)
    if fault == "full":
        with contextlib.suppress(OSError):
            (small_disk / "ballast").write_bytes(bytes(2**20))
    else:
        subprocess.run(["mount", "-o", "remount,ro", small_disk], check=True)
    assert next(new_state(small_disk / "run").steps(3)) == 2
    assert sum("new ones will fail" in warning for warning in warnings_in(caplog)) == 1
    assert len(os.listdir(small_disk / "run")) == 1
    with pytest.raises(CheckpointError):
        next(new_state(small_disk / "new").steps(3))


@pytest.mark.parametrize("writable", [True, False])
def test_ranks_that_see_different_folders_are_an_error(cluster, tmp_path, writable):
    train(tmp_path / "of-rank-0", 2)

    def start():
        def refuse(*_):
            raise OSError(errno.EROFS, "Read-only file system")

        path_checks.VISIBLE_SECONDS = 0.1
        if not writable:
            root.StorageRoot.write = refuse
        with pytest.raises(StateError) as raised:
            new_state(tmp_path / f"of-rank-{dist.get_rank()}")
        return ending_of(raised.value)

    for ending in cluster.run("ab", start, agents=False):
        assert is_fatal(ending)
        assert re.search("shared storage.*s3://", ending.describe())


@pytest.mark.parametrize("newest", ["original", "copy"])
@pytest.mark.parametrize("name", [".committed", ".metadata", "__0_0.distcp"])
def test_a_read_error_is_retried_and_is_never_damage(tmp_path, monkeypatch, caplog, name, newest):
    train(tmp_path, 1, 2)
    folder = folders(tmp_path)[-1]
    if newest == "copy":
        folder = folder.rename(tmp_path / "best")
    before = contents(tmp_path)
    errors = []
    cat_file = LocalFileSystem.cat_file

    def flaky(self, path, *args, **kwargs):
        if path == str(folder / name) and errors:
            raise errors.pop()
        return cat_file(self, path, *args, **kwargs)

    monkeypatch.setattr(LocalFileSystem, "cat_file", flaky)
    errors += [OSError(errno.EIO, "Input/output error")] * 2
    assert resumed_step(tmp_path) == 2
    errors += [OSError(errno.EIO, "Input/output error")] * 99
    for read in (new_state, raylaunch.State.peek):
        with pytest.raises(CheckpointError, match="Input/output error"):
            read(tmp_path)
    assert contents(tmp_path) == before
    assert warnings_in(caplog) == []


@pytest.mark.parametrize("fault", ["short reply", "unmounted while listing", "unmounted while reading"])
def test_an_outage_that_looks_like_a_truncated_or_missing_file_is_no_damage(tmp_path, monkeypatch, fault):
    path = tmp_path / "run"
    train(path, 1, 2)
    cat_file = LocalFileSystem.cat_file

    def read(self, file, *args, **kwargs):
        is_data = file.endswith(".distcp")
        if fault == "unmounted while reading" and is_data and path.exists():
            path.rename(tmp_path / "away")
        data = cat_file(self, file, *args, **kwargs)
        if fault == "unmounted while listing":
            path.rename(tmp_path / "away")
        return data[:-1] if is_data else data

    monkeypatch.setattr(LocalFileSystem, "cat_file", read)
    with pytest.raises(CheckpointError):
        new_state(path)


def test_a_restart_does_not_begin_at_step_0_if_the_path_has_vanished(cluster, tmp_path):
    path = tmp_path / "run"

    def start(restart_count):
        os.environ["TORCHELASTIC_RESTART_COUNT"] = str(restart_count)
        state = new_state(path, overhead="no_regular_snapshots")
        loaded_step = state.step
        finish(state, 2)
        return loaded_step

    assert cluster.run("ab", start, 1) == [0, 0]
    for node in cluster.nodes.values():
        node.drop_snapshots()
    path.rename(tmp_path / "away")
    assert any(isinstance(outcome, CheckpointError) for outcome in cluster.run("cb", start, 2))
    assert not path.exists()
    assert cluster.run("ab", start, 0) == [0, 0], "a first generation may use the emptied path"


def test_a_path_that_vanishes_during_training_is_reported(tmp_path, caplog):
    train(tmp_path / "run", 1)
    state = new_state(tmp_path / "run")
    (tmp_path / "run").rename(tmp_path / "away")
    finish(state, 2)
    (warning,) = warnings_in(caplog)
    assert "mount" in warning


# -- paths and URLs --------------------------------------------------------------------------------------------------


class Server(MemoryFileSystem):
    """Parses its URLs as fsspec's file systems for FTP and SFTP do. Its errors quote the password."""

    protocol = "server"
    store: ClassVar[dict] = {}
    pseudo_dirs: ClassVar[list] = [""]
    #: The names of the methods that fail.
    broken: ClassVar[set] = set()
    #: The methods that break as soon as a checkpoint's data is read.
    outage: ClassVar[set] = set()
    password = None

    def __init__(self, password=None, **options):
        super().__init__(**options)
        Server.password = password
        self._fail("connect")

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(infer_storage_options(path)["path"])

    @staticmethod
    def _get_kwargs_from_urls(path):
        return {name: value for name, value in infer_storage_options(path).items() if name == "password"}

    def _fail(self, method):
        if method in self.broken:
            raise ConnectionError(f"login with {self.password!r} failed")

    def ls(self, path, *args, **kwargs):
        self._fail("list")
        return super().ls(path, *args, **kwargs)

    def _open(self, path, *args, **kwargs):
        if path.endswith(".distcp"):
            self._fail("write")
        return super()._open(path, *args, **kwargs)

    def cat_file(self, path, *args, **kwargs):
        if path.endswith(".distcp"):
            self.broken.update(self.outage)
            self._fail("read")
        return super().cat_file(path, *args, **kwargs)

    def rm_file(self, path):
        self._fail("remove")
        super().rm_file(path)


@pytest.fixture
def server():
    fsspec.register_implementation("server", Server, clobber=True)
    yield Server
    Server.store.clear()
    Server.pseudo_dirs[:] = [""]
    Server.broken.clear()
    Server.outage.clear()


@pytest.mark.nightly
@pytest.mark.parametrize("protocol", ["", "file://", "server://user:secret@host"])
@pytest.mark.matrix
def test_any_character_may_occur_in_a_path(tmp_path, server, protocol):
    neighbor = f"{protocol}{tmp_path}/a1"
    save_at(neighbor, 1)
    for name in ("a[1]", "a*", "a?b=c#d %20 e::f@g:ü"):
        save_at(f"{protocol}{tmp_path}/{name}", 2, 3, keep=1)
        assert resumed_step(f"{protocol}{tmp_path}/{name}") == 3
        file_system = server() if "server" in protocol else LocalFileSystem()
        directory = name.replace("%20", " ") if protocol == "file://" else name
        assert len(file_system.ls(f"{tmp_path}/{directory}")) == 1
    assert resumed_step(neighbor) == 1


@pytest.mark.parametrize("password", ["hunter2", "hunter2@%41:x", "hunter2/#?[\\x"])
def test_a_password_is_never_printed_or_stored(server, caplog, password):
    url = f"server://user:{password}@host/run"
    save_at(url, 1, 2)
    assert server.password == password
    printed = []
    for method in ("connect", "list", "write", "read"):
        server.broken.add(method)
        with pytest.raises(CheckpointError, match="login with") as caught:
            train(url, 3)
        server.broken.clear()
        error = caught.value
        while error is not None:
            printed += traceback.format_exception(error)
            error = error.__context__
    server.broken.add("remove")
    save_at(url, 3, keep=1)
    assert "login with" in caplog.messages[-1]
    with pytest.raises(StateError) as caught:
        new_state(f"unknown://user:{password}@host/run")
    assert "hunter2" not in "".join([*printed, str(caught.value), caplog.text])
    assert not any(b"hunter2" in file.getvalue() for file in server.store.values())


@pytest.mark.parametrize("methods", [{"read"}, {"read", "list"}])
@pytest.mark.matrix
def test_an_outage_while_loading_is_no_damage(server, methods):
    train("server://host/run", 1, 2)
    server.outage.update(methods)
    with pytest.raises(CheckpointError):
        new_state("server://host/run")


@pytest.mark.parametrize("damage", ["missing", "truncated"])
def test_damage_is_recognized_at_a_url_with_a_password(server, damage):
    url = "server://user:secret@host/run"
    train(url, 1, 2)
    file = max(name for name in server.store if name.endswith(".distcp"))
    if damage == "missing":
        del server.store[file]
    else:
        server.store[file].truncate(10)
    assert resumed_step(url) == 1


# -- checksums and the format ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [".raylaunch", ".committed", ".metadata", "__0_0.distcp"])
def test_a_flipped_bit_is_found_or_harmless(tmp_path, monkeypatch, caplog, name):
    monkeypatch.setattr(checksums, "BLOCK_BYTES", 1000)
    monkeypatch.setattr(checksums, "BLOCKS_PER_REQUEST", 3)
    train(tmp_path, 1, 2, size=5000)
    assert resumed_step(tmp_path, size=5000) == 2
    file = folders(tmp_path)[-1] / name
    intact = file.read_bytes()
    for position in [*range(0, len(intact), len(intact) // 15), len(intact) - 1]:
        damaged = bytearray(intact)
        damaged[position] ^= 1 << position % 8
        file.write_bytes(damaged)
        caplog.clear()
        if name == ".raylaunch":
            assert resumed_step(tmp_path, size=5000) == 2
        else:
            assert resumed_step(tmp_path, size=5000) == 1
            assert "checksum" in warnings_in(caplog)[0]


@pytest.mark.matrix
def test_without_torchs_crc_a_checkpoint_is_loaded_and_its_damage_is_found(tmp_path, monkeypatch, caplog):
    # In torch 2.9, `set_crc32_options` has this effect. Later, it doesn't reach the thread that writes checkpoints.
    monkeypatch.setattr(torch.serialization, "get_crc32_options", lambda: False)
    train(tmp_path, 1, 2, size=5000)
    assert resumed_step(tmp_path, size=5000) == 2

    file = folders(tmp_path)[-1] / "__0_0.distcp"
    assert b"PK\x07\x08\0\0\0\0" in file.read_bytes()  # A zip entry ends with this signature and its CRC-32.
    file.write_bytes(file.read_bytes().replace(b"little", b"mittle"))
    assert resumed_step(tmp_path, size=5000) == 1
    assert "checksum" in warnings_in(caplog)[0]


@pytest.mark.matrix
def test_a_checkpoint_is_loaded_if_the_program_has_made_mmap_the_default(tmp_path):
    with torch.utils.serialization.config.patch({"load.mmap": True}):
        train(tmp_path, 1, 2)
        assert resumed_step(tmp_path) == 2


class Trap:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (self.path,)


def test_damaged_metadata_is_not_unpickled(tmp_path):
    train(tmp_path, 1)
    file = folders(tmp_path)[0] / ".metadata"
    file.write_bytes(pickle.dumps(Trap(tmp_path / "sprung")).ljust(file.stat().st_size))
    with pytest.raises(StateError, match="checksum"):
        new_state(tmp_path)
    assert not (tmp_path / "sprung").exists()


def tied_model(seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Embedding(301, 300), nn.Linear(300, 301, bias=False))
    model[1].weight = model[0].weight
    return model


def require_plain_load_of_tied_model(path):
    (checkpoint,) = folders(path)
    weight = tied_model(0)[0].weight
    loaded = {"0.weight": torch.zeros_like(weight), "1.weight": torch.zeros_like(weight)}
    dcp.load({"model": loaded}, checkpoint_id=checkpoint)
    assert all(torch.equal(tensor, weight) for tensor in loaded.values())
    assert sum(map(len, contents(checkpoint).values())) < 1.5 * weight.nbytes


def test_tied_weights_are_stored_once_and_plain_dcp_fills_each_key(tmp_path):
    train(tmp_path, 1, entries={"model": tied_model(0)})
    require_plain_load_of_tied_model(tmp_path)


def test_plain_dcp_fills_each_key_of_sharded_tied_weights(cluster, tmp_path):
    def train_sharded():
        model = fully_shard(tied_model(0), mesh=init_device_mesh("cpu", (2,)))
        train(tmp_path / "run", 1, entries={"model": model})
        return True

    assert cluster.run("ab", train_sharded, agents=False) == [True, True]
    require_plain_load_of_tied_model(tmp_path / "run")


def test_a_view_is_stored_without_the_rest_of_its_storage(tmp_path):
    view = torch.arange(1_000_000.0).view(1000, 1000)[5:8, :4].t()
    train(tmp_path, 1, entries={"view": view})
    assert sum(map(len, contents(tmp_path).values())) < 100_000
    assert torch.equal(new_state(tmp_path, entries={"view": torch.zeros(4, 3)})["view"], view)
