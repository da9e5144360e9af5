"""Failures of ranks, nodes and raylaunch's own processes, and the restarts that follow."""
