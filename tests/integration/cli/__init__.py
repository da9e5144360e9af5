"""The commands that look after a run or a machine."""
