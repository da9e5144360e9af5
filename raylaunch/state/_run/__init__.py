"""Connects a rank's State to the other ranks, to the run and to the user.

The package has these modules:

    run_link.py   reports to the coordinator, tells a new run from a restart, and checks that the path is the same
    peers.py      collectives in a process group that is separate from the training's
    messages.py   warnings and refusals
    urls.py       parses paths and URLs, and hides their passwords
"""
