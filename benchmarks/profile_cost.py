"""Measures what `raylaunch profile` costs the ranks of a deep model, and how long the command takes.

    python -m benchmarks.profile_cost --ranks 2

The model is a narrow Llama with 32 layers, and each step has 8 micro-batches. The benchmark needs Transformers.
"""

import argparse
import gzip
import json
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil

#: The number of steps that are awaited before and after the profile.
MEASURED_STEPS = 5


def train() -> None:
    import torch
    import torch.distributed as dist
    from transformers import LlamaConfig, LlamaForCausalLM

    dist.init_process_group("gloo")
    sizes = {"vocab_size": 256, "hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2}
    model = torch.nn.parallel.DistributedDataParallel(LlamaForCausalLM(LlamaConfig(num_hidden_layers=32, **sizes)))
    optimizer = torch.optim.AdamW(model.parameters())
    while True:
        started = time.monotonic()
        for _ in range(8):
            tokens = torch.randint(256, (2, 16))
            model(tokens, labels=tokens).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if dist.get_rank() == 0:
            peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            with open("steps", "a") as file:
                print(time.monotonic() - started, psutil.Process().memory_info().rss, peak_bytes, file=file)


def read_steps(file: Path) -> list[list[float]]:
    return [list(map(float, line.split())) for line in file.read_text().splitlines()]


def wait_for_steps(file: Path, run: subprocess.Popen[bytes]) -> list[list[float]]:
    count = len(read_steps(file)) + MEASURED_STEPS
    while len(steps := read_steps(file)) < count:
        if run.poll() is not None:
            sys.exit("the run has ended")
        time.sleep(0.2)
    return steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--train", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.train:
        train()

    raylaunch = [sys.executable, "-m", "raylaunch"]
    run_id = f"profile-cost-{time.time_ns()}"
    options = ["--standalone", "--no-use-gpu", f"--nproc-per-node={arguments.ranks}", f"--rdzv-id={run_id}"]
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "steps")
        file.touch()
        with subprocess.Popen([*raylaunch, "run", *options, __file__, "--train"], cwd=folder) as run:
            try:
                before = wait_for_steps(file, run)
                started = time.monotonic()
                result = json.loads(subprocess.check_output([*raylaunch, "profile", run_id, "--json"], cwd=folder))
                command_seconds = time.monotonic() - started
                after = wait_for_steps(file, run)[len(before) :]
            finally:
                run.terminate()
        trace = gzip.decompress(Path(result["ranks"][0]["trace"]).read_bytes())

    for name, steps in (("before", before[1:]), ("with a profile", after)):
        longest = max(seconds for seconds, _, _ in steps)
        _, last_bytes, peak_bytes = steps[-1]
        memory = f"{peak_bytes / 1e6:.0f} MB at most and {last_bytes / 1e6:.0f} MB at the end"
        print(f"{name}: the longest step takes {longest:.1f} s, and rank 0 has {memory}")
    print(f"the command takes {command_seconds:.0f} s for {result['steps']} steps")
    print(f"rank 0's trace has {len(trace) / 1e3:.0f} kB")


if __name__ == "__main__":
    main()
