"""Pickles a training function, its arguments and its return value."""
