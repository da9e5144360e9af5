"""The HTML report that `raylaunch report` writes.

    history.py               arranges the facts in a run's journals as one history
    old_formats.py           converts the journals of earlier releases to facts
    page.py                  computes the contents of the page from that history, and renders the page
    charts.py, timeline.py   describe the metrics' charts and the timeline, which Plotly draws in the browser
    plots.py                 contains what these two modules share
    templates/               contains the markup, the styles, and the script that calls Plotly

The report never imports the coordinator, whose rules may have changed since the run.
"""
