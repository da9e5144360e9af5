"""A script that was written for `mp.spawn` loses nothing without a message when it calls `raylaunch.run` instead."""

from __future__ import annotations

SCRIPT = """
import atexit, pathlib, random, sys, threading, time
import numpy, torch
import raylaunch

folder = pathlib.Path(sys.argv[1])
torch.manual_seed(42)
torch.set_default_dtype(torch.float64)

def generators():
    return random.getstate(), repr(numpy.random.get_state()), torch.get_rng_state().tolist()

def upload():
    while not (folder / "announced").exists():
        time.sleep(0.05)
    (folder / f"uploaded-{torch.distributed.get_rank()}").touch()

def train():
    atexit.register(upload)
    values = []
    threading.Thread(target=lambda: threading.main_thread().join() or values.append(torch.rand(4))).start()
    return values

before = generators()
(first,), (second,) = raylaunch.run(train, num_workers=2, timeouts=raylaunch.Timeouts(save=0, shutdown=0))
assert first.dtype == second.dtype == torch.float64
assert not first.equal(second)
assert generators() == before

raylaunch.run(lambda: torch.manual_seed(42).initial_seed())
"""


def test_settings_travel_a_lost_seed_is_reported_and_exit_handlers_finish(python, tmp_path):
    driver = python(SCRIPT, str(tmp_path), RAY_ADDRESS="local")
    console = []
    for line in driver.stderr:
        console.append(line)
        if "exit handlers" in line:
            (tmp_path / "announced").touch()

    assert driver.wait() == 0, console
    assert sum("manual_seed" in line for line in console) == 1, "only the first function lacks a seed"
    assert len(list(tmp_path.glob("uploaded-*"))) == 2
