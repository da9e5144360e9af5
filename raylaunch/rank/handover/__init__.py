"""A folder for PYTHONPATH. It contains nothing but `sitecustomize.py`, so that it hides no other module."""
