"""The two kinds of worker. All workers of a run are of the same kind, which the entry point passes to the core.

    actors/   Each worker is a Ray actor, so the training function can use Ray. This is the default of `raylaunch.run`.
    forks/    Each worker is forked from a process that has already imported torch, and isn't connected to Ray. Forks
              run the scripts of `raylaunch run`, and the functions of `elastic_launch` and `isolation="process"`.

Both kinds share the following code:

    function_rank.py   `FunctionRank`, which follows a function's worker from spare to finished rank
    early_imports/     imports a program's libraries before the program starts

The coordinator treats both kinds alike. The node agent controls them through the interfaces `WorkerKind` and
`NodeWorker` (`core/node/worker.py`). In both directories, a file's name begins with the process that runs the file:

    agent.py           implements `WorkerKind`, which creates the workers
    rank_function.py   adapts `FunctionRank` to the worker's process

Forks need many more files, because Ray neither starts them nor carries their messages. A run of actors doesn't load
their machinery.
"""

from raylaunch._internal.core.plugin_loader import WorkerPackage

ACTORS = WorkerPackage(name=f"{__name__}.actors", uses_actors=True)
FORKS = WorkerPackage(name=f"{__name__}.forks", uses_actors=False)
WORKERS_BY_ISOLATION = {"actor": ACTORS, "process": FORKS}
