"""Keeps each of the program's own Python files as the run has first read it, so that an edit can't change the run.

A worker that imports one of the program's modules puts a copy into its node's store. The agents and the driver pass the
copies on to the other nodes, including those that join later (ADR 62).

    rank.py          connects the next two modules to a worker
    rank_modules.py  imports the program's modules as the run has first read them
    rank_configs.py  opens the program's configuration files as the run has first read them
    store.py         the copies in an agent's directory
    agent.py         creates the store, forwards new copies, and reports the edited files
    driver.py        collects the copies, sends each node the missing ones before a generation, and names the edits
    messages.py      the messages between the agents and the driver
"""
