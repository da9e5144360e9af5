"""A launcher may start a program several times, and each copy would then start a run."""

import pytest

import raylaunch
from raylaunch._internal.core.driver.script_mistakes import refuse_further_copy
from raylaunch._internal.core.system.env import JOB_DIRECTORY, RUNS_SCRIPT

SRUN = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_PROCID": "1"}
TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "RANK": "1"}
FUNCTION = {**TORCHRUN, "RAYLAUNCH_AGENT": "/agent"}


@pytest.mark.parametrize(
    ("environ", "launcher"), [(SRUN, "srun"), (TORCHRUN, "torchrun"), ({**FUNCTION, RUNS_SCRIPT: "1"}, "raylaunch run")]
)
def test_a_further_copy_is_refused(environ, launcher, monkeypatch):
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(raylaunch.ConfigError, match=f"{launcher}.* copy 1"):
        raylaunch.run(print, num_workers=1)


@pytest.mark.parametrize(
    "environ",
    [
        pytest.param({**SRUN, "SLURM_PROCID": "0"}, id="only the first task may start a run"),
        pytest.param({**SRUN, **TORCHRUN, "RANK": "0"}, id="only the first rank may start a run"),
        pytest.param({"SLURM_ARRAY_TASK_ID": "3", "SLURM_STEP_NUM_TASKS": "1", "SLURM_PROCID": "0"}, id="an array"),
        pytest.param({**SRUN, JOB_DIRECTORY: "/job"}, id="the head of a job's cluster"),
        pytest.param({**SRUN, "RAY_RAYLET_PID": "71"}, id="a job on a Ray that srun has started"),
        pytest.param(FUNCTION, id="a function's rank"),
        pytest.param({**SRUN, "RAYLAUNCH_ALLOW": "context,copies"}, id="a sweep"),
    ],
)
def test_other_programs_pass(environ):
    assert refuse_further_copy(environ) is None
