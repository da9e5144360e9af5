"""A function can't use accelerators other than GPUs, and their masks describe one machine."""

from __future__ import annotations

import pytest

import raylaunch
from raylaunch import _client as client
from raylaunch._internal.core.system.inheritance import DriverVariables
from raylaunch.torchrun import LaunchConfig, elastic_launch


@pytest.mark.parametrize("name", ["NPU", "HPU", "TPU", "neuron_cores"])
@pytest.mark.parametrize(
    "start",
    [
        lambda options: raylaunch.run(print, **options),
        lambda options: client.connect(**options),  # `TorchTrainer.fit` begins with this call.
        lambda options: raylaunch.elastic.ElasticLauncher("cpu", run_options=options)(print),
        lambda options: elastic_launch(LaunchConfig(1, 1, 1, **options), print)(),
    ],
)
def test_a_function_is_refused(start, name):
    with pytest.raises(raylaunch.ConfigError, match=f"{name}.*raylaunch run"):
        start({"resources_per_worker": {name: 1}})


@pytest.mark.parametrize(
    "name",
    [
        "ASCEND_RT_VISIBLE_DEVICES",
        "HABANA_VISIBLE_MODULES",
        "TPU_VISIBLE_CHIPS",
        "NEURON_RT_VISIBLE_CORES",
        "ZE_AFFINITY_MASK",
    ],
)
def test_a_mask_stays_on_the_drivers_machine(name):
    variables = DriverVariables(current={name: "2,3"}, node={})
    assert variables.inheritance(["*"], is_local=True).changes == {name: "2,3"}
    assert variables.inheritance(["*"], is_local=False).changes == {}
