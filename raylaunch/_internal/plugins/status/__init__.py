"""Publishes the status of each run, for subcommands such as `raylaunch status` and for Prometheus.

A `RunStatus` describes a run at one moment: its activity, ranks, step, restarts and latest messages. It also includes
the idle ranks from the `hangs` plugin and the latest metrics from the `reports` plugin.

Users need the status most when a run has failed, and by then the coordinator may be gone. So readers never ask the
coordinator. Instead, the driver fetches the status after changes, at most about once per second, and copies it to:

- Ray's key-value store, which every node can read, even after the driver has died;
- a file in Ray's session directory, which outlives the cluster;
- Prometheus gauges;
- the last line of the user's terminal, while the run is waiting or re-forming.

A driver that is killed cannot publish its own death. Readers therefore check whether the driver of an unfinished run
still exists, and show the run as "died" if it doesn't.

    coordinator.py      defines `RunStatus`, and computes it from the coordinator's state
    driver.py           publishes the status, and reads published statuses
    driver_files.py     writes and reads the status files
    driver_metrics.py   sets the Prometheus gauges
    releases.py         reads a status that any release has written
"""
