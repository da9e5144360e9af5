"""Trainings in mixed precision lose a rank, and end with the weights of a training that doesn't use raylaunch."""

from __future__ import annotations

import pytest

import raylaunch
from tests.gpu.programs import assert_resumed_exactly

#: cuBLAS is deterministic only with this variable.
DETERMINISM = {"CUBLAS_WORKSPACE_CONFIG": ":4096:8"}


def compare(name, folder):
    from tests.gpu import mixed_precision

    return mixed_precision.compare(name, folder)


@pytest.mark.parametrize(
    "name",
    [
        "fsdp2",
        "trainer_fp16",
        pytest.param("trainer_lora_bf16", marks=pytest.mark.nightly),
        pytest.param("lightning_fp16", marks=pytest.mark.nightly),
    ],
)
def test_a_killed_rank_changes_no_weight(two_nodes, tmp_path, caplog, name):
    caplog.set_level("INFO", logger="raylaunch")
    # Forks share the libraries' imports, which take longer than the trainings.
    options = {"isolation": "process", "preload": ["tests.gpu.mixed_precision"], "env": DETERMINISM}
    result = raylaunch.run(compare, args=(name, tmp_path), num_workers=2, use_gpu=True, **options)

    assert result.restart_count == 1
    assert "continuing from the snapshot" in caplog.text
    assert_resumed_exactly(result)
