"""Refuses the mistakes of a script that would train wrongly without an error. `runner.py` calls this.

The script may send the driver's rank or device to all ranks, or a launcher may have started the script several times.
A port from `mp.spawn` may also expect the ranks to share its tensors, or to run the line that seeds torch.
"""

from __future__ import annotations

import ast
import dis
import itertools
import linecache
import logging
import sys
import traceback
from collections.abc import Iterator, Mapping
from types import CodeType

import ray

from raylaunch._garbage import parse_source
from raylaunch._internal.core.pickling import changed_objects
from raylaunch._internal.core.pickling.pickled_call import PickledCall
from raylaunch._internal.core.rank import current, seeds
from raylaunch._internal.core.system.env import JOB_DIRECTORY, RUNS_SCRIPT
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.private_apis import ray_private

#: The variable in which a user lists the refusals that don't apply to the program.
ALLOW = "RAYLAUNCH_ALLOW"
#: The prefixes of the instructions that read a variable, that assign to one, and that can end a statement.
_LOADS = ("LOAD_NAME", "LOAD_GLOBAL", "LOAD_FAST", "LOAD_DEREF", "LOAD_CLOSURE")
_STORES = ("STORE_NAME", "STORE_GLOBAL", "STORE_FAST", "STORE_DEREF")
_ENDS = ("STORE", "POP", "JUMP", "NOT_TAKEN", "RETURN", "RAISE", "RERAISE", "DELETE")
_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def refuse_further_copy(environ: Mapping[str, str]) -> None:
    """Raise `ConfigError` in a program's further copies. The first copy passes, because it may start the only run."""
    is_task = ray.is_initialized() and ray_private.in_worker()  # `in_worker` alone would initialize Ray (Ray 2.60).
    # Tasks and Tune trials inherit the variables of whatever has started Ray. A function's rank isn't a copy either.
    is_functions_rank = "RAYLAUNCH_AGENT" in environ and RUNS_SCRIPT not in environ
    is_marked_test = environ.get("TORCHELASTIC_RUN_ID") == "pytest"  # See `ranks_marker/rank.py`.
    if is_task or is_functions_rank or is_marked_test or "copies" in environ.get(ALLOW, ""):
        return

    if "TORCHELASTIC_RUN_ID" in environ:
        index = environ.get("RANK", "0")
        launcher = "`raylaunch run`" if RUNS_SCRIPT in environ else "torchrun"
        command = "python PROGRAM"
    # If srun has started a cluster, the program runs only once, on any of the nodes.
    elif "SLURM_STEP_NUM_TASKS" in environ and not environ.keys() & {JOB_DIRECTORY, "RAY_RAYLET_PID"}:
        index = environ.get("SLURM_PROCID", "0")
        launcher = "srun"
        command = "srun --ntasks-per-node=1 raylaunch cluster -- python PROGRAM"
    else:
        return
    if index != "0":
        raise ConfigError(
            f"{launcher} has started several copies of this program, and this is copy {index}. Each copy would start a"
            f" run of its own, and write to the same files. To train once, use `{command}`. If the runs are meant to be"
            f' separate, as in a sweep, set os.environ["{ALLOW}"] = "copies" before the run'
        )


def refuse_shared_memory(call: PickledCall, environ: Mapping[str, str]) -> None:
    """Raise `ConfigError` for a tensor that the program has moved to shared memory, and warn about any other one."""
    if not call.has_shared_memory or "shared_memory" in environ.get(ALLOW, ""):
        return
    problem = (
        "train_fn or its arguments contain a tensor in shared memory, but each rank gets its own copy, so a rank's"
        " changes reach neither the driver nor the other ranks. Remove the call of share_memory, and return the results"
        f' from train_fn. If the ranks only read the tensor, set os.environ["{ALLOW}"] = "shared_memory" before the run'
    )
    _object_to(problem, is_refused=call.is_shared_on_purpose and _is_first_start(environ))


def find_top_level_seed(environ: Mapping[str, str]) -> str:
    """Return the place of a seeding call that a child of `mp.spawn` would repeat, or "" if no rank may refuse the run.

    Such a child skips the block below `if __name__ == "__main__"`. The main module of pytest or a notebook has no seed.
    """
    path = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    statements = _parse(path).body if _is_first_start(environ) else []
    repeated = [node for node in statements if "__name__" not in ast.unparse(getattr(node, "test", ast.Pass()))]
    calls = [node for node in _descendants(ast.Module(repeated, [])) if isinstance(node, ast.Call)]
    return next((f"{path}:{call.lineno}" for call in calls if "seed" in ast.unparse(call.func).lower()), "")


def is_seed_missed(environ: Mapping[str, str]) -> bool:
    """Return whether the driver has seeded torch, and the user hasn't accepted that the ranks lack this seed."""
    return seeds.has_program_seed() and "seed" not in environ.get(ALLOW, "")


def _is_first_start(environ: Mapping[str, str]) -> bool:
    """Return whether somebody is likely to watch this run, unlike a driver's later run or a requeued job."""
    return not changed_objects.has_driver_trained and environ.get("SLURM_RESTART_COUNT", "0") in ("", "0")


def refuse_drivers_context(call: PickledCall, environ: Mapping[str, str]) -> None:
    """Raise `ConfigError` if a variable that the ranks receive was computed from the driver's `get_context()`.

    The pickler can refuse a `Context`, but not a number. A subclass of `int` would break `yaml.safe_dump` and
    `torch.load` in a program without a launcher, and would miss `rank == 0`. So `_follow_context` reads the bytecode.
    """
    if "context" in environ.get(ALLOW, ""):
        return
    for stack in list(current.driver_calls):
        may_be_evaluation = False
        for code, offset, line, is_script in stack:
            sent_names, is_returned = _follow_context(code, offset, call)
            if is_script and sent_names:
                problem = (
                    f"train_fn gets the variable {min(sent_names)!r}, which comes from a call of get_context() in the"
                    f" driver ({code.co_filename}:{line}). The driver is rank 0 of 1 on the CPU, and"
                    " all ranks would use its value. Call get_context() and compute the value inside train_fn. If all"
                    f' ranks should get the driver\'s value, set os.environ["{ALLOW}"] = "context" before the run'
                )
                _object_to(problem, is_refused=_is_first_start(environ) or not may_be_evaluation)
            if not is_returned:
                break
            # The result of `evaluate(model)` is right even if that function has divided by the world size.
            may_be_evaluation |= code.co_argcount > 0


def _follow_context(code: CodeType, offset: int, call: PickledCall) -> tuple[set[str], bool]:
    """Follow the result of the call at `offset` through the assignments of `code`, but not into a loop's variable.

    The context's device is followed only if the ranks receive a device, because a score doesn't depend on its device.

    Returns:
        The derived variables that the ranks receive, and whether the caller of `code` gets a derived value.
    """
    run_offset = next((frame.f_lasti for frame, _ in traceback.walk_stack(None) if frame.f_code is code), -1)
    sent = call.variable_names.difference(code.co_varnames)
    derived: set[str] = set()
    source = ""  # This is the derived variable or call that the current statement has used.
    last_variable = ""
    is_returned = False
    for instruction, following in itertools.pairwise(dis.get_instructions(code)):
        # Python 3.13 joins two instructions for local variables into one, whose argument is a pair.
        variables = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
        is_followed = call.has_device or following.argval != "device"
        if instruction.offset <= offset < following.offset and is_followed:
            source = "get_context()"
        elif instruction.offset <= run_offset < following.offset:
            return derived & {source, *sent}, False  # This call waits for the run, and may pass `source` to it.
        elif instruction.opname.startswith(_LOADS):
            last_variable = variables[-1]
            source = min(derived.intersection(variables), default=source) if is_followed else source
        elif instruction.opname in ("STORE_ATTR", "STORE_SUBSCR") and source:
            derived.add(last_variable)
        elif instruction.opname.startswith(_STORES):
            derived = derived.union(variables) if source else derived.difference(variables)
        is_returned |= bool(source) and following.opname == "RETURN_VALUE"
        if instruction.opname == "FOR_ITER" or (following.starts_line and instruction.opname.startswith(_ENDS)):
            source = ""
    # A constructor and the body of a class hand their values over without returning them.
    is_in_object = "self" in derived or (bool(derived) and "__qualname__" in code.co_names)
    return derived & sent, is_returned or is_in_object


def _object_to(problem: str, *, is_refused: bool) -> None:
    if is_refused:
        raise ConfigError(problem)
    logging.getLogger("raylaunch").warning(problem)


def _parse(path: str) -> ast.Module:
    try:
        return parse_source("".join(linecache.getlines(path)))
    except SyntaxError:  # The file is being edited.
        return ast.parse("")


def _descendants(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        yield node
        if not isinstance(node, _SCOPES):
            yield from _descendants(node)
