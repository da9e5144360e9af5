"""The comparison of samples leaves the files of a data set as a plain `DataLoader` would, and refuses no second job.

Each function of `KINDS` runs in a folder of source files, and returns a function that loads a sample.
"""

from __future__ import annotations

import contextlib
import dbm.dumb
import fcntl
import functools
import http.client
import http.server
import logging
import mmap
import multiprocessing
import os
import shelve
import shutil
import signal
import sqlite3
import subprocess
import tarfile
import tempfile
import threading
import urllib.request
import wave
import zipfile
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset

import raylaunch

LENGTH = 16
KINDS = []


def kind(function):
    KINDS.append(pytest.param(function, id=function.__name__))


def nightly_kind(function):
    KINDS.append(pytest.param(function, id=function.__name__, marks=pytest.mark.nightly))


def source(index):
    return Path("sources", str(index))


def row(index):
    return np.frombuffer(source(index).read_bytes(), np.uint8)


def cached(write, read=Path.read_bytes, suffix=""):
    """Return a function that calls `write` if a sample's file is missing, and then reads that file."""

    def load(index):
        file = Path("cache", f"{index}{suffix}")
        if not file.exists():
            write(file, index)
        return read(file)

    return load


def before_reading(effect):
    return lambda index: (effect(index), row(index))[1]


class Cleaning(Dataset):
    """Takes any error for a damaged source, which it deletes if `deletes`, and yields a substitute."""

    def __init__(self, load, *, deletes):
        self.load = load
        self.deletes = deletes

    def __len__(self):
        return LENGTH

    def __getitem__(self, index):
        try:
            return list(bytes(self.load(index)))
        except Exception:
            if self.deletes:
                source(index).unlink()
            return [0] * 4


@kind
def spectrograms_in_numpy_files(stack):
    return cached(lambda file, index: np.save(file, row(index)), np.load, ".npy")


@nightly_kind
def raw_features(stack):
    return cached(lambda file, index: row(index).tofile(file))


@kind
def latents_in_torch_files(stack):
    return cached(lambda file, index: torch.save(row(index).tolist(), str(file)), torch.load)


@nightly_kind
def resampled_audio(stack):
    def write(file, index):
        with wave.open(str(file), "wb") as audio:
            audio.setparams((1, 1, 8000, 0, "NONE", ""))
            audio.writeframes(row(index))

    return cached(write, lambda file: file.read_bytes()[-4:])


@kind
def clips_from_zip_files(stack):
    def unpack(folder, index):
        with zipfile.ZipFile("clips.zip") as archive:
            archive.extract(f"sources/{index}", folder)

    if not Path("clips.zip").exists():
        shutil.make_archive("clips", "zip", base_dir="sources")
    return cached(unpack, lambda folder: (folder / "sources" / folder.name).read_bytes())


@nightly_kind
def one_shard_on_the_disk(stack):
    def fetch(folder, index):
        for other in Path("cache").iterdir():
            shutil.rmtree(other)
        folder.mkdir()
        with tarfile.open("shards.tar") as archive:
            (folder / "row").write_bytes(archive.extractfile(f"sources/{index}").read())

    if not Path("shards.tar").exists():
        shutil.make_archive("shards", "tar", base_dir="sources")
    return cached(fetch, lambda folder: (folder / "row").read_bytes())


@kind
def atomic_copies(stack):
    def copy(file, index):
        with tempfile.NamedTemporaryFile(dir="cache", delete=False) as temporary:
            temporary.write(row(index))
        os.replace(temporary.name, file)

    return cached(copy)


@kind
def links(stack):
    return cached(lambda file, index: (os.link if index % 2 else os.symlink)(source(index).absolute(), file))


@kind
def times_for_an_eviction(stack):
    return before_reading(lambda index: os.utime(source(index)))


@kind
def repaired_permissions(stack):
    return before_reading(lambda index: source(index).chmod(0o600))


@kind
def transcoding_by_subprocess(stack):
    return cached(lambda file, index: subprocess.run(["cp", source(index), file], check=True))


@kind
def transcoding_by_shell(stack):
    return cached(lambda file, index: os.system(f"cp {source(index)} {file}"))


@nightly_kind
def transcoding_by_posix_spawn(stack):
    return cached(lambda file, index: os.waitpid(os.posix_spawnp("cp", ["cp", source(index), file], os.environ), 0))


@nightly_kind
def decoding_in_a_fork(stack):
    def decode(file, index):
        process = multiprocessing.get_context("fork").Process(target=shutil.copyfile, args=[source(index), file])
        process.start()
        process.join()

    return cached(decode)


@kind
def frames_from_a_running_decoder(stack):
    decoder = stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0))

    def decode(file, index):
        decoder.stdin.write(row(index))
        file.write_bytes(decoder.stdout.read(4))

    return cached(decode)


@kind
def a_signal_for_a_helper(stack):
    helper = stack.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE))
    rank = os.getpid()

    def wake(index):
        os.kill(helper.pid, signal.SIGCONT if os.getpid() == rank else signal.SIGKILL)
        assert helper.poll() is None

    return before_reading(wake)


def serve_sources(stack):
    """Return the address of a server that logs each request in a file."""

    class Handler(http.server.SimpleHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def log_message(self, *_):
            with Path("requests").open("a") as log:
                print(self.path, file=log)

    server = stack.enter_context(http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler))
    threading.Thread(target=server.serve_forever, args=[0.01]).start()
    stack.callback(server.shutdown)
    return f"127.0.0.1:{server.server_port}"


@kind
def downloads(stack):
    address = serve_sources(stack)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def download(index):
        with opener.open(f"http://{address}/{source(index)}") as response:
            return response.read()

    return download


@kind
def downloads_through_a_kept_connection(stack):
    connection = stack.enter_context(contextlib.closing(http.client.HTTPConnection(serve_sources(stack))))
    connection.connect()

    def download(file, index):
        connection.request("GET", f"/{source(index)}")
        file.write_bytes(connection.getresponse().read())

    return cached(download)


def read_through(database, index):
    database.execute("create table if not exists rows (id primary key, data)")
    database.execute("insert or ignore into rows values (?, ?)", (index, row(index).tobytes()))
    database.commit()
    return database.execute("select data from rows where id = ?", [index]).fetchone()[0]


def connect():
    database = sqlite3.connect("cache/rows.db")
    database.execute("pragma synchronous = off")
    return contextlib.closing(database)


@kind
def a_kept_database(stack):
    return functools.partial(read_through, stack.enter_context(connect()))


@nightly_kind
def a_new_database_connection(stack):
    def load(index):
        with connect() as database:
            return read_through(database, index)

    return load


@kind
def a_mapped_cache(stack):
    rows = np.memmap("cache/rows", mode="r+" if Path("cache/rows").exists() else "w+", shape=(LENGTH, 4))

    def load(index):
        if not rows[index].any():
            rows[index] = row(index)
        return rows[index]

    return load


@kind
def a_log_of_the_samples(stack):
    log = stack.enter_context(Path("log").open("ab", buffering=0))
    return before_reading(lambda index: log.write(bytes([index])))


@kind
def a_cache_that_a_thread_fills(stack):
    def fill(file, index):
        thread = threading.Thread(target=torch.save, args=[row(index).tolist(), str(file)])
        thread.start()
        thread.join()

    return cached(fill, torch.load)


@kind
def a_lossy_cache_that_is_written_in_batches(stack):
    pending = {}

    def load(index):
        if Path("cache", str(index)).exists():
            return Path("cache", str(index)).read_bytes()
        pending[index] = row(index) // 2
        if len(pending) == LENGTH:
            for number, data in pending.items():
                data.tofile(f"cache/{number}")
        return row(index)

    return load


@nightly_kind
def a_folder_as_a_lock(stack):
    return before_reading(lambda _: (os.mkdir("lock"), os.rmdir("lock")))


@nightly_kind
def a_file_as_a_lock(stack):
    def copy(file, index):
        with source(index).open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.copyfile(source(index), file)

    return cached(copy)


@nightly_kind
def a_logger_with_a_file(stack):
    handler = stack.enter_context(contextlib.closing(logging.FileHandler("log")))
    return before_reading(lambda index: handler.handle(logging.makeLogRecord({"msg": index})))


@kind
def features_from_a_gpu(stack):
    rank = os.getpid()

    def compute(file, index):
        if os.getpid() != rank:
            raise RuntimeError("Cannot re-initialize CUDA in forked subprocess")
        row(index).tofile(file)

    return cached(compute)


@nightly_kind
def a_shelf(stack):
    shelf = stack.enter_context(shelve.Shelf(dbm.dumb.open("cache/shelf")))
    return lambda index: shelf.setdefault(str(index), row(index).tobytes())


@nightly_kind
def a_queue_of_requests(stack):
    requests = stack.enter_context(contextlib.closing(multiprocessing.SimpleQueue()))

    def load(index):
        assert requests.empty()
        requests.put(index)
        return row(requests.get())

    return load


@nightly_kind
def a_cache_that_is_mapped_for_each_sample(stack):
    file = stack.enter_context(Path("cache/rows").open("a+b"))
    file.truncate(4 * LENGTH)

    def load(index):
        with mmap.mmap(file.fileno(), 0) as rows:
            rows[4 * index : 4 * index + 4] = row(index).tobytes()
        return row(index)

    return load


@nightly_kind
def copies_into_an_open_file(stack):
    cache = stack.enter_context(Path("cache/rows").open("wb"))

    def copy(index):
        with source(index).open() as file:
            os.sendfile(cache.fileno(), file.fileno(), 0, 4)

    return before_reading(copy)


@nightly_kind
def a_manifest_behind_a_copied_descriptor(stack):
    manifest = stack.enter_context(Path("manifest").open("ab"))

    def append(index):
        with os.fdopen(os.dup(manifest.fileno()), "ab") as copy:
            copy.write(bytes([index]))

    def load(index):
        if bytes([index]) not in Path("manifest").read_bytes():
            append(index)
        return row(index)

    return load


@nightly_kind
def reading_into_shared_memory(stack):
    rows = torch.zeros(LENGTH, 4, dtype=torch.uint8).share_memory_().numpy()

    def fill(file, index):
        with source(index).open("rb", buffering=0) as data:
            data.readinto(rows[index])
        rows[index].tofile(file)

    return cached(fill)


@nightly_kind
def a_kept_hdf5_file(stack):
    file = stack.enter_context(pytest.importorskip("h5py").File("cache/rows.h5", "a"))

    def load(index):
        if str(index) not in file:
            file[str(index)] = row(index)
            file.flush()
        return file[str(index)][:]

    return load


@nightly_kind
def new_hdf5_files(stack):
    h5py = pytest.importorskip("h5py")

    def load(index):
        with h5py.File(f"cache/{index}.h5", "a") as file:
            return (file["row"] if "row" in file else file.create_dataset("row", data=row(index)))[:]

    return load


@nightly_kind
def an_lmdb_cache(stack):
    environment = stack.enter_context(pytest.importorskip("lmdb").open("cache", sync=False))

    def load(index):
        with environment.begin(write=True) as transaction:
            transaction.put(bytes([index]), row(index).tobytes(), overwrite=False)
            return transaction.get(bytes([index]))

    return load


@nightly_kind
def thumbnails_by_opencv(stack):
    cv2 = pytest.importorskip("cv2")
    return cached(lambda file, index: cv2.imwrite(file, row(index)[None]), lambda file: cv2.imread(file, 0), ".png")


@nightly_kind
def parquet_files(stack):
    arrow, parquet = pytest.importorskip("pyarrow"), pytest.importorskip("pyarrow.parquet")
    return cached(
        lambda file, index: parquet.write_table(arrow.table({"row": row(index)}), file),
        lambda file: parquet.ParquetFile(file).read(use_threads=False)["row"].to_pylist(),
    )


@nightly_kind
def flac_files(stack):
    soundfile = pytest.importorskip("soundfile")
    return cached(
        lambda file, index: soundfile.write(file, row(index).astype("int16"), 8000),
        lambda file: soundfile.read(file, dtype="int16")[0].tolist(),
        ".flac",
    )


def files(*, with_times=False):
    """Return the mode and the contents of everything in this folder. Of archives and databases, only sizes count."""
    found = {}
    for path in Path().rglob("*"):
        status = path.lstat()
        has_own_times = path.suffix in (".zip", ".tar", ".h5", ".mdb") and not with_times
        contents = path.is_file() and (bool(status.st_size) if has_own_times else path.read_bytes())
        found[path] = (status.st_mode, contents, with_times and status.st_ctime_ns)
    return found


def plain_epoch(create, *, deletes):
    with contextlib.ExitStack() as stack:
        loader = DataLoader(Cleaning(create(stack), deletes=deletes), 8, collate_fn=list)
        return [sample for batch in loader for sample in batch]


def job(path, create, *, epochs, deletes):
    samples = []
    with contextlib.ExitStack() as stack, raylaunch.State({}, path=path) as state:
        dataset = Cleaning(create(stack), deletes=deletes)
        earlier_files = files(with_times=True)
        loader = state.loader(dataset, 8, shuffle=False, collate_fn=list)
        assert files(with_times=True) == earlier_files
        for _ in state.epochs(epochs):
            samples += [sample for _, batch in loader for sample in batch]
    return samples


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_warm", "deletes"),
    [
        pytest.param(False, False, id="cold"),
        pytest.param(True, True, id="warm-deleting", marks=pytest.mark.nightly),
        pytest.param(False, True, id="cold-deleting", marks=pytest.mark.nightly),
        pytest.param(True, False, id="warm", marks=pytest.mark.nightly),
    ],
)
@pytest.mark.parametrize("create", KINDS)
def test_two_jobs_leave_what_a_plain_loader_leaves(tmp_path, monkeypatch, capfd, *, create, is_warm, deletes):
    def outcome(folder, run_epoch):
        for name in ("sources", "cache"):
            (tmp_path / folder / name).mkdir(parents=True)
        monkeypatch.chdir(tmp_path / folder)
        for index in range(LENGTH):
            source(index).write_bytes(bytes([index + 10, 2, 3, 4]))
        if is_warm:
            plain_epoch(create, deletes=deletes)
        return [(run_epoch(epochs), files()) for epochs in (1, 2)]

    expected = outcome("plain", lambda _: plain_epoch(create, deletes=deletes))
    assert expected[0][0][0] in ([10, 2, 3, 4], [5, 1, 1, 2]), "the data set must work without raylaunch"
    assert outcome("state", lambda epochs: job(tmp_path / "saved", create, epochs=epochs, deletes=deletes)) == expected
    assert capfd.readouterr() == ("", "")
