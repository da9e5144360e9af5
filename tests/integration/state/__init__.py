"""`State` in real runs."""
