"""The marker `pytest.mark.ranks`. A marked test behaves as under `torchrun -m pytest` (ADR 56).

After the collection, pytest's process forks the *template*, which never runs a test. For each marked test, the template
forks new ranks. Each rank runs the test together with its fixtures through pytest's own protocol, and writes its
reports to a file. pytest's process then shows the reports of the rank with the worst outcome. No Ray is involved.

    session.py        runs in pytest's process: it checks the marker, merges the reports, and repeats a flaky test
    template.py       forks the ranks, enforces the timeout, and kills all processes afterwards
    rank.py           prepares a rank, and runs the test
    rank_coverage.py  measures the coverage of a rank, also for the runs of `raylaunch.testing`
"""
