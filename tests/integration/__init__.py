"""Tests of whole runs on a local Ray cluster, and of the pytest plugin in real sessions."""
