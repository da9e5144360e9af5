"""The placement of a run, and its planned changes: growth, drains and stops."""
