"""Refuses a call whose modules would miss a change that the driver has made to a global variable (ADR 54).

A rank imports the modules afresh, so its `cfg` has the defaults. The driver reads the script's source for the variables
that the script may change, and follows the call to the code that reads them. Each rank then compares those variables
with its own, before the function starts.

The driver's first run is refused for any difference, and for an assignment in a loop around the run, as in a sweep.
Nobody may be watching a later run, and the driver may only have updated a timer. So that run is refused only if the
ranks' code takes a part that differs. Code that passes an object on, or calls its method, takes the whole object.

The *script* is the user's code on the driver's stack, together with the user's functions that this code calls. Under
pytest, the test's active patches count as the script's changes too.

The check misses the following, and the ranks then train with their modules' own values:

- A change that an import makes, such as `import overrides` in the driver. A module's top level has left the stack.
- A change through another name for a part of the object, as after `options = cfg.optimizer`. Only the objects that
  are themselves variables of a module are watched.
- A value that a module reads only during its import, as in `WIDTH = cfg.width`. The driver follows only functions.
- Code that is reached by a computed name, as with `importlib.import_module(name)` or `globals()[name]`.
- A change outside the sample of a large object (see `fingerprints.py`), and code to which only such a part leads.
"""

from __future__ import annotations

import dataclasses
import functools
import gc
import inspect
import itertools
import linecache
import logging
import os
import re
import sys
import traceback
from collections import Counter, defaultdict
from collections.abc import Iterable
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from raylaunch._internal.core.pickling.fingerprints import (
    MANY_ITEMS,
    MAX_SEARCHED_PARTS,
    SCALAR_TYPES,
    fingerprint,
    is_definition,
)
from raylaunch._internal.core.pickling.imported_objects import ImportedObjectsMixin, import_module, key_of
from raylaunch._internal.core.pickling.variable_uses import (
    ASSIGN,
    CALL,
    IMPORT,
    READ,
    TOP_LEVEL,
    UPDATE,
    Use,
    find_uses,
)
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.own_code import PYTHON, is_own_code, library_of
from raylaunch._internal.private_apis.mock_private import active_patches

#: For the key of a variable, the paths through which the ranks' code takes values.
_Paths = dict[Any, set[tuple[str, ...]]]
_WHOLE_OBJECT = ()
#: Takes the place of a file and a line for a test's patch.
_PATCH = "<patch>"
#: Whether a run of this driver has got past the checks of its call. Nobody may be watching the driver's later runs, so
#: a harmless difference doesn't refuse them. `driver/outcome.py` sets this variable.
has_driver_trained = False


class Change(NamedTuple):
    """A possible change of a variable, which the ranks' modules would miss."""

    place: str
    is_swept: bool
    #: The driver's fingerprints of the parts that a rank compares, by their paths.
    parts: dict[tuple[str, ...], str]


#: The modules and variables that the script may change. The value is None unless the ranks' modules would miss that.
Changes = dict[tuple[str, str], Change | None]


def find_changes(call: Any, pickler: ImportedObjectsMixin) -> Changes:
    """Return the variables of modules that the driver's script may change."""
    candidates = [*itertools.starmap(_use_of_patch, active_patches()), *_script_uses()]
    suspects = [(use, variable) for use in candidates for variable in _changed_variables(use, pickler)]
    libraries = {None, *(_library_of_module(module) for _, (module, _) in suspects)}
    read, handled = _follow(call, pickler, libraries) if suspects else ({}, set())
    changes: Changes = dict.fromkeys(variable for _, variable in suspects)
    for module, name in changes:
        value = pickler.modules[module].get(name)
        key = key_of(name, value)
        uses = [use for use, variable in suspects if variable == (module, name)]
        missed = [use for use in uses if not handled & {key, (key, use.path, use.action)}]
        if (key, CALL) in handled:  # The call may set the variable up, but it doesn't repeat a patch.
            missed = [use for use in missed if use.place == _PATCH]
        if key in read and missed:
            changes[module, name] = _describe_change(value, missed, paths=read[key], max_work=_max_work(changes))
    return changes


def _max_work(changes: Changes) -> int:
    """Return the limit for the fingerprint of each variable. Many variables share the time, down to a minimum."""
    return max(200_000 // max(len(changes), 4), 5000)


def _describe_change(value: Any, uses: list[Use], *, paths: set[tuple[str, ...]], max_work: int) -> Change:
    """Combine the script's uses that may change a variable with the paths through which the ranks take its values."""
    if has_driver_trained:
        return Change(uses[0].place, is_swept=False, parts=_fingerprints(value, paths, max_work=max_work))
    assigned = [use for use in uses if use.is_in_running_loop and use.action in (ASSIGN, UPDATE)]
    swept = [use for use in assigned if any(_overlaps(use.path, path) for path in paths)]
    parts = _fingerprints(value, [_WHOLE_OBJECT], max_work=max_work)
    return Change((swept or uses)[0].place, is_swept=bool(swept), parts=parts)


def _overlaps(assigned: tuple[str, ...], taken: tuple[str, ...]) -> bool:
    return assigned[: len(taken)] == taken[: len(assigned)]


def _part(value: Any, path: tuple[str, ...]) -> Any:
    """Follow a path as far as no code has to run. A method, a property or a computed key stands for its whole owner."""
    for step in path:
        items = value if issubclass(type(value), dict) else getattr(value, "__dict__", {})
        key = re.sub(r"^\['([^'\\]*)'\]$", r"\1", step)
        if key not in items:
            # A mapping of another class may compute the item, for example from a dotted key.
            is_absent = key != step and type(value) in (dict, defaultdict, Counter)
            return None if is_absent else value
        value = items[key]
    return value


def refuse_missed_changes(changes: Changes) -> None:
    """Raise `ConfigError` in a rank whose modules lack a change. A run that has begun to train is never refused."""
    is_first_generation = int(os.environ.get("RAYLAUNCH_GENERATION", "1")) <= 1
    for (module, name), change in changes.items():
        own_module = import_module(module, has_fallback=True) if change and is_first_generation else None
        if not change or not own_module:
            continue
        own = vars(own_module).get(name)
        if change.is_swept or _fingerprints(own, change.parts, max_work=_max_work(changes)) != change.parts:
            if change.place == _PATCH:
                raise ConfigError(
                    f"the test has patched {name!r} of the module {module}, but a rank imports that module afresh, and"
                    " would run the real code. Remove the patch from the test and its fixtures, and apply it in the"
                    " function that the ranks call, as the guide 'Test distributed code' shows under 'Patch inside the"
                    " ranks'"
                )
            problem = "gets a value for each run" if change.is_swept else "has other values"
            raise ConfigError(
                f"{name!r} of the module {module} {problem} in the driver, which may have changed it at {change.place}."
                " A rank imports the module afresh, so its modules would train without that change. Move the change"
                " into the function, and pass its values in `args`, or launch the script with `raylaunch run`. If the"
                f" rank's own values are right, add this line to the function: `from {module} import {name} as _`"
            )


def _script_uses() -> list[Use]:
    uses: list[Use] = []
    for frame in (frame for frame, _ in traceback.walk_stack(None) if is_own_code(frame.f_code.co_filename)):
        line = TOP_LEVEL if frame.f_code.co_name == "<module>" else frame.f_code.co_firstlineno
        # A notebook's earlier cells exist only in `linecache`.
        is_cell = line == TOP_LEVEL and "__file__" not in frame.f_globals
        cells = [file for file in list(linecache.cache) if is_cell and is_own_code(file) and not os.path.isfile(file)]
        for file in dict.fromkeys([*cells, frame.f_code.co_filename]):
            current_line = frame.f_lineno if file == frame.f_code.co_filename else 0
            uses += find_uses(file, line, frame.f_globals, frame.f_locals, current_line=current_line)

    followed = set()
    for use in (use for use in uses if use.action == CALL):  # The list grows meanwhile.
        path = use.path or (["__init__"] if issubclass(type(use.value), type) else [])
        callee = functools.reduce(lambda owner, name: inspect.getattr_static(owner, name, None), path, use.value)
        callee = callee.__func__ if type(callee) in (classmethod, staticmethod) else callee
        if type(callee) is FunctionType and is_own_code(callee.__code__.co_filename) and callee not in followed:
            followed.add(callee)
            uses += find_uses(callee.__code__.co_filename, callee.__code__.co_firstlineno, callee.__globals__, {})
    return uses


def _use_of_patch(target: Any, name: str) -> Use:
    """Describe a test's patch as an assignment. The search of the source misses a target that is a string."""
    use = Use({}, "", target, (name,), ASSIGN, place=_PATCH, is_attribute=True, is_imported=False)
    is_module = issubclass(type(target), ModuleType)
    return dataclasses.replace(use, scope=vars(target), name=name, value=None, path=()) if is_module else use


def _changed_variables(use: Use, pickler: ImportedObjectsMixin) -> list[tuple[str, str]]:
    """Return the module and the name of each variable that an expression may change."""
    cls = type(use.value)
    is_written = use.action in (ASSIGN, UPDATE)
    if issubclass(cls, ModuleType) and use.action == UPDATE:
        variables = [(use.value.__name__, name) for name in vars(use.value) if not name.startswith("__")]
    elif issubclass(cls, type) and is_written:
        variables = [(use.value.__module__, use.value.__name__)]
    elif is_written and not use.path and pickler.modules.get(use.scope.get("__name__", "")) is use.scope:
        variables = [(use.scope["__name__"], use.name)]
    else:
        return _changed_object(use, pickler)
    return [
        (module, name) for module, name in variables if module in pickler.modules and not _library_of_module(module)
    ]


def _changed_object(use: Use, pickler: ImportedObjectsMixin) -> list[tuple[str, str]]:
    """Return the variable of an object that is written to, whose method is called, or that is passed on."""
    cls: Any = type(use.value)
    is_written = use.action == UPDATE or (use.action == ASSIGN and bool(use.path))
    is_handed_over = use.action not in (READ, IMPORT, ASSIGN) and bool(use.path) == (use.action == CALL)
    # A path or a device can't change, and each process sets up its own loggers.
    is_mutable = bool(cls.__dictoffset__) or cls.__hash__ in (None, object.__hash__)
    is_data = is_mutable and not is_definition(use.value) and not issubclass(cls, logging.Logger)
    holder = pickler.holders.get(id(use.value)) if is_data and (is_written or is_handed_over) else None
    library = holder and _library_of_module(holder[0])
    # A library's object counts if the script has imported it by its name. An object that can't be pickled, such as a
    # console, describes its process.
    is_watched = not library or (library != PYTHON and not use.is_attribute)
    return [holder] if holder and is_watched and (is_written or pickler.is_picklable(use.value, sample=True)) else []


def _follow(call: Any, pickler: ImportedObjectsMixin, libraries: set[str | None]) -> tuple[_Paths, set[Any]]:
    """Follow the call's objects, and the code of `libraries`, in which None stands for the user's code.

    Returns the variables that a rank would take from its modules, with their paths. The set has the changes that the
    rank repeats, and the keys of the variables that the function takes care of.
    """
    reached: set[Any] = set()
    # The source doesn't tell which values of these variables the ranks take, because other objects contain them.
    contained: set[Any] = set()
    paths: _Paths = defaultdict(set)
    handled: set[Any] = set()
    visited: dict[tuple[int, str], Any] = {}
    # For a part, the id of the variable in which the search has found it. Each variable has a limit of its own.
    roots: dict[int, int] = {}
    searched: Counter[int] = Counter()
    # An object is a part of the call itself, or of a copied global variable, or it comes from a rank's module.
    pending: list[tuple[Any, str]] = [(call, "call")]
    for value, origin in ((value, origin) for value, origin in pending if (id(value), origin) not in visited):
        visited[id(value), origin] = value
        reached.update([id(value)] if origin == "module" or is_definition(value) else [])
        if not is_definition(value):
            parts = [part for part in gc.get_referents(value)[:MANY_ITEMS] if type(part) not in SCALAR_TYPES]
            contained.update(map(id, parts) if origin == "module" else ())
            root = roots.get(id(value), id(value))
            is_exhausted = searched[root] > MAX_SEARCHED_PARTS
            searched[root] += len(parts)
            roots.update(dict.fromkeys(map(id, parts), root))
            pending += [(part, origin) for part in parts if not is_exhausted or is_definition(part)]
        elif type(value) is not FunctionType:
            module = value.__module__ if issubclass(type(value), type) else vars(value).get("__name__", "")
            is_copy = module not in pickler.modules
            attributes = (
                vars(value) if module == "__main__" or (not is_copy and _library_of_module(module) in libraries) else {}
            )
            contained.update(key_of(name, item) for name, item in attributes.items() if not is_copy)
            parts = [*attributes.values(), *(value.__bases__ if issubclass(type(value), type) else ())]
            pending += [(part, origin if is_copy else "module") for part in parts if type(part) is not ModuleType]
        else:
            is_copy = pickler.has_copied_globals(value)
            file = value.__code__.co_filename
            line = value.__code__.co_firstlineno
            uses = list(find_uses(file, line, value.__globals__)) if library_of(file) in libraries else []
            own_uses = [
                use for use in uses if use.action != IMPORT and (not is_copy or use.is_attribute or use.is_imported)
            ]
            for use in own_uses:
                path = use.path[:-1] if use.action == CALL else use.path
                paths[_key(use)].update([] if use.action in (ASSIGN, UPDATE) else [path])
            handled.update((_key(use), use.path, use.action) for use in own_uses)
            handled.update(_taken_over(uses) if is_copy or origin == "call" else ())
            # A module matters as a whole only if it is passed on. The closure leads to a decorated function.
            used = [use for use in uses if type(use.value) is not ModuleType or use.action not in (READ, IMPORT)]
            pending += [
                (use.value, "copy" if is_copy and not (use.is_attribute or use.is_imported) else "module")
                for use in used
                if use.action != IMPORT
            ]
            pending += [
                ((value.__closure__, vars(value)), origin),
                (value.__defaults__, origin if is_copy else "module"),
            ]
    return paths | {key: paths[key] | {_WHOLE_OBJECT} for key in contained | (reached - paths.keys())}, handled


def _taken_over(uses: list[Use]) -> set[Any]:
    """Return the keys of the variables that a function imports itself, and then either changes or doesn't use.

    For a variable that the function calls, the result has the key together with `CALL`.
    """
    imported = [use for use in uses if use.is_imported]
    unused = {_key(use) for use in imported} - {_key(use) for use in imported if use.action != IMPORT}
    called = {(_key(use), CALL) for use in imported if use.action == CALL}
    return unused | called | {_key(use) for use in imported if use.action in (ASSIGN, UPDATE)}


def _key(use: Use) -> Any:
    return key_of(use.name, use.value)


def _library_of_module(name: str) -> str | None:
    return library_of(str(vars(sys.modules[name]).get("__file__") or "<frozen >"))


def _fingerprints(value: Any, paths: Iterable[tuple[str, ...]], *, max_work: int) -> dict[tuple[str, ...], str]:
    """Return the fingerprints of the parts at `paths`. Several paths may lead to one part, as properties do."""
    parts = {path: _part(value, path) for path in paths}
    distinct = {id(part): part for part in parts.values()}
    texts = {key: fingerprint([part, _class_attributes(part)], max_work=max_work) for key, part in distinct.items()}
    return {path: texts[id(part)] for path, part in parts.items()}


def _class_attributes(value: Any) -> dict[str, Any]:
    attributes = vars(value) if issubclass(type(value), type) else {}
    return {name: item for name, item in attributes.items() if not name.startswith("_")}
