"""Runs the user's `health_check` on a node on which a rank has failed, before another rank starts there.

The core decides when a check is due, and excludes a node that fails the check (`coordinator/exclusion.py`).

    driver.py   pickles the check, and sends it with the settings of the agents
    agent.py    runs the check in a process of its own, with a timeout
"""
