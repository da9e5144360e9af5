"""Training on 16 GPUs as a job on a Ray cluster. Submit the job with rayjob.yaml, slurm.sh or `ray job submit`:

    ray job submit --working-dir examples -- python cluster_job.py --checkpoints /shared/digits

The driver needs scikit-learn for the data. Without GPUs, add `--cpu --workers 2`.
The script connects as `ray.init()` does, and resumes from the latest checkpoint. The job fails if the run fails.
"""

from __future__ import annotations

import argparse
import logging
import sys

import training_template  # The workers find this module in the job's working directory, or in their container image.

import raylaunch


def parse_worker_count(text: str) -> int | tuple[int, int]:
    """Parse a fixed number of workers, such as `4`, or a range, such as `2:4`."""
    minimum, _, maximum = text.partition(":")
    return (int(minimum), int(maximum)) if maximum else int(minimum)


def parse_arguments(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=parse_worker_count, default=16, metavar="N|MIN:MAX", help="number of ranks")
    parser.add_argument("--per-node", type=int, metavar="N", help="exact number of ranks on each node")
    parser.add_argument("--cpus-per-worker", type=int, default=1, metavar="N", help="CPUs for a rank and its loader")
    parser.add_argument("--cpu", action="store_true", help="train on CPUs instead of GPUs")
    parser.add_argument("--checkpoints", required=True, metavar="DIR", help="a directory that all nodes share")
    parser.add_argument("--steps", type=int, default=600)
    return parser.parse_args(arguments)


def main() -> None:
    options = parse_arguments()
    logging.basicConfig(format="%(asctime)s %(message)s")
    logging.getLogger("raylaunch").setLevel(logging.INFO)

    result = raylaunch.run(
        training_template.train,
        args=training_template.load(),
        kwargs={"steps": options.steps, "path": options.checkpoints},
        num_workers=options.workers,
        use_gpu=not options.cpu,
        workers_per_node=options.per_node,
        resources_per_worker={"CPU": options.cpus_per_worker},
    )
    accuracy = result[0]["accuracy"]
    print(f"{result.world_size} workers, {result.restart_count} restarts, {accuracy:.1%} of the images recognized")


if __name__ == "__main__":
    try:
        main()
    except raylaunch.RunPausedError:  # The training has called state.pause().
        sys.exit(75)  # slurm.sh requeues the job after this code.
    except raylaunch.RunStoppedError as stop:  # After `raylaunch stop`, the code 0 keeps a scheduler from retrying.
        print(stop)
