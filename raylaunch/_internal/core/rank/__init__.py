"""The code that runs inside a worker's process, and turns that process into a rank.

Under torchrun, a process knows its rank from the moment it starts. A raylaunch worker starts earlier, as a spare. It
imports torch and opens a TCPStore, but it has no rank yet and doesn't touch CUDA. When the coordinator forms a
generation, the node's agent promotes the spare. Only then does the process set variables such as RANK, select its GPU,
join the process group and call train_fn. Restarts are fast because the slow imports are already done. A process is
promoted at most once, so no state leaks from one generation into the next.

Read these modules first:

1. `worker_process.py` has the parts that all workers share: the heartbeat and the TCPStore.
2. `workers/function_rank.py` uses this package to lead a function's worker from spare to finished rank.
3. `rank_setup.py` and `process_group.py` implement the steps of a promotion.
4. `step_loop.py` lets all ranks save and exit after the same training step. `progress.py` counts the steps.

The other modules can be read in any order:

- `current.py` has what the core shares with `raylaunch._context`.
- `cpu_pickler.py` pickles return values, and `log_settings.py` copies the driver's logging configuration.
- `spawn_settings.py` copies the driver's settings of `multiprocessing`.
- `torch_settings.py` copies the global settings of torch that the driver has changed.
- `network_interface.py` chooses the network interface for gloo.
- `output_relay.py` writes a rank's log files, so that a full or hanging disk can't stop the rank.
- `preload.py` imports modules ahead of the promotion.
- `server.py` answers the node's requests while the program runs.
- `seeds.py` seeds the global random generators.
- `stop_warning.py` warns if a stop would leave too little time to save.
- `hooks.py` lists the points at which a worker calls plugins.

Ranks that run a script instead of a function are implemented in `workers/forks/`, with the help of these modules.
"""
