"""Turns a command line into a `Job`, for launchers that form their own Ray cluster (see `job_cluster/`).

The launchers meet at the first of these endpoints:

1. --rdzv-endpoint.
2. --master-addr and --master-port, which is torchrun's static form.
3. The first node of Slurm's step, with a port that is derived from the job's id.

On a single Slurm node, the launcher needs no endpoint. It still forms a cluster in the same way, because Ray must then
outlive Slurm's signals too, and must stay within the allocation.
"""

from __future__ import annotations

import argparse
import math
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from raylaunch._internal.core.driver import discovery
from raylaunch._internal.core.system import own_ray
from raylaunch._internal.core.system.env import JOB_DIRECTORY
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster import slurm
from raylaunch._internal.job_cluster.identity import LaunchIdentity
from raylaunch._internal.job_cluster.job import Endpoint, Job
from raylaunch._internal.options.timeouts import Timeouts
from raylaunch._internal.torchrun import rendezvous_options
from raylaunch._internal.torchrun.options import DEFAULT_STOP_SIGNALS, DefaultNumber, DefaultText
from raylaunch._internal.torchrun.plan import (
    Plan,
    parse_bounds,
    parse_signals,
    parse_timeouts,
)

#: How long launchers wait for each other by default, in seconds. The first value is torch's `join_timeout`. The second
#: value applies if Slurm has started all launchers at once, so that a longer wait would only waste the allocation.
JOIN_SECONDS = 600.0
SLURM_JOIN_SECONDS = 180.0
#: How long a run of a fixed size waits after it has given up a node, if no further node will come, in seconds.
SLURM_PLACEMENT_SECONDS = 90.0


def choose_cluster(args: argparse.Namespace, plan: Plan, log: Callable[[str], None]) -> Plan:
    """Return a plan that ignores a Ray cluster that was only found, if the launchers meet at an endpoint or by srun.

    A platform such as SkyPilot runs its own Ray on each machine, in which each launcher would execute the whole job.

    Raises:
        ConfigError: The user has named a cluster, in which this launcher would repeat the run of node 0.
    """
    setting, address = discovery.requested_address(plan.address)
    if plan.standalone or address == "local":
        return plan

    step = slurm.current_step(os.environ)
    # The program of `raylaunch cluster` inherits the step's variables, but runs only once.
    spans_step = step is not None and step.nodes > 1 and plan.bounds[1] > 1 and JOB_DIRECTORY not in os.environ
    if address and plan.run_id is None and plan.bounds[1] > 1:
        problem = (
            f"{setting}={address} selects an existing cluster, in which each launcher starts a whole run. If every node"
            " has a launcher, add --address=local to form a cluster for the job, or give all the same --rdzv-id"
        )
        if args.node_rank:
            raise ConfigError(f"{args.typed['node_rank']}: {problem}")
        if args.rdzv_endpoint or spans_step:
            log(problem)
    elif not address and (found_address := discovery.cluster_to_join(below=os.environ.get("RAY_TMPDIR"))):
        endpoint = _named_endpoint(args, in_step=False)
        if spans_step or (endpoint is not None and endpoint.port != 0):
            log(f"the job forms its own cluster, so the Ray at {found_address} isn't used; --address=auto selects it")
            return replace(plan, address="local")
    return plan


def job_for_run(args: argparse.Namespace, plan: Plan, environ: Mapping[str, str], driver: Sequence[str]) -> Job | None:
    """Return the job of `raylaunch run` where no cluster exists, or None if a private Ray instance is sufficient.

    Args:
        args: The parsed command line.
        plan: The plan for that command line.
        environ: The launcher's environment.
        driver: The command with which the head executes the plan.
    """
    minimum, maximum = plan.bounds
    per_node = plan.size_request.per_node
    counts_nodes = per_node is not None
    # For a single node without a port, torchrun 2.13 implies --standalone, which ignores --node-rank.
    is_standalone = plan.standalone or (maximum == 1 and not args.master_port and not args.rdzv_endpoint)
    if counts_nodes and not is_standalone and (_static_node_rank(args) or 0) >= maximum:
        raise ConfigError(
            f"{args.typed['node_rank']} is too high for {args.typed['nnodes']}. Number the nodes from 0, and"
            " give all launchers the number of nodes with --nnodes. For independent runs, add --standalone"
        )

    job = _job(
        args,
        environ,
        command=driver,
        identity=LaunchIdentity.of(
            program=args.training_script, args=args.training_script_args, cwd=plan.command.cwd, role=args.role
        ),
        min_nodes=minimum if counts_nodes else 1,
        max_nodes=1 if plan.standalone else maximum,
    )
    needs_other_nodes = counts_nodes and minimum > 1
    if job.endpoint is None and (needs_other_nodes or not slurm.is_compute_node(environ)):
        return None

    # As under torchrun, a node may have several launchers if each has its own GPUs, such as the runs of a sweep.
    if plan.size_request.use_gpu is not False and slurm.tasks_share_gpus(environ):
        _require_one_launcher_per_node(environ)

    if isinstance(per_node, int):
        workers = per_node
    elif counts_nodes:  # The node runs one worker for each GPU, if it has GPUs.
        workers = slurm.count_gpus(environ) or 1
    else:  # With --num-workers, the workers are divided among the nodes, if the number of nodes is known.
        nodes = 1 if job.endpoint is None else job.expected_nodes
        workers = math.ceil(maximum / nodes) if nodes else slurm.count_gpus(environ)
    min_cpus = math.ceil(workers * plan.size_request.resources.get("CPU", 1.0))
    bounds = f"{minimum}:{maximum}"
    size_options = f"--nnodes={bounds} --nproc-per-node={per_node}" if counts_nodes else f"--num-workers={bounds}"
    return replace(
        job,
        min_cpus=min_cpus,
        size_options=size_options,
        stop_signals=plan.signals,
        rank_command=plan.command,
        allows_own_arguments=counts_nodes,
        has_store_at_endpoint=_named_endpoint(args, in_step=job.expected_nodes is not None) is not None,
    )


def job_for_cluster(args: argparse.Namespace, environ: Mapping[str, str], cwd: str) -> Job:
    """Return the job of `raylaunch cluster`, or raise `ConfigError`."""
    # For `python train.py`, the launchers should compare the script, and not the interpreter.
    program = next((word for word in args.program if word.endswith(".py")), args.program[0])
    other_words = list(args.program)
    other_words.remove(program)

    has_bounds = not isinstance(args.nnodes, DefaultText)
    minimum, maximum = parse_bounds("nnodes", args.nnodes) if has_bounds else (None, None)
    job = _job(
        args,
        environ,
        command=args.program,
        identity=LaunchIdentity.of(program=program, args=other_words, cwd=cwd),
        min_nodes=minimum,
        max_nodes=maximum,
    )

    _require_one_launcher_per_node(environ)
    has_more_nodes = slurm.is_compute_node(environ) and environ.get("SLURM_JOB_NUM_NODES", "1") != "1"
    if job.endpoint is None and maximum != 1 and (has_more_nodes or (minimum or 1) > 1):
        raise ConfigError(
            "the launchers of the other nodes can't find this launcher. Start the command with srun, or start it on"
            " each node with the same --rdzv-endpoint=HOST:PORT. For a cluster of this node alone, add --nnodes=1"
        )
    # Without --cpus-per-task, Slurm allocates one CPU, but the program's workers reserve one CPU for each GPU.
    return replace(job, min_cpus=slurm.count_gpus(environ))


def _require_one_launcher_per_node(environ: Mapping[str, str]) -> None:
    step = slurm.current_step(environ)
    if step is not None and step.tasks > step.nodes:
        raise ConfigError(
            f"srun has started {step.tasks} launchers on {step.nodes} nodes, but each node needs exactly one launcher."
            " Use --ntasks-per-node=1, and request the node's CPUs with --cpus-per-task"
        )


def _job(
    args: argparse.Namespace,
    environ: Mapping[str, str],
    *,
    command: Sequence[str],
    identity: LaunchIdentity,
    min_nodes: int | None,
    max_nodes: int | None,
) -> Job:
    """Return the job for the options that `raylaunch run` and `raylaunch cluster` have in common."""
    conf = rendezvous_options.parse_conf(args.typed["rdzv_conf"], args.rdzv_conf)
    timeouts = parse_timeouts(args, environ)
    job = Job(
        endpoint=None,
        may_lead=True,
        id=rendezvous_options.run_id_for(args.rdzv_id),
        slurm_job=environ.get("SLURM_JOB_ID"),
        command=tuple(command),
        identity=identity,
        min_nodes=1,
        max_nodes=1,
        expected_nodes=None,
        join_seconds=JOIN_SECONDS,
        stop_seconds=timeouts.shutdown,
        save_seconds=max(timeouts.save, timeouts.shutdown),
        outage_seconds=own_ray.outage_seconds(timeouts.unreachable),
        stop_signals=parse_signals(DEFAULT_STOP_SIGNALS),
        local_address=args.local_addr,
    )
    step = slurm.current_step(environ)
    if max_nodes == 1:
        _refuse_to_train_alone(args, step)
        return job

    node_rank = _static_node_rank(args)
    endpoint = _named_endpoint(args, in_step=step is not None)
    if endpoint is not None and endpoint.port == 0:  # torchrun chooses a free port, which no other launcher knows.
        return job
    if endpoint is not None:
        may_lead = _may_lead(endpoint, node_rank, min_nodes, is_host=conf.get("is_host"))
    elif step is not None:
        if (min_nodes or 1) > step.tasks:
            raise ConfigError(
                f"{args.typed['nnodes']} needs {min_nodes} launchers, but srun has started {step.tasks}. Request more"
                " nodes, or give launchers from other steps the same --rdzv-endpoint=HOST:PORT"
            )
        _require_one_launcher_per_node(environ)
        endpoint = step.endpoint
        may_lead = environ["SLURMD_NODENAME"] == endpoint.host
    else:
        return job

    if step is not None:
        min_nodes = min_nodes or min(step.tasks, max_nodes or step.tasks)
        has_all_launchers = step.tasks >= min_nodes
        job = replace(job, expected_nodes=step.nodes)
        if has_all_launchers:
            job = replace(job, join_seconds=SLURM_JOIN_SECONDS)
    # In torchrun's static form, --node-rank defaults to 0. The c10d backend sorts the endpoint's host like any other.
    if node_rank is None and may_lead and _is_static(args):
        node_rank = 0
    return replace(
        job,
        endpoint=endpoint,
        may_lead=may_lead,
        min_nodes=min_nodes,
        max_nodes=max_nodes,
        node_rank=node_rank,
        join_seconds=timeouts.placement if isinstance(timeouts.placement, float) else job.join_seconds,
    )


def _refuse_to_train_alone(args: argparse.Namespace, step: slurm.Step | None) -> None:
    """Raise `ConfigError` if a job for one node has been started on several nodes that were meant to meet."""
    if step is None or step.nodes == 1 or not args.rdzv_endpoint or getattr(args, "standalone", False):
        return
    if args.rdzv_endpoint.partition(":")[0] not in ("localhost", "127.0.0.1"):
        raise ConfigError(
            f"srun has started the command on {step.nodes} nodes with {args.typed['rdzv_endpoint']}, but the"
            f" command allows only one node, so each node would train alone. Add --nnodes={step.nodes}, or remove"
            " --rdzv-endpoint for independent runs"
        )


def _static_node_rank(args: argparse.Namespace) -> int | None:
    """Return the value of --node-rank, or None if it is absent. torchrun ignores the option with the c10d backend."""
    is_given = not isinstance(args.node_rank, DefaultNumber)
    return int(args.node_rank) if is_given and _is_static(args) else None


def _is_static(args: argparse.Namespace) -> bool:
    return args.rdzv_backend in ("", "static")


def _named_endpoint(args: argparse.Namespace, *, in_step: bool) -> Endpoint | None:
    """Return the endpoint that the options name, or None. --node-rank alone implies the default --master-addr."""
    if args.rdzv_endpoint:
        return Endpoint.parse(args.rdzv_endpoint)
    has_master_addr = not isinstance(args.master_addr, DefaultText)
    if has_master_addr or (_static_node_rank(args) is not None and not in_step):
        return Endpoint(
            host=str(args.master_addr).strip("[]"), port=args.master_port or rendezvous_options.DEFAULT_MASTER_PORT
        )
    return None


def _may_lead(endpoint: Endpoint, node_rank: int | None, min_nodes: int | None, *, is_host: str | None) -> bool:
    """Return whether this launcher may become the head of an endpoint that the user has named."""
    if is_host is not None:  # torch's c10d backend has this setting for hosts that don't know their own name.
        return is_host.lower() in ("1", "true", "t", "yes", "y")
    # The address of node 0 may be unknown to that node, as a cloud machine's public address is. However, if all nodes
    # had rank 0 by mistake, and one node were sufficient, each node would train alone.
    if node_rank == 0 and (min_nodes or 1) > 1:
        return True
    return node_rank in (None, 0) and endpoint.is_this_host()


def plan_for_head(plan: Plan, job: Job) -> Plan:
    """Adapt a plan to the job's cluster, in which the head has started this process."""
    # As under torchrun, each node has the command and the environment of its own launcher.
    plan = replace(plan, command=replace(plan.command, is_per_node=True))
    master_port = job.endpoint.port if job.endpoint and job.has_store_at_endpoint else plan.command.master_port
    timeouts = plan.options.timeouts or Timeouts()
    if job.has_all_nodes and timeouts.placement == "auto":
        # An elastic run gives up silent nodes within seconds. If too few remain, it must still outlast the outage.
        is_elastic = plan.bounds[0] < plan.bounds[1]
        timeouts = replace(timeouts, placement=job.outage_seconds if is_elastic else SLURM_PLACEMENT_SECONDS)
    return replace(
        plan,
        address=os.environ["RAY_ADDRESS"],
        options=replace(plan.options, copy_env=(), timeouts=timeouts),
        command=replace(plan.command, master_port=master_port),
    )
