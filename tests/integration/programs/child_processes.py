"""A driver that configures multiprocessing, and whose ranks use raylaunch's objects in child processes."""

from __future__ import annotations

import multiprocessing
import sys
import warnings

import raylaunch
from raylaunch._client import Client, CostMeter

#: A launcher describes the process that uses it, so the ranks may share this variable with the driver.
launcher = raylaunch.elastic.get_current_launcher()


def in_child(context, client, meter, passed_launcher):
    assert context == raylaunch.get_context()
    assert context.is_current()
    assert context.between_steps(99)
    assert client.node_directory == Client().node_directory
    meter.record_checkpoint(7)
    assert "torch" not in sys.modules or not multiprocessing.current_process().name.startswith("Spawn")
    context.report({"child": context.rank})
    current_launcher = raylaunch.elastic.get_current_launcher()
    assert current_launcher.eager_mode == passed_launcher.eager_mode
    return current_launcher.rank, current_launcher.role_name


def train(authkey):
    assert multiprocessing.get_start_method(allow_none=True) == "spawn"
    assert multiprocessing.current_process().authkey == authkey
    assert any(action == "error" and category is UnicodeWarning for action, _, category, *_ in warnings.filters)
    assert launcher is raylaunch.elastic.get_current_launcher()

    context = raylaunch.get_context()
    context.between_steps(0)  # This creates a process group, which can't be pickled.
    objects = (context, Client(), CostMeter(), launcher)
    results = set()
    for method in multiprocessing.get_all_start_methods():
        # Like the dataset of a DataLoader, `initargs` is unpickled while the child is still starting.
        with multiprocessing.get_context(method).Pool(1, initializer=id, initargs=(objects,)) as pool:
            results.add(pool.apply(in_child, objects))
    return results


if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    multiprocessing.log_to_stderr("INFO")
    key = bytes(multiprocessing.current_process().authkey)
    if sys.argv[1] == "launcher":
        values = raylaunch.elastic.ElasticLauncher("cpu:0-1", role="trainer", run_options={"spares": 0})(train, key)
        assert values == [{(0, "trainer")}, {(1, "trainer")}]
    else:
        reports = []
        options = {"isolation": "process", "preload": ["torch.distributed"], "spares": 0, "max_restarts": 0}
        values = raylaunch.run(train, args=(key,), num_workers=2, on_report=reports.append, **options)
        assert list(values) == [{(0, "default")}, {(1, "default")}]
        assert sorted(report.metrics["child"] for report in reports) == [0, 0, 0, 1, 1, 1]
        assert {report.step for report in reports} == {0}  # The steps of a child don't count.
