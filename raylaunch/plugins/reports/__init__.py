"""Carries the metrics of `Context.report` to `on_report`, `raylaunch status` and `raylaunch report` (ADR 33).

Reports are too frequent for the journal, so they aren't events, and the coordinator never sees them.

    rank_metrics.py    converts metrics to JSON, and appends them to the node's file
    agent.py           reads that file, and sends the lines to the driver
    driver.py          calls `on_report` in the caller's thread
    driver_curves.py   keeps a summary of the metrics in a file beside the journal
    curves.py          the format of that summary, which `raylaunch report` reads
    messages.py        the format of a report

Channels:

- The node's file of reports connects the ranks with the agent. Appending doesn't wait for the agent, and the file
  outlives a rank. The agent sends the lines together with its events.
"""
