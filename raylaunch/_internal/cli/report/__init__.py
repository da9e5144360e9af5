"""The HTML report that `raylaunch report` writes.

    history.py               reconstructs a run's history from its journal
    page.py                  computes the contents of the page from that history, and renders the page
    charts.py, timeline.py   describe the metrics' charts and the timeline, which Plotly draws in the browser
    plots.py                 contains what these two modules share
    templates/               contains the markup, the styles, and the script that calls Plotly

The report depends on the coordinator and on the `reports` plugin, so only `cli/commands.py` imports this package.
"""
