"""Runs the preamble of a script in the script forkserver, so that all ranks on a node share the preamble's imports.

The preamble is the beginning of the program, up to the first statement that could affect a library in an unknown way.
`forkserver_reader.py` finds the preamble, and this module performs its imports of known libraries, with the variables
that the program has set by then. Each rank later runs the whole script, and finds these modules already in
`sys.modules`.

An import can be shared only if it would do the same in every rank. So `ScriptPreamble.run` watches each import. It
raises `UnshareableError` if the import reads a variable such as RANK, or runs the user's code. By then the forkserver
is contaminated, so it is replaced by a new forkserver whose preamble stops before that import
(`workers/forks/forkserver.py`).
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import io
import itertools
import os
import random
import re
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_command import RankCommand
from raylaunch._internal.core.rank.preload import shadowed_modules
from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch._internal.core.system.environ_reads import EnvironReads, watch_environ
from raylaunch._internal.core.system.import_hooks import SpecObserver, load_within
from raylaunch._internal.core.system.temporary_env import environment, set_environment
from raylaunch._internal.workers.early_imports.forkserver_reader import (
    Action,
    Import,
    LoadDotenv,
    PreambleReader,
    SetVariable,
)
from raylaunch._internal.workers.early_imports.rank import EarlyImports
from raylaunch._internal.workers.early_imports.rank_effects import (
    DOTENV_SWITCH,
    EnvChanges,
    Owner,
    copy_environ,
    diff_environ,
    owner_of,
    treat_as_frameworks,
    unknown_searchers,
)

#: These libraries import torch and then read the rank, so the preamble takes only torch from them, and ends.
_RANK_READERS = frozenset({"lightning", "lightning_fabric", "pytorch_lightning", "torchmetrics", "deepspeed"})
#: Any import of these packages imports torch.
_TORCH_PACKAGES = _RANK_READERS | {"torch", "torchvision", "torchaudio", "timm", "accelerate", "peft"}
#: A program's first optimizer or DDP model imports `torch._dynamo` (torch 2.13). That module reads variables that the
#: program may still set, but its largest dependency can be shared.
_SYMPY = Import("sympy", "import sympy")


class UnshareableError(BaseException):
    """Forks can't share the current import.

    This is not a subclass of `Exception`, because the library that is being imported might catch it.
    """


class ScriptPreamble:
    """Finds and runs the preamble of a script.

    Args:
        config: the command line of the ranks, their working directory and `preload`.
        early_imports: collects the output and the environment changes of the imports.
    """

    def __init__(self, config: WorkerConfig, early_imports: EarlyImports) -> None:
        command = config.command
        self._command = command
        self._plugins = config.spec.plugins
        self._reader = PreambleReader(command, self._plugins)
        self._cwd = command.cwd
        self._argv = [command.target, *command.args]
        self._early_imports = early_imports
        treat_as_frameworks(config.preload)
        #: The actions of the preamble so far.
        self._actions: list[Action] = []
        #: The environment variables that the preamble has set so far.
        self._assigned_variables: EnvChanges = {}
        #: The variables that the shared imports have read by name.
        self._names_read: set[str] = set()
        #: The variables that the current import must not read, because a rank has other values.
        self._unknown_variables = set(GENERATION_VARIABLES.union(RANK_VARIABLES))
        if not config.use_gpu:
            self._unknown_variables.discard("CUDA_VISIBLE_DEVICES")  # Without GPUs, it is empty in all ranks.
        #: The random generators that libraries have created without a fixed seed. Each fork must reseed them.
        self.random_generators: set[random.Random] = set()

    def imports(self) -> Iterator[Import]:
        """Yield the imports to share. The caller must `run` each import before requesting the next."""
        if shadowed_modules(self._reader.directory):
            return
        with contextlib.suppress(UnshareableError):
            yield from self._follow_preamble()
        if "torch" in sys.modules:
            yield _SYMPY

    def _follow_preamble(self) -> Iterator[Import]:
        for action in self._reader.actions():
            self._actions.append(action)
            match action:
                case Import(package) if package in _RANK_READERS:
                    yield Import("torch", "import torch")
                    return
                case Import():
                    yield action
                case SetVariable(name=name):
                    existing_names = (*os.environ, *self._assigned_variables, *RANK_VARIABLES, *GENERATION_VARIABLES)
                    if action.overrides or name not in existing_names:
                        self._assigned_variables[name] = action.value
                case LoadDotenv():
                    self._assigned_variables.update(self._dotenv_changes(action))

    def _dotenv_changes(self, action: LoadDotenv) -> EnvChanges:
        """Return the variables that a call of `load_dotenv` sets, unless the result may depend on the rank."""
        if self._unknown_variables.intersection(re.findall(r"\w+", action.contents)):
            raise UnshareableError
        with environment(self._assigned_variables), contextlib.redirect_stderr(None):  # The ranks show any warning.
            environ_before = copy_environ()
            sys.modules["dotenv"].load_dotenv(stream=io.StringIO(action.contents, None), override=action.overrides)
            changes = diff_environ(environ_before, copy_environ())
            set_environment({name: environ_before.get(name) for name in changes})
        return changes

    def require_modules(self, names: Sequence[str]) -> None:
        """Raise `ModuleNotFoundError` if the package of one of these modules doesn't exist. Nothing is imported."""
        with self.import_context():
            for name in names:
                package = name.partition(".")[0]
                if not (importlib.util.find_spec(package) or PathFinder.find_spec(package, [self._cwd])):
                    raise ModuleNotFoundError(f"No module named {package!r}")

    def _search_path(self) -> list[str]:
        return [self._reader.directory, *sys.path] if self._reader.directory else list(sys.path)

    def run(self, action: Import) -> None:
        """Run an import statement. Raises `UnshareableError`, or whatever the import raises."""
        path = os.path.join(self._cwd, self._command.target)
        code = compile(action.statement, path, "exec", dont_inherit=True)
        changes_before = dict(self._early_imports.env_changes)
        with (
            self.import_context(),
            watch_environ() as reads,
            contextlib.closing(SpecObserver(functools.partial(self._on_module_found, reads))),
            self._watch_seeds(),
        ):
            exec(code, {"__name__": "__main__", "__file__": path})  # noqa: S102 - an import statement
            self._check_environ_reads(reads)
        self._names_read |= reads.names()
        if unknown_searchers(reads.searchers, packages=[action.package]):
            raise UnshareableError

        # If the library has overwritten a variable that the preamble assigns, each rank would undo the library's change
        # when it repeats the assignment.
        new_changes = dict(self._early_imports.env_changes.items() - changes_before.items())
        if self._assigned_variables.keys() & new_changes:
            raise UnshareableError

    def is_outdated(self) -> bool:
        """Return whether the user has edited the program in a way that may invalidate the imports."""
        if not self._reader.has_changed_files():
            return False
        new_actions = itertools.islice(PreambleReader(self._command, self._plugins).actions(), len(self._actions))
        return list(map(self._effect_on_imports, new_actions)) != list(map(self._effect_on_imports, self._actions))

    def _effect_on_imports(self, action: Action) -> object:
        """Return the action, or for a `.env` file only the values that the shared imports have read."""
        if not isinstance(action, LoadDotenv) or "dotenv" not in sys.modules:
            return action
        with contextlib.redirect_stderr(None):
            values = sys.modules["dotenv"].dotenv_values(stream=io.StringIO(action.contents, None))
        return action.overrides, {name: values[name] for name in values.keys() & self._names_read}

    def _check_environ_reads(self, reads: EnvironReads) -> None:
        """Raise `UnshareableError` if the import has read a variable, or a `.env` file, that only a rank knows."""
        if any(map(reads.includes, (*self._unknown_variables, DOTENV_SWITCH))):
            raise UnshareableError

    def _on_module_found(self, reads: EnvironReads, spec: ModuleSpec) -> None:
        """Check the import before each nested module is loaded, and abort it as soon as it proves unshareable."""
        self._check_environ_reads(reads)
        if owner_of(spec) is Owner.USER:
            load_within(spec, _reject_user_code)

    @contextlib.contextmanager
    def _watch_seeds(self) -> Iterator[None]:
        """Temporarily patch `Random.seed` to fill `random_generators` (ADR 22)."""
        original_seed = random.Random.seed

        def seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            if a is None:  # `a` is the name of the seed in `random.Random.seed`
                self.random_generators.add(generator)
            else:
                self.random_generators.discard(generator)
            original_seed(generator, a, version)

        random.Random.seed = seed  # type: ignore[assignment]
        try:
            yield
        finally:
            random.Random.seed = original_seed  # type: ignore[method-assign]

    def import_context(self) -> contextlib.AbstractContextManager[None]:
        """Return a context manager in which imports behave as they would at this point of the script."""
        return self._early_imports.import_context(
            cwd=self._cwd, path=self._search_path(), argv=self._argv, env_changes=self._assigned_variables
        )


def preamble_imports_torch(command: RankCommand) -> bool:
    """Return whether the preamble of a script is expected to import torch."""
    actions = PreambleReader(command).actions()
    return any(isinstance(action, Import) and action.package in _TORCH_PACKAGES for action in actions)


def _reject_user_code() -> contextlib.AbstractContextManager[None]:
    """Abort the import when one of the user's modules is about to be executed."""
    raise UnshareableError
