"""Tests without a Ray cluster. The folders follow those of the package."""
