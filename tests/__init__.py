"""The tests of raylaunch. CONTRIBUTING.md describes the folders and the two tiers."""
