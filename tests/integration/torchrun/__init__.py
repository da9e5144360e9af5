"""`raylaunch run`, `raylaunch wrap` and `elastic_launch`."""
