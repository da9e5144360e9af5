"""Runs ranks as forks: the commands of `raylaunch run`, and functions with `isolation="process"` (ADR 6).

A script expects to be the main program of its process, which a Ray actor can't offer. So each agent starts a
forkserver, which imports libraries once and forks the node's workers. The forks aren't connected to Ray. A worker for a
command has two forks: one holds torch's store, and the other runs the command as `python -u script.py` would. Scripts
have a second forkserver, which has imported only what the script itself imports first. The workers call the plugins
`early_imports`, `latest_checkpoint` and `terminals` directly.

    driver.py                    starts a run of a command, and decides whether its ranks need new interpreters
    agent.py                     starts the forkservers, and creates the workers
    agent_forkserver.py          supervises a forkserver
    agent_forkserver_client.py   the agent's connection to one fork
    agent_command_worker.py      the agent's side of a worker that runs a command
    agent_function_worker.py     the agent's side of a worker that calls a function
    agent_sessions.py            finds and ends all processes of a command
    agent_numa.py                finds the CPUs near a rank's GPU
    forkserver.py                the forkserver's own process
    rank_fork.py                 turns a fork into a worker, or into a script
    rank_store.py                the fork that holds the store
    rank_function.py             the fork that calls a function
    failure_report.py            finds out why a command has failed
    messages.py                  the requests to a fork

Channels:

- The forkserver's Unix socket carries the request for a fork, then the agent's calls to that fork, and finally its exit
  status. A function arrives in a file, and its return value leaves in a memfd.
"""
