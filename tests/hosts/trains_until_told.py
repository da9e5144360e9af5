"""Trains until a file contains "enough": as a function of `raylaunch.run`, or as a script of `raylaunch run`.

Each rank writes a line to its own file at every step, and to `commits` while its generation is current.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import threading
import time
from pathlib import Path

# At the top: this program reports no steps, so a script's spares have only the imports of its head.
import torch
import torch.distributed as dist

import raylaunch


def train(folder: Path) -> None:
    context = raylaunch.get_context()
    threading.Thread(target=commit, args=(context, folder / "commits"), daemon=True).start()
    threading.Thread(target=print_on_request, args=(folder / "print",), daemon=True).start()
    enough = torch.zeros(1)
    while not enough.item():
        enough += (folder / "enough").exists()
        dist.all_reduce(enough)
        write_line(folder / f"{context.generation}-{context.rank}")
        time.sleep(0.05)


def commit(context: raylaunch.Context, path: Path) -> None:
    while True:
        if context.is_current():
            write_line(path)
        time.sleep(0.05)


def print_on_request(request: Path) -> None:
    while not request.exists():
        time.sleep(0.05)
    print("a requested line", flush=True)


def write_line(path: Path) -> None:
    with path.open("a") as file:
        file.write(f"{time.monotonic()} {socket.gethostname()} {os.getpid()}\n")


if __name__ == "__main__":
    out = Path(sys.argv[1])
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        train(out)
    else:
        logging.basicConfig(level=logging.INFO)
        raylaunch.run(train, args=(out,), num_workers=(2, 3), workers_per_node=1, log_dir=str(out / "logs"))
