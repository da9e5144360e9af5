"""Recreates the classes and functions of the driver's script in a rank's `__main__` module.

**The problem.** Suppose that the user's script defines a class `Net`, and a train_fn that uses it. cloudpickle sends
both by value, so the rank can call train_fn. But the rank's `__main__` is the main program of a worker process, which
has no attribute `Net`. That matters as soon as the rank uses the standard `pickle`, as `torch.save`, a DataLoader's
queues and the object collectives do. `pickle` stores only the name `__main__.Net`, and fails if that name doesn't lead
to the class. `multiprocessing` solves this problem by importing the script again in the child. A rank can't do that,
because the script may be a notebook, may be missing on the node, or may lack a main guard.

**Terms.** A *definition* is a class, or a function that `pickle` would save by name. A *token* is a random string that
identifies a definition, or the value of a global variable, in all processes of a run. A *manifest* lists the objects in
a pickle, by token and by name.

**From the driver to a rank.** While the driver pickles the call, it collects a manifest. `dump_with_script` appends
that manifest to the same pickle. Loading the pickle creates a `ScriptLoader`, which adds the listed definitions to
`__main__`.

The rank may also need definitions that the call doesn't refer to, for example to load a checkpoint that contains an
instance of another class. So the script's remaining definitions are sent too, in separate pickles called *parts*
(`script_parts.py`). Loading a part may be slow or may fail, since it can import modules that train_fn doesn't need. The
`ScriptLoader` therefore installs itself as the module-level `__getattr__` of `__main__` (PEP 562), and loads parts only
when one of their names is looked up.

**From a rank to its children.** A forked child inherits `__main__`, but a child that `multiprocessing` spawns does not.
So the `ScriptLoader` registers a reducer for process objects, which sends all definitions to the child as parts.

**From a rank back to the driver.** If train_fn returns a `Net`, the driver should receive an instance of its own class,
not of a copy. `ReturnValueMixin` therefore pickles a definition as its token, which the driver looks up.
"""

from __future__ import annotations

import contextlib
import copy
import io
import pickle
import sys
import threading
import weakref
from collections.abc import Callable, Iterable
from multiprocessing import context, process, reduction
from types import ModuleType
from typing import Any

import cloudpickle

from raylaunch.core.pickling.definitions import ByValueMixin, ScriptManifest, is_definition, reads_variables
from raylaunch.core.pickling.script_parts import SCRIPT_GLOBALS_ID, PartPacker, ScriptPart

#: The maximum pickled size, in bytes, of a definition or global variable that the call doesn't refer to. Larger objects
#: are not sent. This limit and `SPAWN_LIMIT` are based on judgement rather than on measurements.
MAX_UNREFERENCED_BYTES = 1_000_000
#: The maximum pickled size, in bytes, of a definition or global variable that a rank sends to a spawned child.
SPAWN_LIMIT = 100_000_000
#: Before Python 3.12, no parts are sent if the recursion limit is higher than this, because a deeply nested object
#: could overflow the pickler's C stack.
SAFE_RECURSION_LIMIT = 10_000

#: The definitions that this process has sent or received, by their tokens.
_DEFINITIONS: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()


def dump_with_script(pickler: Any, pickle_module: ModuleType, value: Any) -> dict[str, Any]:
    """Pickle `value` in such a way that loading it also adds the script's definitions to `__main__`.

    Args:
        pickler: a pickler that includes `ManifestMixin`.
        pickle_module: the module that the pickler is based on, `cloudpickle` or `ray.cloudpickle`.
        value: the object to pickle.

    Returns:
        The script's objects that were sent, by token. The caller must keep them alive until the ranks' return values
        and exceptions have been unpickled.
    """
    objects: dict[str, Any] = {}

    def reduce_script() -> tuple[Any, ...]:
        """Build the parts. This runs after `value` has been pickled, when the manifest is complete."""
        script_globals = pickler.script_globals or vars(sys.modules["__main__"])
        call_objects = pickler.manifest.objects
        packer = PartPacker(
            pickle_module=pickle_module,
            script_globals=script_globals,
            max_bytes=MAX_UNREFERENCED_BYTES,
            reject_custom_pickling=True,
            tokens=pickler.tokens,
            sent_tokens=dict(pickler.tokens),
            sent_names=set(pickler.sent_names),
        )
        definitions = []
        if sys.version_info >= (3, 12) or sys.getrecursionlimit() <= SAFE_RECURSION_LIMIT:
            definitions = [obj for obj in list(script_globals.values()) if _is_script_definition(obj)]
        parts = packer.pack(definitions)

        objects.update(call_objects | packer.objects)
        _register_tokens(objects)

        # The rank needs the token of a variable's value only if a part refers to that value.
        needed_objects = {
            token: obj for token, obj in call_objects.items() if is_definition(obj) or token in packer.referenced_tokens
        }
        manifest = ScriptManifest(objects=needed_objects, names=pickler.manifest.names)
        return ScriptLoader, (pickler.receiver_globals, parts, manifest)

    def reduce_value_and_script() -> tuple[Any, ...]:
        return _return_value, (value, _LazyReduction(reduce_script))

    pickler.dump(_LazyReduction(reduce_value_and_script))
    pickler.clear_memo()  # breaks a reference cycle, which would delay the release of Ray's references
    return objects


class ReturnValueMixin(ByValueMixin):
    """A pickler mixin for a rank's return value or exception, which replaces the script's definitions with tokens.

    The driver resolves each token to its original class or function. However, a function that reads global or closure
    variables is pickled by value, because the rank may have changed those variables.
    """

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        script = vars(sys.modules["__main__"]).get("__getattr__")
        objects = script.objects if isinstance(script, ScriptLoader) else {}
        self._tokens = {id(obj): token for token, obj in objects.items() if is_definition(obj)}

    def reducer_override(self, value: Any) -> Any:
        """Reduce a definition of the script to its token, and any other object as usual."""
        token = self._tokens.get(id(value))
        if token and not reads_variables(value, visited_ids=set()):
            return _resolve_token, (token,)
        return super().reducer_override(value)


class ScriptLoader:
    """Provides the definitions of the driver's script in a rank, or in a process that a rank has spawned.

    The constructor runs during unpickling. It adds the loaded definitions to `__main__`, and installs this object as
    `__main__.__getattr__` in order to load the other definitions on demand.

    Args:
        script_globals: the global namespace that the script's functions share in this process. It is separate from the
            namespace of `__main__`.
        parts: the pickled definitions to load on demand, in the order in which they must be loaded.
        manifest: the objects that have already been loaded.
    """

    def __init__(self, script_globals: dict[str, Any], parts: list[ScriptPart], manifest: ScriptManifest) -> None:
        #: The loaded definitions and values of global variables, by token.
        self.objects: dict[str, Any] = {}
        #: The loaded definitions, by qualified name.
        self._definitions: dict[str, Any] = {}
        self._script_globals = script_globals
        self._pending_parts = parts
        #: The `id()` of each global variable's value when it was loaded. A different id later means that the program
        #: has reassigned the variable.
        self._initial_ids: dict[str, int] = {}
        #: Copies of the initial values that were None or an empty container. See `PartPacker`.
        self._empty_defaults: dict[str, Any] = {}
        self._load_lock = threading.RLock()

        main_namespace = vars(sys.modules["__main__"])
        for name in self._unloaded_names():
            # Ray's worker program may define the same name, in which case `__getattr__` would never be called.
            main_namespace.pop(name, None)
        main_namespace["__getattr__"] = self
        self._install(manifest, set(script_globals))

    def __call__(self, name: str) -> Any:
        """Return a missing attribute of `__main__`, loading parts in order until one of them defines it."""
        main_namespace = vars(sys.modules["__main__"])
        with self._load_lock:
            while name not in main_namespace and name in self._unloaded_names():
                try:
                    self._load(self._pending_parts[0].data)
                except Exception as error:
                    # `pickle` may be looking up `Outer` only to reach `Outer.Inner`. If `Inner` is already loaded, an
                    # empty stand-in for `Outer` is enough.
                    fallbacks = _top_level_attributes(self._definitions, available_names=set(self._definitions))
                    if name in fallbacks:
                        return main_namespace.setdefault(name, fallbacks[name])
                    raise pickle.UnpicklingError(
                        f"{name} from the driver's script can't be loaded ({error!r}): move it into a module"
                    ) from error
                part = self._pending_parts.pop(0)
                for data in part.optional_variables:
                    with contextlib.suppress(Exception):
                        self._script_globals.update(self._load(data))
        if name not in main_namespace:
            raise AttributeError(f"module '__main__' has no attribute {name!r}")
        return main_namespace[name]

    def _unloaded_names(self) -> set[str]:
        """Return the top-level names of the definitions in the parts that haven't been loaded."""
        return {name.partition(".")[0] for part in self._pending_parts for name in part.names}

    def _load(self, data: bytes) -> Any:
        """Load one pickle of a part, install its definitions, and return the optional variables in it, if any."""
        objects = {**self.objects, SCRIPT_GLOBALS_ID: self._script_globals}

        class PartUnpickler(pickle.Unpickler):
            def persistent_load(self, token: Any) -> Any:
                return objects[token]

        names_before = set(self._script_globals)
        value, _, manifest = PartUnpickler(io.BytesIO(data)).load()
        self._install(manifest, self._script_globals.keys() - names_before)
        return value

    def _install(self, manifest: ScriptManifest, new_variables: set[str]) -> None:
        """Add newly loaded definitions to `__main__`, and arrange for spawned children to receive them too."""
        for name in new_variables:
            value = self._script_globals[name]
            self._initial_ids[name] = id(value)
            is_empty_container = type(value) in (dict, list, set) and not value
            if value is None or is_empty_container:
                self._empty_defaults[name] = copy.copy(value)

        self.objects.update(manifest.objects)
        _register_tokens(manifest.objects)

        new_definitions = {name: obj for name, obj in manifest.names.items() if name not in self._definitions}
        self._definitions |= new_definitions
        pending_names = {name for part in self._pending_parts for name in part.names}
        available_names = self._definitions.keys() | pending_names
        vars(sys.modules["__main__"]).update(_top_level_attributes(new_definitions, available_names))

        if available_names:
            # A reducer applies to one exact class, so the script's own subclasses of Process need it too.
            subclasses = [obj for obj in new_definitions.values() if _is_process_class(obj)]
            for process_class in (context.Process, context.SpawnProcess, context.ForkServerProcess, *subclasses):
                reduction.register(process_class, self._reduce_process)

    def _reduce_process(self, child: Any) -> tuple[Any, ...]:
        """Reduce a `multiprocessing` process, so that the child sets up `__main__` before it loads its target."""
        script_globals = self._script_globals
        reassigned_names = {
            name for name, value in dict(script_globals).items() if id(value) != self._initial_ids.get(name)
        }
        packer = PartPacker(
            pickle_module=cloudpickle,
            script_globals=script_globals,
            max_bytes=SPAWN_LIMIT,
            reject_custom_pickling=False,
            tokens={id(obj): token for token, obj in self.objects.items()},
            reassigned_names=reassigned_names,
            empty_defaults=self._empty_defaults,
        )
        parts = packer.pack(self._root_objects())

        module_attributes = ("__name__", "__package__", "__file__")
        child_globals = {name: script_globals[name] for name in module_attributes if name in script_globals}
        constructor, arguments, *rest = child.__reduce_ex__(pickle.DEFAULT_PROTOCOL)
        script = _LazyReduction(lambda: (ScriptLoader, (child_globals, parts + self._pending_parts, ScriptManifest())))
        return _make_process, (script, constructor, arguments), *rest

    def _root_objects(self) -> Iterable[Any]:
        """Yield the loaded objects, except for methods and inner classes, which are pickled with their class."""
        for obj in self.objects.values():
            is_class_member = is_definition(obj) and obj.__qualname__.rpartition(".")[0] in self._definitions
            if not is_class_member:
                yield obj


class _LazyReduction:
    """An object whose reduce tuple is computed by a callback at the moment when the pickler reaches the object."""

    def __init__(self, reduce: Callable[[], tuple[Any, ...]]) -> None:
        self._reduce = reduce

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduce()


def _return_value(value: Any, _: ScriptLoader) -> Any:
    """Return `value`. The loader is an argument only so that unpickling constructs it."""
    return value


def _make_process(_: ScriptLoader, constructor: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    """Construct a process object. The loader is the first argument so that it is unpickled before the others."""
    return constructor(*arguments)


def _register_tokens(objects: dict[str, Any]) -> None:
    """Register the definitions among `objects`, so that `_resolve_token` can resolve their tokens."""
    _DEFINITIONS.update({token: obj for token, obj in objects.items() if is_definition(obj)})


def _resolve_token(token: str) -> Any:
    """Return this process's definition for a token. This is called while a rank's result is unpickled."""
    return _DEFINITIONS[token]


def _is_process_class(value: Any) -> bool:
    return isinstance(value, type) and issubclass(value, process.BaseProcess)


def _is_script_definition(value: Any) -> bool:
    """Return whether `value` is a class or function that the script defines outside of any function."""
    return is_definition(value) and value.__module__ == "__main__" and "<" not in value.__qualname__


def _top_level_attributes(definitions: dict[str, Any], available_names: set[str]) -> dict[str, Any]:
    """Return the attributes that `__main__` needs so that `pickle` can find these definitions by qualified name.

    `pickle` reaches `Outer.Inner` through `Outer`. If `Outer` is not among the `available_names`, an empty class stands
    in for it, with `Inner` as an attribute.
    """
    by_name = dict(definitions)
    for name in definitions:
        inner_name = name
        while "." in inner_name:
            outer_name, _, attribute = inner_name.rpartition(".")
            if outer_name in available_names:
                break
            if outer_name not in by_name:
                class_name = outer_name.rpartition(".")[2]
                by_name[outer_name] = type(class_name, (), {"__module__": "__main__", "__qualname__": outer_name})
            setattr(by_name[outer_name], attribute, by_name[inner_name])
            inner_name = outer_name
    return {name: definition for name, definition in by_name.items() if "." not in name}
