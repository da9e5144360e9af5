"""The data that the processes of a run exchange, and the files and sockets that carry this data.

Four kinds of processes take part in a run. The coordinator makes the decisions, the driver executes them, and an agent
on each node manages the workers on that node:

    coordinator <--> driver <--> node agents <--> workers

The agents also call the coordinator directly, to forward heartbeats and to ask whether a generation is current.

This package contains the definitions that both ends of each connection share. Begin with `events.py` and `commands.py`,
because the rest of the core is written in their vocabulary.

Between the coordinator and the driver:

    events.py            the coordinator's input: facts about the cluster, the workers and the user's requests
    commands.py          the coordinator's output: actions for the driver and the agents
    facts.py             what the coordinator has observed, which the driver records for the report
    record.py            the journal's header, and the reading of the facts

Between the driver and the agents:

    messages.py          numbered batches of commands and events, which can safely be sent twice
    config.py            the settings of agents and workers, of each run, and those that ranks inherit from the driver
    inline.py            passes these settings to an actor without the object store, since they contain credentials
    rank_command.py      the script or program that each rank runs, and the destination of its output

Between an agent and its workers:

    rank_link.py         every path and message between them, and the requests to a live rank; begin here
    worker_calls.py      the arguments and results of the agent's calls to a worker
    agent_socket.py      a worker's requests to the agent, over a Unix socket
    control_page.py      shared memory for a rank's step count and for notices
    report_file.py       a file to which the ranks append their metrics
    exit_record.py       a file in which a worker records how it terminated
"""
