"""Delivers the metrics of `Context.report` to `on_report`, `raylaunch status` and the HTML report.

Every rank may report in every step. That is too frequent for the journal, so reports are not events, and the
coordinator never sees them. A report takes this path instead:

1. The rank appends the report, as one line of JSON, to a file that all ranks of the node share. The rank doesn't wait
   for the agent, and the line survives if the rank crashes.
2. The node's agent reads the new lines, and sends them to the driver over the link that also carries its events.
3. The driver passes each report to the user's `on_report` callback, and adds it to a summary for the HTML report.

Reporting never waits for a slow consumer. Every queue on this path is bounded, and drops its oldest reports when full.

    agent.py           reads the node's report file (`core/protocol/report_file.py`), and sends the lines to the driver
    driver.py          calls `on_report` in the thread that waits for the run
    driver_history.py  collects rank 0's reports for the run's result
    driver_curves.py   maintains the summary in a file next to the journal
    curves.py          defines the summary and its file format
    messages.py        defines the format of a report, and the bounded queue
"""
