"""Elastic training as a job on a Ray cluster. rayjob.yaml and slurm.sh start it, or `ray job submit`:

    ray job submit --working-dir examples -- python on_a_cluster.py --workers 2:4 --checkpoints /shared/digits

It connects as Ray does by default, continues from the last checkpoint, and fails if the run fails.
"""

from __future__ import annotations

import argparse
import logging

import digits  # next to this file: workers find it in the job's working directory, or in their image

import raylaunch


def bounds(text: str) -> int | tuple[int, int]:
    """Parse `4`, or `2:4` for a minimum and a maximum."""
    smallest, _, largest = text.partition(":")
    return (int(smallest), int(largest)) if largest else int(smallest)


def parse(arguments: list[str] | None = None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=bounds, default=1, metavar="N|MIN:MAX", help="number of ranks")
    parser.add_argument("--per-node", type=int, default=1, metavar="N", help="number of ranks on each node")
    parser.add_argument("--checkpoints", required=True, metavar="FOLDER", help="a folder that all nodes share")
    parser.add_argument("--steps", type=int, default=600)
    return parser.parse_args(arguments)


def main() -> None:
    chosen = parse()
    logging.basicConfig(format="%(asctime)s %(message)s")
    logging.getLogger("raylaunch").setLevel(logging.INFO)
    result = raylaunch.run(
        digits.train,
        args=digits.load(),
        kwargs={"steps": chosen.steps, "path": chosen.checkpoints},
        num_workers=chosen.workers,
        workers_per_node=chosen.per_node,
        timeouts=raylaunch.Timeouts(stop=2),  # `ray job stop` gives a driver three seconds
    )
    print(
        f"{result.world_size} workers, {result.restarts} restarts, {result[0]['accuracy']:.1%} of the images recognised"
    )


if __name__ == "__main__":
    main()
