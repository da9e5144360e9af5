"""Keeps each of the program's own Python files as the run has first read it, so that an edit can't change the run.

A worker that imports one of the program's modules puts a copy into its node's store (`core/rank/kept_sources.py`). This
plugin creates the store, and passes the copies on to the other nodes, including those that join later (ADR 62).

    agent.py     creates the store, forwards new copies, and reports the edited files
    driver.py    collects the copies, gives each node the copies that it lacks before a generation, and names the edits
    messages.py  the messages between the two
"""
