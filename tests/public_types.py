"""The types that a user's editor sees. `make types` checks this file, and nothing runs it.

A line with an ignored error shows a mistake that must be found, because mypy also reports an unused ignore.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from typing_extensions import assert_type

import raylaunch
from raylaunch import distutils, testing, torchrun
from raylaunch.state import Loader


def train() -> float:
    return 0.5


def results_have_the_return_type_of_the_function(cluster: testing.LocalCluster) -> None:
    result = raylaunch.run(train, num_workers=2)
    assert_type(result, raylaunch.RunResult[float])
    assert_type(result[0], float)
    assert_type(result[1:], tuple[float, ...])
    assert_type(list(result), list[float])
    assert_type(cluster.start_run(train).result()[0], float)
    assert_type(raylaunch.elastic.ElasticLauncher()(train), list[float])


def type_arguments_are_optional(result: raylaunch.RunResult, run: testing.BackgroundRun) -> None:
    assert_type(result[0], Any)
    assert_type(run.result()[0], Any)


def the_callback_receives_a_report() -> None:
    raylaunch.run(train, on_report=lambda report: assert_type(report, raylaunch.Report))


def the_context_has_a_torch_device() -> None:
    context = raylaunch.get_context()
    assert_type(context.rank, int)
    assert_type(context.device, torch.device)
    assert_type(context.device.type, str)  # This check fails if torch's own types are ignored.


def loops_yield_numbers_and_batches(model: torch.nn.Module, dataset: torch.utils.data.TensorDataset) -> None:
    with raylaunch.State({"model": model}) as state:
        assert_type(state.steps(10), Iterator[int])
        assert_type(state.epochs(10), Iterator[int])
        loader = state.loader(dataset, global_batch_size=8)
        assert_type(loader, Loader)
        # As in torch's DataLoader, a batch may be anything that `collate_fn` returns.
        assert_type(iter(loader), Iterator[tuple[int, Any]])
        assert_type(loader.endless(), Iterator[Any])


def collectives_keep_the_type(tensor: torch.Tensor) -> None:
    assert_type(distutils.all_reduce(tensor), torch.Tensor)
    assert_type(distutils.all_gather(tensor), list[torch.Tensor])
    assert_type(distutils.all_gather_objects("host"), list[str])
    distutils.broadcast_object_list([], src=0, device=raylaunch.get_context().device)


def wrong_arguments_are_errors(state: raylaunch.State) -> None:
    raylaunch.run(train, num_worker=2)  # type: ignore[call-arg]
    raylaunch.run(train, use_gpu="yes")  # type: ignore[arg-type]
    raylaunch.Timeouts(stopp=2)  # type: ignore[call-arg]
    state.loader([1, 2], global_batch_size=2, group="dp")  # type: ignore[arg-type]
    torchrun.LaunchConfig(min_nodes="1", max_nodes=1, nproc_per_node=1)  # type: ignore[arg-type]


def misspelled_names_are_errors() -> None:
    raylaunch.getcontext()  # type: ignore[attr-defined]
    raylaunch.state.DataLoader()  # type: ignore[attr-defined]
    testing.Cluster()  # type: ignore[attr-defined]
    torchrun.Config()  # type: ignore[attr-defined]
