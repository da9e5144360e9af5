"""Records that are written from a template, or read directly, are interchangeable with those of torch."""

import io
import zipfile

import pytest
import torch
from torch.utils.serialization import config

from raylaunch.state._saving.checkpoints import records

pytestmark = pytest.mark.matrix

KINDS = {
    "matrix": lambda: torch.randn(8, 33),
    "transposed": lambda: torch.randn(33, 8).t(),
    "scalar": lambda: torch.randn(()),
    "bfloat16": lambda: torch.randn(5).bfloat16(),
    "float8": lambda: torch.randn(5).to(torch.float8_e4m3fn),
    "bool": lambda: torch.rand(70) > 0.5,
    "channels_last": lambda: torch.randn(2, 3, 4, 4).contiguous(memory_format=torch.channels_last),
    "complex": lambda: torch.randn(4, dtype=torch.complex64),
    "conjugate": lambda: torch.randn(4, dtype=torch.complex64).conj(),
    "negative": lambda: torch.randn(1, dtype=torch.complex64).conj().imag,
    "empty": lambda: torch.randn(0, 3),
    "empty view": lambda: torch.randn(4, 3)[2:2],
    "column": lambda: torch.randn(1, 7)[:, 2:3],
    "expanded": lambda: torch.randn(4).expand(3, 4),
    "overlapping": lambda: torch.randn(4).as_strided((2, 2), (1, 1)),
    "view": lambda: torch.randn(9)[2:5],
    "large view": lambda: torch.randn(3, 600, 600)[1].t(),
    "large view with gaps": lambda: torch.randn(600, 1200)[:, ::2],
    "large": lambda: torch.randn(records.SMALL_TENSOR_BYTES // 4 + 1),
}


def written(tensors):
    stream = io.BytesIO()
    writer = records.RecordWriter(stream)
    spans = []
    for tensor in tensors:
        start = stream.tell()
        writer.write(tensor)
        spans.append(range(start, stream.tell()))
    return stream, spans


def is_same(first, second):
    return first.dtype == second.dtype and torch.equal(first.to(torch.complex128), second.to(torch.complex128))


def require_torch_to_load(tensors):
    stream, spans = written(tensors)
    for tensor, span in zip(tensors, spans, strict=True):
        record = stream.getvalue()[span.start : span.stop]
        assert zipfile.ZipFile(io.BytesIO(record)).testzip() is None
        loaded = torch.load(io.BytesIO(record))
        assert is_same(loaded, tensor)
        assert loaded.stride() in (tensor.stride(), tensor.clone().stride())
        assert loaded.untyped_storage().nbytes() <= tensor.nbytes


@pytest.fixture
def tensors():
    torch.manual_seed(0)
    return [make() for _ in range(records.SAVES_BEFORE_TEMPLATE + 2) for make in KINDS.values()]


def test_torch_loads_each_written_record(tensors):
    require_torch_to_load(tensors)


def test_a_template_that_fails_its_trial_is_not_used(tensors, monkeypatch):
    find = records._find_entry
    monkeypatch.setattr(records, "_find_entry", lambda *args: (find(*args)[0] - 1, find(*args)[1]))
    require_torch_to_load(tensors)


@pytest.mark.slow
def test_each_record_is_read_whatever_the_layout_of_its_target(tensors):
    stream, spans = written(tensors)
    reader = records.RecordReader()
    for tensor, span in zip(tensors, spans, strict=True):
        plain = torch.empty(tensor.shape, dtype=tensor.dtype)
        for out in (None, torch.empty_like(tensor), plain, plain.conj(), torch.empty(tensor.shape, dtype=torch.int32)):
            assert is_same(reader.read(stream, span, out=out), tensor)


@pytest.mark.slow
@pytest.mark.parametrize(
    "setting", [{"save.compute_crc32": False}, {"save.storage_alignment": 4096}, {"load.mmap": True}], ids=str
)
def test_records_are_read_whatever_the_programs_settings_for_torchs_files(tensors, setting):
    with config.patch(setting):
        stream, spans = written(tensors)
        reader = records.RecordReader()
        for tensor, span in zip(tensors, spans, strict=True):
            assert is_same(reader.read(stream, span, out=None), tensor)


def test_torch_handles_only_a_few_of_many_equal_layouts(monkeypatch):
    calls = []
    for name in ("save", "load"):
        function = getattr(torch, name)
        monkeypatch.setattr(torch, name, lambda *args, call=function, **more: calls.append(1) or call(*args, **more))
    tensors = [torch.full((3, 5), float(index)) for index in range(100)]
    stream, spans = written(tensors)
    reader = records.RecordReader()
    for tensor, span in zip(tensors, spans, strict=True):
        out = torch.empty(3, 5)
        assert reader.read(stream, span, out=out) is out
        assert torch.equal(out, tensor)
    assert len(calls) < 10


def test_autograd_notices_that_a_target_has_been_overwritten():
    stream, (span,) = written([torch.zeros(3)])
    weight = torch.ones(3, requires_grad=True)
    loss = weight.square().sum()
    records.RecordReader().read(stream, span, out=weight.detach())
    with pytest.raises(RuntimeError, match="inplace"):
        loss.backward()
