"""The core of raylaunch: everything that is needed to start ranks on Ray and to restart them after a failure.

Four kinds of process take part in a run, and each has its own subpackage:

    coordinator/   decides which workers take part, assigns their ranks, and reacts to failures
    driver/        runs in the user's process, reserves resources, and executes the coordinator's commands
    node/          the node agent, which starts, monitors and stops the workers of one node
    rank/          the worker, which sets itself up as a rank and joins the process group

These processes share the remaining subpackages:

    protocol/      the messages that the processes exchange
    system/        calls to Linux and CUDA, shared files, and environment variables
    pickling/      serialization of the training function and of its return value

A worker is a Ray actor or a forked process, and `workers/` runs the program in each of these two kinds. Further
features are plugins, which the core loads only by name (see `plugin_loader.py`). ARCHITECTURE.md follows a run through
these directories.
"""
