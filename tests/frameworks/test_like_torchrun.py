"""Scripts that could tell that they were forked print the same under torchrun and raylaunch, also after a restart."""

from __future__ import annotations

import json
import textwrap

import pytest

from tests.helpers.command_lines import CommandLine
from tests.helpers.harness import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.frameworks]

SHOW_SETTINGS = """
import torch
import torch.distributed as dist
print(torch.get_num_threads(), dist.get_debug_level(), torch.backends.cuda.matmul.allow_tf32)
"""
SETTINGS = """
import os
os.environ["OMP_NUM_THREADS"] = os.environ["MKL_NUM_THREADS"] = "2"
os.environ["TORCH_DISTRIBUTED_DEBUG"] = "DETAIL"
os.environ["TORCH_ALLOW_TF32_CUBLAS_OVERRIDE"] = "1"
"""
SCRIPTS = {
    "variables at the top": SETTINGS + SHOW_SETTINGS,
    "variables in another module": "import settings" + SHOW_SETTINGS,
    "variables that depend on the rank": """
        import os
        odd = int(os.environ["RANK"]) % 2
        os.environ["TORCH_DISTRIBUTED_DEBUG"] = "INFO" if odd else "OFF"
        import torch.distributed as dist
        print(dist.get_debug_level())
        """,
    "a variable for a lazy import, and a relative path": """
        import os
        import logging, torch
        os.environ["TORCHDYNAMO_VERBOSE"] = str(1)
        torch.optim.SGD([torch.ones(1)])
        print(torch._dynamo.config.verbose, os.path.exists("out/torch.log"), logging.getLogger("torch").level)
        """,
    "a library that reads the rank": """
        import torch
        from lightning.pytorch.utilities import rank_zero_only
        print(rank_zero_only(lambda: "on rank 0")())
        """,
    "a class from a spawned child": """
        from typing import NamedTuple
        import torch
        class Sample(NamedTuple):
            x: int
        def collate(batch):
            return Sample(*batch)
        if __name__ == "__main__":
            options = {"num_workers": 1, "multiprocessing_context": "spawn", "collate_fn": collate}
            print(list(torch.utils.data.DataLoader(range(2), **options)))
        """,
}
#: Makes a step. The first generation then waits for the test, and fails.
END = """
if __name__ == "__main__":
    import os, pathlib, time, torch
    torch.optim.SGD([torch.ones(1)]).step()
    print("end of attempt", os.environ["TORCHELASTIC_RESTART_COUNT"])
    pathlib.Path("out", os.environ["RANK"]).touch()
    while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        if os.path.exists("out/fail"):
            os._exit(1)
        time.sleep(0.05)
"""


def spares_have_imported(folder) -> bool:
    journals = folder.glob("logs/*/latest/journal.jsonl")
    lines = [json.loads(line) for one in journals for line in one.read_text().splitlines(True) if line.endswith("\n")]
    return sum(line.get("event") == "WorkerReady" for line in lines) == 6  # 2 ranks, and 2 spares twice


def logged_lines(folder, rank: int) -> list[str]:
    """Read a rank's log files, because the console of torchrun 2.13 may insert a prefix in the middle of a line."""
    torchruns_logs = folder.glob(f"logs/*/attempt_*/{rank}/stdout.log")
    logs = sorted([*torchruns_logs, *folder.glob(f"logs/*/latest/generation_*/{rank}/stdout.log")])
    return [line for log in logs for line in log.read_text().splitlines()]


def printed(cluster, folder, script, *options, ours):
    """Return the lines that each rank has printed."""
    folder.mkdir()
    (folder / "settings.py").write_text(SETTINGS)
    (folder / "train.py").write_text(textwrap.dedent(script) + END)
    line = ["--nproc-per-node=2", "--max-restarts=1", "--tee=1", "--log-dir=logs", *options, "train.py"]
    module = ("raylaunch", "run") if ours else ("torch.distributed.run",)
    run = CommandLine(cluster, folder, line, module=module, TORCH_LOGS="recompiles", TORCH_LOGS_OUT="out/torch.log")
    try:
        run.wait_for("0"), run.wait_for("1")
        eventually(lambda: run.stdout.count("end of attempt") == 2, "the output has arrived")
        eventually(lambda: not ours or spares_have_imported(folder), "the spares have imported")
        (run.out / "fail").touch()
        assert run.exit_code() == 0, run.stderr
    finally:
        (run.out / "fail").touch()
        run.end()
    assert "could not import" not in run.stderr
    return [logged_lines(folder, rank) for rank in range(2)]


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_prints_the_same_as_under_torchrun(one_node, tmp_path, name):
    script = SCRIPTS[name]
    expected = printed(None, tmp_path / "torchrun", script, "--standalone", ours=False)
    assert [len(lines) for lines in expected] == [4, 4]
    preload = ["--preload=lightning"] if "lightning" in script else []
    assert printed(one_node, tmp_path / "raylaunch", script, *preload, ours=True) == expected
