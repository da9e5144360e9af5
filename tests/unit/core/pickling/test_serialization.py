"""What ranks get of the driver's script and of its arrays, and what comes back. Without a cluster."""

from __future__ import annotations

import io
import json
import linecache
import multiprocessing
import os
import pickle
import re
import subprocess
import sys
import traceback
import tracemalloc
from pathlib import Path

import cloudpickle
import numpy as np
import pytest
import torch

import raylaunch
from raylaunch._client import Client, CostMeter
from raylaunch._internal.core.pickling.pickled_call import load
from raylaunch._internal.core.pickling.serialization import pack
from raylaunch._internal.core.rank import cpu_pickler
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_options import Options

pytestmark = pytest.mark.matrix

SCRIPT = Path(__file__).with_name("one_file_cases.py")


@pytest.fixture(scope="module")
def errors():
    return json.loads(subprocess.run([sys.executable, SCRIPT], stdout=subprocess.PIPE, check=True).stdout)


@pytest.mark.slow
@pytest.mark.parametrize("case", re.findall(r"^def (case_\w+)", SCRIPT.read_text(), re.MULTILINE))
def test_the_script(errors, case):
    assert errors[case] is None, errors[case]


@pytest.mark.parametrize("isolation", ["actor", "process"])
@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize(("count", "rows"), [(1, 0), (200, 1000), (1, 2**16)])
def test_arrays_are_private_and_writable(count, rows, order, isolation):
    images = [np.ones((rows, 100), np.uint8, order=order) for _ in range(count)]
    for image, copy in zip(images, as_argument(images, isolation), strict=True):
        copy += 1
        assert np.array_equal(copy, image + 1)


@pytest.mark.nightly
def test_rays_option_for_tensors_works_before_ray_is_started():
    program = """
import torch
from raylaunch._internal.core.pickling.serialization import pack
from raylaunch._internal.options.run_options import Options
assert len(pack(Options(print, args=(torch.ones(2**20),))).data) < 2**20
"""
    environ = {**os.environ, "RAY_ENABLE_ZERO_COPY_TORCH_TENSORS": "1"}
    subprocess.run([sys.executable, "-c", program], env=environ, check=True)


def as_argument(value, isolation="actor"):
    packed = pack(Options(lambda argument: argument, args=(value,), isolation=isolation))
    call, _ = load(io.BytesIO(packed.data), buffers=packed.buffers)
    return call()


def as_result(value):
    return pickle.loads(cpu_pickler.dumps(cloudpickle, value))


@pytest.mark.parametrize("transfer", [as_argument, lambda value: as_argument(value, "process"), as_result])
@pytest.mark.parametrize("width", [0, 4, 2**16])
def test_views_keep_sharing_a_private_copy_of_their_storage(transfer, width):
    table = torch.rand(8, width)
    views = [*table, table.T, torch.nn.Parameter(table), table.view(torch.int32), table.view(torch.uint32)]

    *copies, other = transfer([*views, torch.ones(3, dtype=torch.bfloat16)])

    torch.testing.assert_close(copies, views, check_stride=True)
    assert other.tolist() == [1, 1, 1]
    assert len({copy.untyped_storage().data_ptr() for copy in copies}) == 1
    copies[0].fill_(2)
    assert (table < 1).all()
    for tensor in (table, other):
        tensor.untyped_storage().resize_(0)  # FSDP frees parameters in this way.


def test_a_large_tensor_reaches_an_actor_without_temporary_copies():
    tensor = torch.ones(2**23)
    tracemalloc.start()
    as_argument(tensor)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < tensor.nbytes / 2


@pytest.mark.slow
def test_objects_for_related_processes_are_refused():
    with multiprocessing.get_context("spawn").Manager() as manager:
        for value in (manager.dict(), {"nested": manager.Queue()}, multiprocessing.Pipe()):
            with pytest.raises(ConfigError, match=r"args\[0\]"):
                as_argument(value)


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["actor", "process"])
def test_objects_with_the_drivers_rank_are_refused(isolation):
    context = raylaunch.get_context()
    model = torch.nn.Linear(1, 1)
    model.context = context
    values_by_culprit = {
        "Context": [context, lambda: context.rank, context.report, model, type("Settings", (), {"context": context})],
        "Client": [Client()],
        "CostMeter": [CostMeter()],
        "State": [raylaunch.State({"model": model})],
    }
    for culprit, values in values_by_culprit.items():
        for value in values:
            with pytest.raises(ConfigError, match=f"{culprit}.*inside train_fn"):
                pack(Options(print, args=(value,), isolation=isolation))

    pack(Options(print, args=(raylaunch.get_context, raylaunch.Context, raylaunch.State), isolation=isolation))


def test_a_traceback_has_the_lines_of_a_notebooks_cell(tmp_path):
    cell = str(tmp_path / "3055603812.py")
    lines = ["def train():\n", "    mean_loss = 1 / 0\n"]
    namespace = {}
    exec(compile("".join(lines), cell, "exec"), namespace)
    linecache.cache[cell] = (0, None, lines, cell)
    packed = pack(Options(namespace["train"]))
    del linecache.cache[cell]

    call, _ = load(io.BytesIO(packed.data))
    with pytest.raises(ZeroDivisionError) as raised:
        call()
    assert "mean_loss" in "".join(traceback.format_exception(raised.value))
