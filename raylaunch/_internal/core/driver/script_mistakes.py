"""Refuses the mistakes of a script that would train wrongly without an error. `runner.py` calls this.

The script may send the driver's rank or device to all ranks, or a launcher may have started the script several times.
A port from `mp.spawn` may also expect the ranks to share its tensors, or to run the line that seeds torch.
"""

from __future__ import annotations

import ast
import inspect
import linecache
import logging
import sys
from collections.abc import Collection, Iterator, Mapping
from types import CodeType

import ray

from raylaunch._internal.core.pickling import changed_objects
from raylaunch._internal.core.pickling.pickled_call import PickledCall
from raylaunch._internal.core.rank import current, seeds
from raylaunch._internal.core.system.env import JOB_DIRECTORY, RUNS_SCRIPT
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.private_apis import ray_private

#: The variable in which a user lists the refusals that don't apply to the program.
ALLOW = "RAYLAUNCH_ALLOW"
_NUMBERS = {"rank", "local_rank", "node_rank", "world_size", "local_world_size"}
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
    if call.is_shared_on_purpose and _is_first_start(environ):
        raise ConfigError(problem)
    logging.getLogger("raylaunch").warning(problem)


def find_top_level_seed(environ: Mapping[str, str]) -> str:
    """Return the place of a seeding call that a child of `mp.spawn` would repeat, or "" if no rank may refuse the run.

    Such a child skips the block below `if __name__ == "__main__"`. The main module of pytest or a notebook has no seed.
    """
    path = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    statements = _parse(path).body if _is_first_start(environ) else []
    repeated = [node for node in statements if "__name__" not in _names(getattr(node, "test", None))]
    calls = [node for node in _descendants(ast.Module(repeated, [])) if isinstance(node, ast.Call)]
    return next((f"{path}:{call.lineno}" for call in calls if "seed" in ast.unparse(call.func).lower()), "")


def is_seed_missed(environ: Mapping[str, str]) -> bool:
    """Return whether the driver has seeded torch, and the user hasn't accepted that the ranks lack this seed."""
    return seeds.has_program_seed() and "seed" not in environ.get(ALLOW, "")


def _is_first_start(environ: Mapping[str, str]) -> bool:
    """Return whether somebody is likely to watch this run, unlike a driver's later run or a requeued job."""
    return not changed_objects.has_driver_trained and environ.get("SLURM_RESTART_COUNT", "0") in ("", "0")


def refuse_drivers_context(sent_names: Collection[str], environ: Mapping[str, str]) -> None:
    """Raise `ConfigError` if a variable that the ranks receive was computed from the driver's `get_context()`.

    The pickler can refuse a `Context`, but not a number, so this function follows the assignments in the source.
    A score that the driver has computed on the context's device is harmless, but looks the same. So the driver's later
    runs aren't refused for a value that has passed through another call, unless the code also names a rank or a size.

    Args:
        sent_names: The names of the global and enclosing variables that were pickled with the function.
        environ: The driver's environment.
    """
    if not current.driver_calls or "context" in environ.get(ALLOW, ""):
        return
    problem = _find_context_value(sent_names, through_calls=True)
    is_first_run = not changed_objects.has_driver_trained
    if problem and (is_first_run or _find_context_value(sent_names, through_calls=False)):
        raise ConfigError(problem)
    if problem:
        logging.getLogger("raylaunch").warning(problem)


def _find_context_value(sent_names: Collection[str], *, through_calls: bool) -> str | None:
    """Return a message about a variable that comes from the driver's context, and that the ranks receive."""
    running_lines = {caller.frame.f_code: caller.lineno for caller in inspect.stack(context=0)}
    for calls in list(current.driver_calls):
        has_numbers = any(_NUMBERS.intersection(code.co_names) for code, _, is_script in calls if is_script)
        for code, line, is_script in calls:
            names, is_returned = _follow_value(code, line, through_calls=through_calls or has_numbers)
            is_class_body = code.co_name != "<module>" and not code.co_flags & inspect.CO_OPTIMIZED
            # If this code is waiting for the run, its current statement names the run's arguments.
            statements = [node for node in _statements(code) if _spans(node, running_lines.get(code, 0))]
            passed_names = {name for node in statements[-1:] for name in _names(getattr(node, "value", None))}
            shared_names = set(sent_names).difference(code.co_varnames)
            if is_script and not is_class_body and (used_names := names & (passed_names | shared_names)):
                return (
                    f"train_fn gets the variable {min(used_names)!r}, which comes from a call of get_context() in the"
                    f" driver ({code.co_filename}:{line}). The driver is rank 0 of 1 on the CPU, and all ranks would"
                    " use its value. Call get_context() and compute the value inside train_fn. If all ranks should get"
                    f' the driver\'s value, set os.environ["{ALLOW}"] = "context" before the run'
                )
            if not is_returned and not (is_class_body and names):
                break
    return None


def _follow_value(code: CodeType, line: int, *, through_calls: bool) -> tuple[set[str], bool]:
    """Return the variables that `code` computes from the call in a line, and whether its caller gets such a value."""
    names: set[str] = set()
    is_returned = code.co_name in ("<lambda>", "<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")
    for node in _statements(code):
        is_derived = _spans(node, line) or bool(names & _names(getattr(node, "value", None)))
        call_count = sum(isinstance(part, ast.Call) for part in ast.walk(getattr(node, "value", None) or ast.Pass()))
        is_derived &= through_calls or call_count <= int(_spans(node, line))
        if isinstance(node, (ast.Assign, ast.AnnAssign, ast.AugAssign)):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            if is_derived:
                names.update(*map(_names, targets))
            elif isinstance(node, ast.Assign) and node.col_offset == 0:  # The script has replaced the value.
                names -= {target.id for target in targets if isinstance(target, ast.Name)}
        elif is_derived and isinstance(node, _SCOPES):  # The call is in a default value or in the body of a class.
            names.add(node.name)
        is_returned |= is_derived and isinstance(node, ast.Return)
    return names, is_returned or "self" in names


def _statements(code: CodeType) -> list[ast.stmt]:
    """Return the statements of a module or function in order. A nested definition counts as one statement."""
    scope: ast.AST = _parse(code.co_filename)
    if code.co_name != "<module>":
        definitions = [node for node in ast.walk(scope) if isinstance(node, _SCOPES) and node.name == code.co_name]
        later_definitions = [node for node in definitions if node.lineno >= code.co_firstlineno]
        scope = min(later_definitions, key=lambda node: node.lineno, default=ast.Pass())
    return [node for node in _descendants(scope) if isinstance(node, ast.stmt)]


def _parse(path: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(path)))
    except SyntaxError:  # The file is being edited.
        return ast.parse("")


def _descendants(parent: ast.AST) -> Iterator[ast.AST]:
    for node in ast.iter_child_nodes(parent):
        yield node
        if not isinstance(node, _SCOPES):
            yield from _descendants(node)


def _spans(node: ast.stmt, line: int) -> bool:
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def _names(expression: ast.AST | None) -> set[str]:
    return {node.id for node in ast.walk(expression or ast.Pass()) if isinstance(node, ast.Name)}
