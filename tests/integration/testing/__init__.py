"""`raylaunch.testing`, the pytest plugin and its marker."""
