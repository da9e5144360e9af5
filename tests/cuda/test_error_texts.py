"""raylaunch recognizes errors of torch by their texts, which a new release may change."""

from __future__ import annotations

import subprocess
import time
from pathlib import Path

import pytest
import torch

from raylaunch._internal.core.coordinator import root_cause
from raylaunch._internal.core.rank import process_group
from raylaunch._internal.failures import classification
from tests.helpers.harness import light_forks

#: The texts that raylaunch knows for each kind of error. Each release of torch must have one of them.
KINDS = {
    "NCCL's watchdog": tuple(classification._WATCHDOG_MESSAGES),
    "NCCL's timeout": root_cause._NCCL_TIMED_OUT,
    "the store's timeout": (root_cause._STORE_TIMED_OUT,),
    "gloo's source files": ("/gloo/",),
    "gloo's lost peer": classification._GLOO_COLLATERAL,
    "gloo's interface": (process_group._NO_ADDRESS,),
    **classification._LOCAL_FAULTS,
}
LIB = Path(torch.__file__).with_name("lib")
LIBRARIES = [LIB / "libc10_cuda.so", LIB / "libtorch_cpu.so", LIB / "libtorch_cuda.so"]
if torch.__version__ >= "2.16":  # its NCCL backend passes on NCCL's own texts
    KINDS["NCCL's RuntimeErrors"] = classification._NCCL_RUNTIME_ERROR
    LIBRARIES.append(LIB.parents[1] / "nvidia/nccl/lib/libnccl.so.2")


@pytest.mark.parametrize("kind", KINDS)
def test_torch_contains_a_known_text(kind):
    assert subprocess.run(["grep", "-qF", "\n".join(KINDS[kind]), *LIBRARIES]).returncode == 0


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("code", "name", "is_collateral"),
    [(1, "ncclUnhandledCudaError", False), (6, "ncclRemoteError", True)],
)
@pytest.mark.usefixtures("asynchronous_gpus")
def test_the_watchdogs_reason_is_reported(start, nodes, code, name, is_collateral):
    def train():
        one = torch.tensor([1.0], device="cuda")
        torch.distributed.all_reduce(one)
        nodes["four"].inject("ncclCommGetAsyncError", code)
        torch.distributed.all_reduce(one)
        time.sleep(1000)

    ending = start(train, **light_forks()).error().root_cause.ending
    assert name in ending.message
    assert ending._cause.is_collateral is is_collateral


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("code", "name", "details"),
    [(2, "ncclSystemError", ("No space left", "--shm-size")), (3, "ncclInternalError", ("internal error",))],
)
def test_an_error_of_nccl_on_all_ranks_is_shown(start, nodes, capfd, caplog, *, code, name, details):
    def train():
        torch.distributed.all_reduce(torch.tensor([1.0], device="cuda"))

    nodes["four"].inject("ncclCommInitRankConfig", code)
    summary = start(train, num_workers=2, max_restarts=1, **light_forks()).error().message
    assert all(detail in summary for detail in details), summary
    assert "lost a peer" not in summary
    assert name in capfd.readouterr().err + caplog.text
