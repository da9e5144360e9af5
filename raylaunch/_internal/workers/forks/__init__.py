"""Runs ranks in forked processes, for `raylaunch run` and for functions with `isolation="process"` (ADR 6).

By default, a rank is a Ray actor. That doesn't suit a script, which expects to be the main program of its process.
Starting a new interpreter for every rank would work, but each rank would then spend seconds on importing torch. So each
node agent starts a *forkserver*, a process that imports the libraries once and then forks itself on request. The forked
processes, or *forks*, are not connected to Ray.

A worker that calls a function is a single fork. A worker that runs the user's command line (a script, a module or an
executable) consists of two forks. The *store process* hosts torch's `TCPStore`, as torchrun's agent does. The *rank
process* runs the user's program, as `python -u script.py` would.

The rank processes of a script come from a forkserver that runs the script's own leading imports (see
`workers/early_imports/`). If these include torch, the store processes come from the same forkserver. Otherwise a second
forkserver imports torch for them, because the script may set variables that must take effect before that import.

    driver.py                    decides whether the ranks need new interpreters
    agent.py                     implements `WorkerKind`: starts the forkservers, and creates the workers
    agent_forkserver.py          starts a forkserver, and restarts it when it dies
    agent_forkserver_client.py   connects the agent to one fork
    agent_command_worker.py      controls a worker that runs a command line
    agent_function_worker.py     controls a worker that calls a function
    agent_sessions.py            terminates a rank together with the processes that it has started
    early_forkserver.py          lets a launcher start the forkserver before Ray
    forkserver.py                is the forkserver's main program, and describes its protocol
    rank_fork.py                 sets up a new fork, and runs the user's program in it
    rank_store.py                implements the store process
    rank_function.py             implements a fork that calls a function
    failure_details.py           determines why the user's program failed
    messages.py                  defines the agent's requests to a fork
    latest_placeholder.py        finds and replaces `{latest:GLOB}` in a script's arguments
    terminals/                   connects a script's ranks to the user's terminal

The agent talks to each fork over a connection to the forkserver's Unix socket. A pickled function reaches the fork in a
file, and the return value comes back in a memfd.
"""
