"""Runs the user's `health_check` on a node where a rank has failed, before the next rank starts there.

This plugin only runs the check. The coordinator decides when a check is due, and excludes a node that fails the check
(`core/coordinator/decisions/exclusion.py`).

    driver.py   serializes the check, and adds it to the configuration that the agents receive
    agent.py    runs the check in a subprocess, with a timeout
"""
