"""The code that runs in the driver, which is the process that calls `raylaunch.run` or executes `raylaunch run`.

The coordinator decides what happens in a run, but it is a pure state machine that can neither observe nor change the
cluster. The driver does both on its behalf. It reports changes in the cluster to the coordinator as *events*, and
executes the *commands* that the coordinator returns: it creates placement groups, and tells the agent on each node to
start workers, to *promote* them (assign them their ranks), or to kill them. The driver also writes the journal, shows
the output of the ranks, and returns the result to the user.

Read these modules first, in this order:

    runner.py             sets up a run in the user's thread, waits for the result, and cleans up
    loop.py               exchanges events and commands with the coordinator, in a background thread
    executor.py           executes the commands
    nodes.py              starts the node agents and communicates with them
    placement.py          creates placement groups and polls the state of the cluster

The remaining modules can be read in any order:

    coordinator_link.py   calls the coordinator, and restores its state if Ray has restarted it
    replies.py            waits for the reply of the coordinator or of an agent
    other_version.py      asks a node for its version of raylaunch if an actor can't start there
    demand.py             estimates what the waiting requests of other jobs need from the run
    outcome.py            turns the outcome of a run into a result or an exception
    connection.py         connects to Ray, through one of the next two modules
    joining.py            joins a running cluster, and checks the access to it
    private_ray.py        starts a private Ray instance
    uploads.py            uploads the local directories of a runtime_env
    discovery.py          finds the Ray clusters on this host
    environment.py        derives the variables that the ranks inherit from the driver
    caller.py             supports runs that are started by a Ray task or actor, such as a Tune trial
    console.py            shows the output of the ranks
    console_logging.py    shows raylaunch's own messages
    script_mistakes.py    refuses a value from the driver's context, and further copies of a program
    signals.py            debounces SIGINT and SIGTERM, and handles SIGUSR1; runner.py stops the run
    hooks.py              defines the interface between the driver and the plugins

Many functions check `ray.is_initialized()` before they call Ray. The user may call `ray.shutdown()` at any time, and
Ray 2.60 would respond to the next call by silently running `ray.init()` again.
"""
