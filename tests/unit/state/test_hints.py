"""The hints for Linux must take effect, change no data, and be harmless where they are refused."""

import ctypes
import mmap
import os
import resource
import zlib
from unittest import mock

import pytest
import torch

import raylaunch
from raylaunch.state._saving.checkpoints import hints
from raylaunch.state._saving.checkpoints.checksums import BLOCK_BYTES, CommitMarker
from raylaunch.state._saving.checkpoints.directories import COMMIT_MARKER

PAGES = 1024


def save(path, values):
    with raylaunch.State({"values": values}, path=path) as state:
        state.save()


def page_faults():
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt


def test_a_populated_tensor_keeps_its_values_and_is_filled_without_page_faults():
    memory = mmap.mmap(-1, PAGES * mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
    try:
        memory.madvise(hints._MADV_POPULATE_WRITE, 0, mmap.PAGESIZE)
    except OSError:
        pytest.skip("needs Linux 5.14")
    memory[64:68] = b"kept"
    with hints.populating([torch.frombuffer(memory, dtype=torch.uint8, offset=64)]):
        pass

    faults_before = page_faults()
    memory[:: mmap.PAGESIZE] = bytes(PAGES)
    assert page_faults() - faults_before < PAGES / 10
    assert memory[64:68] == b"kept"


def test_the_disk_gets_a_large_file_before_the_file_is_complete(tmp_path, monkeypatch):
    sizes = []

    def start_writeback(descriptor, *arguments):
        sizes.append(os.fstat(descriptor).st_size)
        assert ctypes.CDLL(None).sync_file_range(descriptor, *arguments) == 0

    monkeypatch.setattr(hints, "_libc", mock.Mock(sync_file_range=start_writeback))
    save(tmp_path, torch.ones(3 * hints.WRITEBACK_BYTES, dtype=torch.uint8))
    assert [size // hints.WRITEBACK_BYTES for size in sizes] == [1, 2, 3]


@pytest.mark.parametrize("system", ["Linux", "a kernel that refuses", "another system"])
def test_a_large_tensor_is_restored_and_has_the_checksums_of_zlib(tmp_path, monkeypatch, system):
    if system != "Linux":
        refusing = mock.Mock(**{"madvise.return_value": -1, "sync_file_range.return_value": -1})
        monkeypatch.setattr(hints, "_libc", None if system == "another system" else refusing)
    values = torch.randn(1100, 2000)
    save(tmp_path, values)

    for target in (torch.empty(1100, 2000), torch.empty(2000, 1100).T, torch.empty(1100, 4000)[:, ::2]):
        raylaunch.State.load(tmp_path, {"values": target})
        assert torch.equal(target, values)

    (file,) = tmp_path.glob("*/*.distcp")
    data = file.read_bytes()
    marker = CommitMarker.decode(file.with_name(COMMIT_MARKER).read_bytes())
    blocks = [zlib.crc32(data[start : start + BLOCK_BYTES]) for start in range(0, len(data), BLOCK_BYTES)]
    assert marker.files[file.name].blocks == blocks
