"""The specification of raylaunch, with one folder for each process."""
