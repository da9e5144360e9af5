"""Publishes the status of each run, for `raylaunch status` and the other commands, and for Prometheus.

The coordinator computes the status from its state whenever the driver asks for it. The console's line on the run's
activity comes from the same status. It includes the findings of the plugins `hangs` and `reports`.

    coordinator.py      the fields of a status, and their computation
    driver.py           publishes the status, and reads those of other runs
    driver_files.py     the copies on the disk
    driver_metrics.py   the gauges for Prometheus

Channels:

- Ray's key-value store has each run's status and outcome. Every node can read them, also after the driver's death.
- A status file in Ray's session folder has a copy, which outlives the cluster.
"""
