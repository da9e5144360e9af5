"""Keeps an object that a module holds, such as the `cfg` of `from config import cfg`, one object in the receiver.

A pickle holds copies. So train_fn would change its copy of `cfg`, while all modules use the original that their import
has created. Instead, the sender pickles each copy together with its address (see `module_objects.py`). The receiver
fills the original with the copy's values, and uses the original. If it has no original, it uses the copy.

The global variables of a module's local function, such as a decorator's wrapper, are the exception: the function gets
the module's real variables, with the receiver's values. A message has three parts:

    the `Header`      tells the receiver what to import, before any object is filled
    the pickles       hold a persistent id for each object with an address
    the fallback      has the global variables of those functions, and is read only if a module can't be imported
"""

from __future__ import annotations

import contextlib
import importlib
import pickle
import sys
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from types import CodeType, FunctionType, ModuleType
from typing import IO, Any, NamedTuple

import cloudpickle

from raylaunch._internal.core.pickling.module_objects import (
    Address,
    Namespaces,
    differing_keys,
    fill,
    find_objects,
    keys_holding,
    origin_of,
)
from raylaunch._internal.core.system.environ_reads import RankReads, watch_environ
from raylaunch._internal.core.system.import_hooks import SpecObserver, load_within

_MAX_LISTED_KEYS = 5
#: The objects that this process has received, by id. Its `__main__` doesn't hold them as the driver's does.
_received_objects: dict[int, Any] = {}
#: The copies whose finalizers must not run, because they would close a file that the original now uses.
_kept_copies: list[Any] = []


class Header(NamedTuple):
    """The information with which the receiver finds its originals."""

    #: The modules that the pickles need.
    imports: list[str]
    #: The modules that hold any objects, in the order in which the sender has searched them.
    searched: list[str]
    #: The address of each object that was sent, with all variables of the project that refer to the object.
    variables: dict[Address, list[tuple[str, str]]]
    #: All modules of the project that the sender has imported.
    project_modules: set[str]


class ImportedObjectsMixin:
    """A pickler mixin that sends objects with their addresses. It needs cloudpickle's unchanged reduce tuples."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        callers = [(frame.f_code, frame.f_globals) for frame, _ in traceback.walk_stack(None)]
        #: The code of the sender's callers, and of the functions that they define. It counts as part of the script.
        self._callers_code = {id(nested) for code, _ in callers for nested in _with_nested_code(code)}
        # Importing a module whose top level is still running would start the run again.
        self._namespaces = _importable_namespaces(
            excluded_ids={id(namespace) for code, namespace in callers if code.co_name == "<module>"}
        )
        used_ids = {*map(id, list(vars(sys.modules["__main__"]).values())), *_received_objects}
        self._objects = find_objects(self._namespaces, used_ids=used_ids)
        self._addresses = {id(value): address for address, value in self._objects.items()}
        self._sent: dict[int, Address] = {}
        self._left_out: set[Address] = set()
        self._imports: list[str] = []
        self._fallback: list[tuple[dict[str, Any], dict[str, Any]]] = []
        self._is_copy_next = False
        #: The global variables that were pickled with functions, in order, for messages about errors.
        self.global_variables: list[tuple[str, Any]] = []

    def persistent_id(self, value: Any) -> Any:
        """Return the copy, its address and whether it is new. Unlike a reducer, this method sees dicts and lists."""
        address = self._addresses.get(id(value))
        if address is None or self._is_copy_next:
            self._is_copy_next = False
            if type(value) is ModuleType:
                self._imports.append(value.__name__)
            return None
        is_first = id(value) not in self._sent
        self._sent[id(value)] = address
        self._imports.append(address[0])
        if is_first and not self.sends_copy(value, address=address):
            self._left_out.add(address)
        if address in self._left_out:
            return None, address, False
        self._is_copy_next = True  # The pickler asks about the first item of the tuple next.
        return value, address, is_first

    def sends_copy(self, value: Any, address: Address) -> bool:  # noqa: ARG002
        """Return False if the receiver should use its original as it is."""
        return True

    def reducer_override(self, value: Any) -> Any:
        reduce_tuple = super().reducer_override(value)  # type: ignore[misc]
        is_function = type(value) is FunctionType
        if reduce_tuple is NotImplemented and (is_function or issubclass(type(value), type)):
            self._imports.append(value.__module__)
        elif is_function:
            # cloudpickle 3.1 creates the function with `namespace`, and later adds the variables in its state.
            constructor, (code, namespace, *arguments), (_, state), *_ = reduce_tuple
            module = value.__globals__.get("__name__")
            if self._namespaces.get(module) is value.__globals__ and id(code) not in self._callers_code:
                # A caller's function from the same module must keep `namespace`, or it would change the real variables.
                namespace = self._objects.setdefault((module,), dict(namespace))
                self._addresses[id(namespace)] = (module,)
                self._fallback.append((namespace, state["__globals__"]))
                state["__globals__"] = {}
                reduce_tuple = constructor, (code, namespace, *arguments), *reduce_tuple[2:]
            self.global_variables += state["__globals__"].items()
        return reduce_tuple

    def finish(self) -> bytes:
        """Append the fallback, and return the pickled header, which must be put before all pickles."""
        variables: dict[Address, list[tuple[str, str]]] = {address: [] for address in self._sent.values()}
        project_modules = set()
        for module, namespace in self._namespaces.items():
            if variables and origin_of(namespace) == "project":
                project_modules.add(module)
                for name, value in namespace.copy().items():
                    if id(value) in self._sent:
                        variables[self._sent[id(value)]].append((module, name))
        header = Header(
            imports=[name for name in dict.fromkeys(self._imports) if name in self._namespaces],
            searched=list(dict.fromkeys(address[0] for address in self._objects if variables)),
            variables=variables,
            project_modules=project_modules,
        )
        # An unpicklable variable matters only to a receiver without the module. A failure would end the message.
        with contextlib.suppress(Exception):
            while self._fallback:
                namespace, values = self._fallback.pop()
                self.dump((namespace, values if is_picklable(values) else None))  # type: ignore[attr-defined]
            self.dump(None)  # type: ignore[attr-defined]
        return pickle.dumps(header)


class Unpickler(pickle.Unpickler):
    """Loads a message of `ImportedObjectsMixin`. A persistent id that is a number is an index into `references`."""

    def __init__(
        self, file: IO[bytes], references: Sequence[Any] = (), buffers: Sequence[Any] = (), *, is_from_driver: bool
    ) -> None:
        self._header: Header = pickle.load(file)  # noqa: S301 - sent by the driver or the parent
        super().__init__(file, buffers=buffers)
        self._references = references
        self._import_errors: dict[str, BaseException] = {}
        self._lacking_module: str | None = None
        self._namespaces: Namespaces = {}
        self._originals: dict[Address, Any] = {}
        self._is_from_driver = is_from_driver
        self._reads = RankReads()
        #: The modules during whose import the project's code has read a variable such as RANK.
        self._rank_readers: set[str] = set()
        #: The ids of the originals that keep this rank's values, while the call uses copies.
        self._separate_ids: set[int] = set()
        self._filled_lists: list[list[Any]] = []

    def load(self) -> Any:
        with watch_environ(self._reads):  # The pickle itself imports modules too.
            return super().load()

    def _find_originals(self) -> None:
        # A module may register itself in an object, which must happen before the object gets the sender's values.
        for name in self._header.imports:
            try:
                importlib.import_module(name)
            except (Exception, SystemExit) as error:  # For example, the node lacks the module, or a file that it reads.
                self._import_errors[name] = error
        self._namespaces = _importable_namespaces(excluded_ids=set())
        for stack in self._reads.stacks():
            if self._is_from_driver and origin_of(self._namespaces.get(stack[0], {})) == "project":
                self._rank_readers.update(stack)
        searched = {name: self._namespaces[name] for name in self._header.searched if name in self._namespaces}
        roots = {address[:2] for address in self._header.variables if address[0] in searched and len(address) > 1}
        self._originals = find_objects(searched, used_ids={id(searched[module].get(name)) for module, name in roots})

    def persistent_load(self, persistent_id: Any) -> Any:
        if isinstance(persistent_id, int):
            return self._references[persistent_id]
        # Not earlier, because the first objects of a pickle may prepare the imports, as those of the pytest plugin do.
        if not self._namespaces:
            self._find_originals()
        copy, address, is_first = persistent_id
        module, *path = address
        if not path:
            if module not in self._namespaces:
                self._lacking_module = module
            return self._namespaces.get(module, copy)
        if copy is None:
            return self._originals[address]

        original = self._originals.get(address)
        if is_first and self._rank_readers and type(original) is type(copy):
            self._separate_if_different(address, copy)
        if id(original) in self._separate_ids:
            return copy
        value = original if type(original) is type(copy) else copy
        # The fallback's objects aren't in the header, and keep their values.
        if is_first and address in self._header.variables:
            # The objects of the standard library, such as `os.environ`, describe this process.
            if value is not copy and origin_of(self._namespaces[module]) != "standard":
                fill(value, copy)
                if type(value) is list:
                    self._filled_lists.append(value)
                if hasattr(type(copy), "__del__"):
                    _kept_copies.append(copy)
            for holder, name in self._header.variables[address]:
                self._namespaces.get(holder, {})[name] = value  # The sender may have assigned the variable.
            if len(path) == 1:
                _received_objects[id(value)] = value
        return value

    def _separate_if_different(self, address: Address, copy: Any) -> None:
        """Leave a module's object unchanged if the driver's copy differs, because the copy may hold another rank."""
        original = self._originals[address]
        # An object's parts are loaded before the object. Filling it would replace a separate part with the copy.
        keys = keys_holding(original, part_ids=self._separate_ids)
        if address[0] in self._rank_readers:
            keys += differing_keys(original, copy)
        if not keys or address not in self._header.variables:
            return
        self._separate_ids.add(id(original))
        name = ".".join(map(str, address))
        warnings.warn(
            f"the import of {address[0]} depends on a variable such as RANK, and {name} differs from the driver's"
            f" object in {keys[:_MAX_LISTED_KEYS]}. So the modules use this rank's object, but train_fn has a copy with"
            " the driver's values. To use one object, import it only inside train_fn, and set its values there",
            stacklevel=1,
        )

    def finish(self) -> None:
        """Prepare for later imports, and give the functions of the lacking modules the sender's global variables."""
        if self._filled_lists:
            _prevent_double_entries(self._filled_lists, modules=self._header.project_modules)
        if self._lacking_module is None:
            return
        import_error = self._import_errors.get(self._lacking_module, ModuleNotFoundError(name=self._lacking_module))
        try:
            for namespace, variables in iter(self.load, None):
                if namespace["__name__"] not in self._namespaces:
                    namespace.update(variables)  # fails for None
        except Exception as error:  # The sender couldn't pickle a variable, or a variable needs the module too.
            raise import_error from error


def _prevent_double_entries(lists: Sequence[list[Any]], *, modules: set[str]) -> None:
    """Keep modules from registering themselves again, in lists that already show the sender's import of these modules.

    Importing the modules in advance would be wrong, because the function may first set values that they read.
    """

    @contextlib.contextmanager
    def drop_double_entries() -> Iterator[None]:
        copies = [entries.copy() for entries in lists]
        yield
        for entries, copy in zip(lists, copies, strict=True):
            if 0 < len(copy) < len(entries):  # If a list was empty, the program has removed the sender's entries.
                entries[:] = copy

    def on_spec(spec: ModuleSpec) -> None:
        if spec.name in modules:
            load_within(spec, drop_double_entries)

    SpecObserver(on_spec)


def is_picklable(value: Any, dumps: Callable[[Any], Any] = cloudpickle.dumps) -> bool:
    try:
        dumps(value)
    except Exception:  # a pickler may raise anything
        return False
    return True


def _importable_namespaces(excluded_ids: set[int]) -> Namespaces:
    """Return the variables of the modules, by name. Python lists a module after the modules that it has imported."""
    modules = sys.modules.copy()
    copies = [modules.get(name) for name in ("cloudpickle.cloudpickle", "ray.cloudpickle.cloudpickle")]
    by_value = [name for copy in copies if copy for name in copy.list_registry_pickle_by_value()]
    # raylaunch's own variables describe the process that they are in.
    excluded_prefixes = tuple(f"{name}." for name in ("raylaunch", *by_value))
    namespaces = {
        name: object.__getattribute__(module, "__dict__")  # `vars` would execute a lazily imported module
        for name, module in modules.items()
        if issubclass(type(module), ModuleType) and module is not modules["__main__"]
    }
    return {
        name: namespace
        for name, namespace in namespaces.items()
        if id(namespace) not in excluded_ids and not f"{name}.".startswith(excluded_prefixes)
    }


def _with_nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _with_nested_code(constant)
