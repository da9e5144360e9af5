"""The specification of raylaunch, with one folder for each process. ARCHITECTURE.md gives the order for reading.

    coordinator/   decides who takes part, who gets which rank, and what follows from a failure
    driver/        reserves resources, and carries out the coordinator's commands
    node/          the agent, which starts, watches and stops the workers of one node
    rank/          the worker actor, the process group and the steps
    protocol/      the messages between these processes
    system/        the calls to Linux and CUDA, and the files and variables that several processes use
    pickling/      sends the training function to the ranks, and its return value back

Nothing here imports a plugin. `plugin_loader.py` loads the plugins that a run names.
"""
