"""Pickles the definitions of the script that another process may need later. Read `main_module.py` first.

The user hasn't asked for these definitions to be sent, and they may never be used. So sending them must not fail or
become expensive, even if they refer to a lock or to a large dataset. `PartPacker` first tests whether each object can
be pickled within a size limit. A definition that fails the test is omitted. A global variable that fails it is replaced
by a `MissingVariable`, which raises an error only if the receiver uses the variable.

A part must not duplicate objects that the receiver already has from the call or from an earlier part. It refers to such
objects by their tokens, using pickle's persistent ids.
"""

from __future__ import annotations

import contextlib
import io
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from types import FunctionType, ModuleType
from typing import Any, NoReturn

from raylaunch.core.pickling.definitions import ManifestMixin, global_names, pickled_globals

#: The persistent id of the dictionary of the script's global variables. Other persistent ids are tokens.
SCRIPT_GLOBALS_ID = "variables"
#: The names of classes whose instances can be pickled, but must stay in the process that owns them.
_PROCESS_LOCAL_TYPES = {"ActorHandle", "ObjectRef", "Connection"}
#: The methods with which a class customizes its pickling.
_PICKLING_METHODS = {"__reduce__", "__reduce_ex__", "__getstate__"}
#: The packages whose custom pickling is known to be harmless.
_TRUSTED_PACKAGES = {*sys.stdlib_module_names, "numpy", "torch"}


@dataclass(frozen=True)
class ScriptPart:
    """A group of pickled definitions, which can be loaded only after the call and all earlier parts."""

    #: The qualified names of the definitions.
    names: frozenset[str]
    #: The pickled definitions, with their `ScriptManifest`.
    data: bytes
    #: Global variables that may fail to load. Each is a separate pickle, so that a failure affects no other object.
    optional_variables: tuple[bytes, ...]


@dataclass
class PartPacker:
    """Builds the `ScriptPart`s for one receiver."""

    #: Either `cloudpickle` or `ray.cloudpickle`.
    pickle_module: ModuleType
    #: The script's global namespace.
    script_globals: dict[str, Any]
    #: The maximum pickled size of one definition or global variable.
    max_bytes: int
    #: Whether to reject objects with custom pickling code, whose cost and side effects are unknown.
    reject_custom_pickling: bool
    #: All tokens that have been assigned, by object id.
    tokens: dict[int, str]
    #: The tokens of the objects that the receiver already has, by object id.
    sent_tokens: dict[int, str] = field(default_factory=dict)
    #: The names of the global variables that the receiver already has.
    sent_names: set[str] = field(default_factory=set)
    #: The names of the global variables to which the sending rank has assigned new values.
    reassigned_names: Collection[str] = ()
    #: The initial values of the variables that began as None or as an empty container, such as caches. If the current
    #: value can't be sent, the receiver starts with the initial value.
    empty_defaults: dict[str, Any] = field(default_factory=dict)
    #: The objects in the parts, by token. `pack` fills this in.
    objects: dict[str, Any] = field(default_factory=dict)
    #: The tokens that the parts refer to. `pack` fills this in.
    referenced_tokens: set[str] = field(default_factory=set)
    #: The names of the current part's `optional_variables`.
    _optional_names: list[str] = field(default_factory=list)
    #: The result of `_find_problem` for each global variable that has been tried.
    _problems: dict[str, str | None] = field(default_factory=dict)

    def pack(self, definitions: Iterable[Any]) -> list[ScriptPart]:
        """Return a part with the classes, followed by a part with everything else.

        Classes come first so that they can be loaded alone. Functions are needed less often, and tend to use more
        global variables and modules.
        """
        unsent_objects = (obj for obj in definitions if id(obj) not in self.sent_tokens)
        sendable_objects = [obj for obj in unsent_objects if self._find_problem(obj) is None]
        classes = [obj for obj in sendable_objects if issubclass(type(obj), type)]

        parts = []
        for roots in (classes, sendable_objects):  # the second part refers to the classes by token
            with contextlib.suppress(Exception):  # a pickler may raise anything
                parts.append(self._pack_part(roots))
        return parts

    def value_to_send(self, name: str, value: Any) -> Any:
        """Return the value of a global variable if it can be sent with its function, and otherwise a substitute."""
        if name not in self._problems:
            self._problems[name] = self._find_problem(value)
        problem = self._problems[name]

        if problem is None:
            if name not in self.reassigned_names:
                return value
            # A value that the rank has created, such as a DDP model, may fail to unpickle in a child process. Send a
            # substitute here, and the real value in a separate pickle, which overwrites the substitute if it loads.
            if name not in self._optional_names:
                self._optional_names.append(name)
            problem = "it loads only in the rank"
        return self.empty_defaults.get(name, MissingVariable(name, problem))

    def check_sendable(self, value: Any) -> None:
        """Raise TypeError or ValueError if an object must not be pickled into a part."""
        value_type = type(value)
        if value_type.__name__ in _PROCESS_LOCAL_TYPES and value_type.__module__.startswith(("ray", "multiprocessing")):
            raise TypeError(f"the {value_type.__name__} belongs to its process")
        if self.reject_custom_pickling:
            self._check_no_side_effects(value)

        # Check an array's size in advance, because pickling would copy the array before its bytes are counted.
        size = _array_bytes(value)
        if size is not None:
            _SizeLimiter(self.max_bytes).add(size)

    def _check_no_side_effects(self, value: Any) -> None:
        """Raise TypeError if pickling an object would run unknown code, read a file, or load a lazy module."""
        value_type = type(value)
        if value_type is not MissingVariable and not issubclass(value_type, type):
            customizing_classes = [base for base in value_type.__mro__ if _PICKLING_METHODS & vars(base).keys()]
            packages = {base.__module__.partition(".")[0] for base in customizing_classes}
            is_readable_file = value_type is io.TextIOWrapper and value.readable()  # cloudpickle would read the file
            if is_readable_file or not packages.issubset(_TRUSTED_PACKAGES):
                raise TypeError(f"{value_type.__name__} uses custom pickling code")

        if value_type is FunctionType and value.__globals__ is self.script_globals:
            for name in global_names(value.__code__) - self.sent_names:
                if _is_lazy(self.script_globals.get(name)):  # cloudpickle would inspect the object, and so load it
                    raise TypeError(f"{name} is loaded on demand")

    def _find_problem(self, value: Any) -> str | None:
        """Try to pickle a value, and return the reason why it can't be sent, or None if it can.

        This test omits the global variables of the script's functions, because each variable is tested separately.
        """
        try:
            self._create_pickler(_SizeLimiter(self.max_bytes), include_globals=False).dump(value)
        except Exception as error:
            return str(error) or repr(error)
        return None

    def _pack_part(self, roots: list[Any]) -> ScriptPart:
        """Return a part that contains `roots` and the objects that they refer to."""
        self._optional_names = []
        data, names = self._dumps(roots=roots)

        optional_variables = []
        for name in self._optional_names:  # pickling a variable may append more names
            variable_data, _ = self._dumps(optional_variable={name: self.script_globals[name]})
            optional_variables.append(variable_data)
        return ScriptPart(names=frozenset(names), data=data, optional_variables=tuple(optional_variables))

    def _dumps(
        self, *, roots: Iterable[Any] = (), optional_variable: dict[str, Any] | None = None
    ) -> tuple[bytes, Iterable[str]]:
        """Pickle either a part's roots or one optional variable. Return the data and the names that it defines."""
        file = io.BytesIO()
        pickler = self._create_pickler(file, include_globals=True)
        pickler.tokens = self.tokens
        for root in roots:
            pickler.add_to_manifest(root)
        # The manifest must come last, because it is filled while the other two elements are pickled.
        pickler.dump((optional_variable, roots, pickler.manifest))

        # Keeping the objects alive also ensures that their ids are not reused.
        self.objects.update(pickler.manifest.objects)
        # An optional variable may fail to load, so later pickles must not refer to its contents.
        if optional_variable is None:
            self.sent_tokens.update({id(obj): token for token, obj in pickler.manifest.objects.items()})
            self.sent_names |= pickler.sent_names
        return file.getvalue(), pickler.manifest.names

    def _create_pickler(self, file: Any, *, include_globals: bool) -> Any:
        pickler_class = type("Pickler", (_PartMixin, self.pickle_module.CloudPickler), {})
        pickler = pickler_class(file)
        pickler.packer = self
        pickler.include_globals = include_globals
        pickler.script_globals = self.script_globals
        return pickler


def _array_bytes(value: Any) -> int | None:
    """Return the size of a NumPy array or of a tensor's storage, or None for any other object."""
    value_type = type(value)
    if not any(base.__module__ in ("numpy", "torch") for base in value_type.__mro__):
        return None
    try:
        size = value.untyped_storage().nbytes() if hasattr(value_type, "untyped_storage") else value.nbytes
    except Exception:  # for example, a sparse tensor has no storage
        return None
    return size if isinstance(size, int) else None


def _is_lazy(value: Any) -> bool:
    """Return whether `value` is a module from `importlib.util.LazyLoader`, or a proxy that overrides `__class__`."""
    value_type = type(value)
    is_proxy = any("__class__" in vars(base) for base in value_type.__mro__[:-1])  # the last base is `object`
    return is_proxy or (value_type.__module__, value_type.__name__) == ("importlib.util", "_LazyModule")


class _PartMixin(ManifestMixin):
    """A pickler mixin that lets a `PartPacker` decide which objects go into a part."""

    packer: PartPacker
    #: Whether to pickle the global variables that the script's functions use.
    include_globals: bool

    def persistent_id(self, value: Any) -> str | None:
        """Return a persistent id if the receiver already has the object, and otherwise None."""
        token = self.packer.sent_tokens.get(id(value))
        if token is not None:
            self.packer.referenced_tokens.add(token)
        return SCRIPT_GLOBALS_ID if value is self.script_globals else token

    def reducer_override(self, value: Any) -> Any:
        self.packer.check_sendable(value)
        return super().reducer_override(value)

    def _reduce_script_function(self, reduce_tuple: Any) -> Any:
        """Make a function use the receiver's existing global namespace, and send only the variables missing there."""
        globals_to_send = {}
        if self.include_globals:
            for name, value in pickled_globals(reduce_tuple).items():
                if name not in self.packer.sent_names:
                    globals_to_send[name] = self.packer.value_to_send(name, value)

        constructor, arguments, state, *rest = reduce_tuple
        state[1]["__globals__"] = globals_to_send
        # `persistent_id` turns the namespace into a reference to the receiver's namespace.
        code, _, *remaining_arguments = arguments
        arguments = (code, self.script_globals, *remaining_arguments)
        return super()._reduce_script_function((constructor, arguments, state, *rest))


class _SizeLimiter:
    """A file-like object that discards its data, and raises ValueError once it has received more than `limit` bytes."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._size = 0

    def write(self, data: Any) -> None:
        self.add(memoryview(data).nbytes)

    def add(self, size: int) -> None:
        self._size += size
        if self._size > self._limit:
            raise ValueError(f"it is larger than {self._limit:,} bytes")


class MissingVariable:
    """Stands in for a global variable that wasn't sent, and raises `NameError` when the program uses it."""

    def __init__(self, name: str, reason: str) -> None:
        self._missing_name = name
        self._missing_reason = reason

    def __reduce__(self) -> tuple[Any, ...]:
        return MissingVariable, (self._missing_name, self._missing_reason)

    def _raise_name_error(self, *_: Any, **__: Any) -> NoReturn:
        name = self._missing_name
        reason = self._missing_reason
        raise NameError(
            f"{name}, a global variable of the driver's script, wasn't sent to this process: {reason}. Pass it as an"
            " argument, or move the code that uses it into a module"
        )

    __getattr__ = _raise_name_error
    __getitem__ = _raise_name_error
    __setitem__ = _raise_name_error
    __call__ = _raise_name_error
    __len__ = _raise_name_error
    __enter__ = _raise_name_error
    __exit__ = _raise_name_error
    __str__ = _raise_name_error
    __eq__ = _raise_name_error
    __hash__ = _raise_name_error
