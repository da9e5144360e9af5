"""The node agent, which supervises the workers of one run on one node.

The coordinator decides which workers should exist, but it runs on the driver's node and can't see their processes. The
driver therefore starts one agent, a small Ray actor, on each node of the run. The agent starts, promotes and kills the
node's workers on command, and reports every change as an event. The agent resembles torchrun's elastic agent,
except that it never decides to restart anything. The code that runs inside the workers is in `core/rank/`.

A worker starts as a spare, which has no rank yet. Promoting the spare turns it into a rank.

Each agent has a private directory on its node, called the agent's directory. It contains the agent's Unix socket, and
each worker's exit record and control page. The exit record is a file in which the worker records how it terminated.
The control page is a file through which a rank reports its progress. The ranks' log files are stored elsewhere.

Read these modules first:

1. `agent.py` has the actor, and follows a worker from its start to its exit.
2. `worker.py` defines how the agent creates and calls workers. `workers/` implements this for actors and for forks.
3. `deaths.py` detects that a worker has died, and determines why. It builds on `processes.py` and `aborts.py`.

The other modules can be read in any order:

- `driver_link.py` communicates with the driver, and `rank_requests.py` answers requests from the workers.
- `steps.py` reads the ranks' training progress, and `rank_output.py` reads their stdout and stderr.
- `log_files.py` creates the files for that output, even if the log directory fails.
- `gpu_probe.py` finds the GPUs of a bundle, and `numa.py` finds the CPUs that are close to a GPU.
- `ray_errors.py` interprets Ray's exceptions.
- `reaper.py` cleans up if the agent itself dies. `helper_process.py` starts the reaper's process.
- `cleanup_directories.py` deletes a library's temporary checkpoints after a successful run.
- `hooks.py` lists the points at which the agent calls plugins.
"""
