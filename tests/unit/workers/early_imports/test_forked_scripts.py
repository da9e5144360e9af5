"""The contract of early imports, with a real forkserver and small libraries, but without Ray.

After a restart, a library has the settings that it would have in an uninterrupted run. Each case runs in three
generations, and its output must be that of `python -u train.py`.
"""

from __future__ import annotations

import contextlib
import os
import textwrap
from dataclasses import dataclass, field

import pytest

from raylaunch._internal.core.node.worker import WorkerGoneError
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.system.env import GENERATION_VARIABLES, RANK_VARIABLES
from raylaunch._internal.workers.early_imports.forkserver_reader import LoadDotenv, PreambleReader
from raylaunch._internal.workers.early_imports.rank_record import modified_at
from tests.helpers.script_projects import Project, as_frameworks, variables

SETTING = "import os\nVALUE = os.environ.get('SETTING')"


@dataclass(kw_only=True)
class Case:
    train: str
    lib: str = SETTING
    #: Further modules of the project, by name.
    modules: dict[str, str] = field(default_factory=dict)
    preload: tuple[str, ...] = ()
    #: Whether the spare has `lib` before its promotion, and the fields to which the spare is pinned then.
    is_early: bool = True
    pinned: tuple[str, ...] = ()


SHOW = """
import lib
print(lib.VALUE)
"""
CASES = {
    # -- the variables, the directory and the order are those of the rank --
    "literals in the preamble": Case(
        train="""
            import os
            os.environ["OTHER"] = "1"
            os.environ.setdefault("SETTING", "2")
            import lib
            print(lib.VALUE)
        """
    ),
    "a variable from the user's module": Case(
        train="""
            import own
            import lib
            print(lib.VALUE)
        """,
        modules={"own": "import os; os.environ['SETTING'] = os.getcwd()"},
    ),
    "a variable that exists only during the import": Case(
        train="""
            import os
            print(os.getenv("SETTING"))
            os.environ["SETTING"] = "1"
            import lib
            del os.environ["SETTING"]
            print(lib.VALUE)
        """
    ),
    "a variable below the import": Case(
        train="""
            import os, own, lib
            os.environ["SETTING"] = "1"
            print(lib.VALUE)
        """,
        modules={"own": ""},
    ),
    "a changing variable above a library that searches all variables, as with wandb.init above torch.compile": Case(
        train="""
            import os
            os.environ["TRACKER_SERVICE"] = str(os.getpid())
            import lib
            print(lib.VALUE)
        """,
        lib="import os; VALUE = [name for name, _ in os.environ.items() if name.startswith('SETT')]",
    ),
    "a library sets a variable": Case(
        train="""
            import os, own, lib
            print(os.environ["SETTING"])
        """,
        lib="import os; os.environ['SETTING'] = 'library'",
        modules={"own": ""},
    ),
    "the order, the output, the directory and the arguments": Case(
        train="""
            import os, lib_b
            os.chdir("..")
            import lib
        """,
        lib="""
            import os, sys
            print("second", os.getcwd(), sys.argv, sys.path[0])
            print("warning", file=sys.stderr)
        """,
        modules={"lib_b": "import os; print('first', os.getcwd())"},
    ),
    "the program configures logging above the import": Case(
        train="""
            import logging
            logging.basicConfig(format="program %(msg)s")
            import lib
            logging.error("")
        """,
        lib="import logging; logging.basicConfig(format='library %(msg)s')",
    ),
    "the program's own code runs without wrappers": Case(
        train="""
            import os, own, lib
            print(__import__, os.putenv, os.chdir, os.getcwd, type(os.environ))
        """,
        lib="import os; os.environ.setdefault('SETTING', 'library')",
        modules={"own": ""},
    ),
    # -- a spare is pinned to the rank that its libraries have seen --
    "a library reads the rank": Case(train=SHOW, lib="import os; VALUE = os.getenv('RANK')", pinned=("rank",)),
    "the program imports a dependency that reads the rank": Case(
        train="""
            import lib_dependency, lib
            print(lib.VALUE)
        """,
        lib="from lib_dependency import VALUE",
        modules={"lib_dependency": "import os; VALUE = os.environ['RANK']"},
        pinned=("rank",),
    ),
    "a library copies all variables": Case(train=SHOW, lib="import os; VALUE = dict(os.environ)['PATH']"),
    # -- the user's own code never runs early --
    "an installed package that isn't a framework": Case(train="import lib_own", modules={"lib_own": SHOW}),
    "a library imports the user's module": Case(
        train=SHOW, lib="from own import VALUE", modules={"own": "VALUE = 1"}, is_early=False
    ),
    # -- the cutoffs --
    "a library reads the port": Case(train=SHOW, lib="import os; VALUE = os.environ['MASTER_PORT']", is_early=False),
    "a package in preload takes the port from a copy of all variables": Case(
        train="""
            import lib_named
            print(lib_named.VALUE)
        """,
        modules={"lib_named": "import os; VALUE = dict(os.environ)['MASTER_PORT']"},
        preload=("lib_named",),
        is_early=False,
    ),
    "the program calls putenv": Case(
        train="""
            import os
            os.putenv("SETTING", "1")
            import lib
            print(lib.VALUE)
        """,
        lib="import os; VALUE = os.popen('echo $SETTING').read()",
        is_early=False,
    ),
    "a library overwrites a variable": Case(
        train="""
            import os
            os.environ["SETTING"] = "program"
            import lib
            print(os.environ["SETTING"])
        """,
        lib="import os; os.environ['SETTING'] = 'library'",
        is_early=False,
    ),
    "a library draws random numbers below a seed": Case(
        train="""
            import random
            random.seed(1)
            import lib
            print(random.random())
        """,
        lib="import random; random.random()",
        is_early=False,
    ),
    "the program hides a library": Case(
        train="""
            import sys
            sys.modules["lib_b"] = None
            import lib
        """,
        lib="""
            try:
                import lib_b
            except ImportError:
                print("missing")
        """,
        modules={"lib_b": ""},
        is_early=False,
    ),
    "the program patches a library": Case(
        train="""
            import lib_b
            lib_b.VALUE = 2
            import lib
            print(lib.VALUE)
        """,
        lib="from lib_b import VALUE",
        modules={"lib_b": "VALUE = 1"},
        is_early=False,
    ),
    **{
        f"the program patches a submodule with {kind}": Case(
            train=f"""
                import functools, lib_b.nn
                lib_b.nn.{name} = {value}
                import lib_b.models
            """,
            modules={
                "lib_b/__init__": "",
                "lib_b/nn": "SIZE = 1\ndef loss(size=1): return size\ndef other(): return 2\n_loss = loss",
                "lib_b/models": "from lib_b import nn\nprint(nn.SIZE, nn.loss(), nn._loss(), hasattr(nn, 'Lazy'))",
            },
            is_early=False,
        )
        for kind, name, value in [
            ("a wrapper", "loss", "functools.wraps(lib_b.nn.loss)(lambda: 2)"),
            ("a private partial", "_loss", "functools.partial(lib_b.nn.loss, 2)"),
            ("another of its functions", "loss", "lib_b.nn.other"),
            ("a new class", "Lazy", "type('Own', (), {})"),
            ("a setting", "SIZE", "2"),
        ]
    },
    **{
        f"the import of {package}.helper rebinds a name of its parent, {outcome}": Case(
            train=f"""
                import json, sys, types, {package}
                sys.stdout.flush()  # This call ends the preamble.
                import {package}.helper
                {patch}
                import lib
            """,
            lib=f"import {package}\nprint({package}.helper.__name__)",
            modules={
                "lib_b/__init__": "import json as helper",
                "lib_b/helper": "",
                "lib_b/onnx/__init__": "import json as helper",
                "lib_b/onnx/helper": "",
            },
            is_early=not patch,
        )
        for package in ("lib_b", "lib_b.onnx")
        for outcome, patch in [
            ("which is no cutoff", ""),
            ("and the program restores it", f"{package}.helper = json"),
            ("and the program adds a stub", f"{package}.helper = sys.modules['{package}.helper'] = types"),
        ]
    },
    "a lazy package replaces a submodule by its function, which is no cutoff": Case(
        train="""
            import lib_b
            lib_b.load()
            import lib
        """,
        modules={
            "lib_b/__init__": """
                def load():
                    global helper
                    from lib_b.helper import helper
            """,
            "lib_b/helper": "def helper(): ...",
        },
    ),
    **{
        f"a lazy package has a new attribute that is {kind}": Case(
            train=f"""
                import functools, sys, lib_b
                sys.stdout.flush()  # This call ends the preamble.
                import lib_b._impl
                {statement}
                import lib
            """,
            lib="import lib_b\nprint(lib_b.cached())",
            modules={
                "lib_b/__init__": """
                    def __getattr__(name):
                        return globals().setdefault(name, getattr(globals().get("_impl"), name))
                """,
                "lib_b/_impl": """
                    import contextlib, functools
                    from os.path import join

                    def plain(size=1): return size
                    cached = functools.lru_cache(plain)
                    managed = contextlib.contextmanager(plain)
                    bound = functools.partial(plain, 2)
                """,
            },
            is_early=statement.startswith("from"),
        )
        for kind, statement in [
            ("its own decorated or borrowed function", "from lib_b import bound, cached, join, managed"),
            ("the program's wrapper of its function", "lib_b.cached = functools.partial(lib_b._impl.plain, 2)"),
            ("the program's cached function", "lib_b.cached = lib_b._impl.cached = functools.lru_cache(lambda: 2)"),
            ("the program's partial", "lib_b.cached = lib_b._impl.cached = functools.partial(lambda: 2)"),
        ]
    },
    "an unrelated setting and a library's patch of itself are no cutoff": Case(
        train="""
            import lib_b.images
            lib_b.images.MAX_PIXELS = None
            lib_b.images.load()
            import lib
        """,
        modules={
            "lib_b/__init__": "",
            "lib_b/images": """
                MAX_PIXELS = 1

                def load():
                    global load
                    load = lambda: None
            """,
        },
    ),
    "the program replaces a stream": Case(
        train="""
            import io, sys
            sys.stderr = io.StringIO()
            import lib
            print(lib.stderr is sys.stderr)
        """,
        lib="from sys import stderr",
        is_early=False,
    ),
    "the program silences print, which is no cutoff": Case(
        train="""
            import builtins
            builtins.print = lambda *_: None
            import lib
        """
    ),
    "a library resolves its own lazy import, which is no cutoff": Case(
        train="""
            import lib_b
            lib_b.resolve()
            import lib
        """,
        modules={
            "lib_b": """
                Message = type("Proxy", (), {"__module__": "lazy_importer._imports"})()

                def resolve():
                    global Message
                    from email.message import Message
            """
        },
    ),
    # -- a fork is like a new interpreter --
    "a library starts a thread": Case(
        train="""
            import lib
            print(lib.thread.is_alive())
        """,
        lib="""
            import threading
            thread = threading.Thread(target=threading.Event().wait, daemon=True)
            thread.start()
        """,
    ),
    "a file has the name of one of raylaunch's imports": Case(
        train="""
            import selectors, lib
            print(selectors.OWN)
        """,
        modules={"selectors": "OWN = 1"},
    ),
    "a spawned child returns an object of the script's class": Case(
        train="""
            import multiprocessing, lib

            class Sample:
                pass

            if __name__ == "__main__":
                with multiprocessing.get_context("spawn").Pool(1) as pool:
                    print(type(pool.apply_async(Sample).get(60)) is Sample)
        """
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_a_script_prints_what_it_prints_in_a_new_interpreter(project, name):
    case = CASES[name]
    made = project({"train": case.train, "lib": case.lib, **case.modules}, preload=case.preload)
    assert made.fork(1, 1)[0] == made.python(1, 1)
    in_preamble = made.early()
    output, pinned = made.fork(1, 2)
    in_spare = made.early()
    assert output == made.python(1, 2)
    libraries = {"lib", "lib_b", "lib_dependency", *case.preload}
    packages = {module.partition("/")[0] for module in in_preamble + in_spare}
    assert not packages - libraries, "the user's code has run early"
    assert "lib" in in_preamble + in_spare if case.is_early else "lib" not in in_spare
    assert tuple(pinned) == case.pinned

    # The third generation replays the record of a rank that was a spare itself.
    assert made.fork(1, 3)[0] == made.python(1, 3)


@dataclass(kw_only=True)
class Preamble:
    """The statements above `SHOW`, and whether all ranks then share the import of `lib`."""

    train: str
    is_shared: bool
    modules: dict[str, str] = field(default_factory=dict)
    dotenv: str = "SETTING=file"


DEFINITIONS = """
    import dataclasses, logging, lib_b
    from typing import TYPE_CHECKING
    if TYPE_CHECKING:
        import missing
    try:
        import missing
    except ImportError:
        missing = None
    logger = logging.getLogger(__name__)

    @dataclasses.dataclass
    class Model:
        sizes: list = dataclasses.field(default_factory=list)

    def main():
        raise SystemExit

    if __name__ == "__main__":
        main()
"""
SETS = "import os\nos.environ['SETTING'] = 'own'"
COMPUTES = "import os\nos.environ['SETTING'] = str(1 + 1)"
PREAMBLES = {
    "a module of definitions": Preamble(train="from app import Model", modules={"app": DEFINITIONS}, is_shared=True),
    "a literal in a submodule": Preamble(
        train="from app import part",
        modules={"app/__init__": "", "app/part": "from . import setting", "app/setting": SETS},
        is_shared=True,
    ),
    "a package hides its submodule": Preamble(
        train="from app import part", modules={"app/__init__": "part = 1", "app/part": SETS}, is_shared=True
    ),
    "a computed variable in a module": Preamble(
        train="import app.part", modules={"app/part": COMPUTES}, is_shared=False
    ),
    "a computed variable in a class": Preamble(
        train="import os\nclass Settings:\n    os.environ['SETTING'] = 'class'", is_shared=False
    ),
    "a field that sets a variable": Preamble(
        train="import os\nclass Settings:\n    cache = os.environ.setdefault('SETTING', 'field')", is_shared=False
    ),
    "a decorator of the program": Preamble(
        train="import os\ndef set_up(_):\n    os.environ['SETTING'] = 'decorator'\n@set_up\ndef main(): ...",
        is_shared=False,
    ),
    "an assigned call": Preamble(
        train="import os\ndef set_up():\n    os.environ['SETTING'] = 'call'\nresult = set_up()", is_shared=False
    ),
    "an optional module that exists": Preamble(
        train="try:\n    import app\nexcept ImportError:\n    pass", modules={"app": COMPUTES}, is_shared=False
    ),
    "all submodules": Preamble(
        train="from app import *", modules={"app/__init__": "__all__ = ['part']", "app/part": SETS}, is_shared=False
    ),
    "a .env file": Preamble(train="import dotenv\ndotenv.load_dotenv()", is_shared=True),
    "a .env file above a module": Preamble(
        train="import app.part", modules={"app/part": "from dotenv import load_dotenv\nload_dotenv()"}, is_shared=True
    ),
    "a .env file that doesn't override": Preamble(train=f"{SETS}\nimport dotenv\ndotenv.load_dotenv()", is_shared=True),
    "a .env file that overrides": Preamble(
        train=f"{SETS}\nimport dotenv, pathlib\ndotenv.load_dotenv(pathlib.Path(__file__).parent / '.env', override=1)",
        dotenv="SETTING=${SETTING}-file",
        is_shared=True,
    ),
    "a missing .env file": Preamble(train="import dotenv\ndotenv.load_dotenv('other.env')", is_shared=True),
    "a .env file that uses the rank": Preamble(
        train="import dotenv\ndotenv.load_dotenv()", dotenv="SETTING=/cache/${LOCAL_RANK}", is_shared=False
    ),
    "another function with the name load_dotenv": Preamble(
        train="from dotenv import load_dotenv\ndef load_dotenv():\n    pass\nload_dotenv()", is_shared=False
    ),
}


@pytest.mark.parametrize("name", PREAMBLES)
def test_the_preamble_passes_only_statements_whose_effect_is_known(project, tmp_path, name):
    preamble = PREAMBLES[name]
    (tmp_path / "project").mkdir()
    (tmp_path / "project" / ".env").write_text(preamble.dotenv)
    made = project({"train": preamble.train + SHOW, "lib": SETTING, "lib_b": "", **preamble.modules})
    assert made.fork(1, 1)[0] == made.python(1, 1)
    assert ("lib" in made.early()) == preamble.is_shared


@pytest.mark.parametrize(
    ("file", "addition", "affects_preamble"),
    [
        ("app.py", "def train(): ...", False),
        ("app.py", COMPUTES, True),
        (".env", "LEARNING_RATE=0.1", False),
        (".env", "SETTING=new", True),
    ],
)
def test_only_an_edit_that_affects_the_shared_imports_costs_them(project, file, addition, affects_preamble):
    made = project({"train": f"import app{SHOW}", "app": "import dotenv\ndotenv.load_dotenv()", "lib": SETTING})
    made.fork(0, 1)
    with (made.folder / file).open("a") as edited:
        edited.write(f"\n{addition}")
    assert made.fork(0, 2)[0] == made.python(0, 2)
    assert bool(made.advice()) == affects_preamble


def test_the_ranks_share_sympy_but_not_the_compiler(project):
    made = project({"train": "import sys, torch\nprint('sympy' in sys.modules, 'torch._dynamo' in sys.modules)"})
    assert made.fork(0, 1)[0] == "True False\n"


#: Makes the import of a library count as slow, but only in a rank.
SLOW = """
import sys
from raylaunch._internal.workers.early_imports import rank_timing
if hasattr(sys.modules["__main__"], "__file__"):
    rank_timing.time = type("Clock", (), {"monotonic": lambda now=rank_timing.time.monotonic: now() + 60})
"""
LOADS_DOTENV = """
    import dotenv, raylaunch
    dotenv.load_dotenv(verbose=False)  # This argument ends the preamble, so the spares import the libraries.
    import lib_b, lib
    print(lib.VALUE)
    raylaunch.get_context().progress(0)
    raylaunch.get_context().progress(1)
"""


@pytest.mark.parametrize(
    ("old_text", "new_text"), [("SETTING=old", "SETTING=new"), ("SETTING=old", ""), ("", "SETTING=new")]
)
def test_an_edited_variable_is_named_and_the_next_restart_has_its_value(project, old_text, new_text):
    made = project({"train": LOADS_DOTENV, "lib": SETTING, "lib_b": ""})
    (made.folder / ".env").write_text(old_text)
    old_output, _ = made.fork(0, 1)
    (made.folder / ".env").write_text(new_text)
    assert made.fork(0, 2)[0] == old_output
    (warning,) = made.advice()
    assert "SETTING" in warning

    made.early()
    new_output, _ = made.fork(0, 3)
    assert new_output == made.python(0, 3) != old_output
    assert made.early() == ["lib_b"]
    assert made.fork(0, 4)[0] == new_output
    assert made.early() == ["lib_b", "lib"]
    assert made.advice() == []


@pytest.mark.parametrize(
    "lib",
    [
        "import os; VALUE = os.getenv('SETTING')",
        "import os; VALUE = len(dict(os.environ))",
        "import os; VALUE = os.environ.setdefault('SESSION_ID', str(os.getpid()))",
    ],
    ids=["reads an unchanged variable", "copies all variables", "sets a changing variable itself"],
)
def test_other_changes_cause_no_warning(project, lib):
    made = project({"train": LOADS_DOTENV, "lib": lib, "lib_b": ""})
    for generation in (1, 2, 3):
        (made.folder / ".env").write_text(f"SETTING=same\nOTHER={generation}")
        made.early()
        made.fork(0, generation)
    assert made.early() == ["lib_b", "lib"]
    assert made.advice() == []


@pytest.mark.parametrize("preload", [(), ("lib_graphs",)])
def test_a_package_that_patches_a_library_is_named_and_preload_helps(project, preload):
    files = {
        "train": "import lib_b, own, lib_tool",
        "own": "",
        "lib_tool": "import lib_graphs",
        "lib_graphs": "import lib_b; lib_b.VALUE = 2; import lib",
        "lib_b": "VALUE = 1",
        "lib": f"from lib_b import VALUE; print(VALUE){SLOW}",
    }
    made = project(files, preload=preload)
    assert [made.fork(0, generation)[0] for generation in (1, 2)] == ["2\n"] * 2
    assert ("lib" in made.early()) == bool(preload)
    assert ["--preload=lib_graphs" in message for message in made.advice()] == ([] if preload else [True])


def test_a_patch_is_named_even_if_the_restarted_program_does_not_repeat_it(project):
    train = """
        import os, lib_b, raylaunch
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            lib_b.VALUE = 2
        import lib
        raylaunch.get_context().progress(0)
        raylaunch.get_context().progress(1)
    """
    made = project({"train": train, "lib_b": "VALUE = 1", "lib": SLOW})
    for generation in (1, 2):
        made.fork(0, generation)
    (advice,) = made.advice()
    assert as_frameworks("lib_b.VALUE") in advice


@pytest.mark.parametrize("preload", [(), ("lib_slow",)])
def test_a_slow_package_is_named_and_preload_imports_it_in_the_programs_order(project, preload):
    files = {
        "train": "import os, own\nos.environ['SETTING'] = 'scratch'\nimport lib_tool",
        "own": "",
        "lib_tool": "import lib_slow\nprint(lib_slow.VALUE)",
        "lib_slow": SETTING + SLOW,
    }
    made = project(files, preload=preload)
    assert [made.fork(0, generation)[0] for generation in (1, 2)] == ["scratch\n"] * 2
    assert made.early() == list(preload)
    assert ["--preload=lib_slow" in message for message in made.advice()] == ([] if preload else [True])


@pytest.mark.parametrize("has_stepped", [True, False])
def test_only_a_program_without_steps_is_advised_to_report_them(project, has_stepped):
    steps = "import raylaunch\nfor step in (0, 1): raylaunch.get_context().progress(step)" if has_stepped else ""
    made = project({"train": f"print()\nimport lib\n{steps}", "lib": SLOW})
    made.fork(0, 1)
    made.fork(0, 2, has_spare=False)
    (advice,) = made.advice()
    assert ("progress(step)" in advice) != has_stepped


def test_the_preamble_takes_torch_from_a_library_that_reads_the_rank(project, tmp_path):
    (tmp_path / "site-packages").mkdir()
    lightning = "import os, sys\nprint('torch' in sys.modules, os.environ['RANK'])"
    for name, text in {"hydra": "", "lightning": lightning}.items():
        (tmp_path / "site-packages" / f"{name}.py").write_text(text)
    assert project({"train": "import hydra\nimport lightning\nimport torch"}).fork(1, 1)[0] == "True 1\n"


@pytest.mark.matrix
def test_a_module_that_torch_generates_does_not_count_as_the_users_code(project):
    """torch 2.9 generates a module in a temporary directory, as soon as a program imports torchvision or Trainer."""
    made = project({"train": "import torch.distributed.nn\nimport lib", "lib": ""})
    made.fork(0, 1)
    assert made.early() == ["lib"]


@pytest.mark.nightly
def test_a_compiled_program_keeps_its_early_imports(project):
    """The compiler patches torch, and DDP imports a module within the compiled call, where torch traces all code."""
    train = """
        import torch
        torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
        graphs = []

        class Model(torch.nn.Linear):
            def forward(self, batch):
                return batch @ self.weight

        model = torch.nn.parallel.DistributedDataParallel(Model(2, 2))
        torch.compile(model, backend=lambda graph, _: graphs.append(graph) or graph)(torch.ones(2))
        import lib
        print("graphs:", len(graphs))
    """
    made = project({"train": train, "lib": ""})
    for generation in (1, 2):
        assert "graphs: 1\n" in made.fork(0, generation)[0]
    assert made.early() == ["lib"]


#: A lazy mapping, as in Transformers.
LAZY_MAPPING = """
    import importlib

    def load(name):
        return importlib.import_module(f"transformers.models.{name}").LOSS()

    def values(names):
        return [load(name) for name in names]

    def items(names):
        yield from map(load, names)
"""


def with_lazy_mapping(project, tmp_path, train: str, *, model_count: int) -> Project:
    files = {"__init__": "", "models/__init__": "", "models/auto/__init__": "", "models/auto/factory": LAZY_MAPPING}
    files |= {f"models/m{number}": "from diffusers.nn import loss as LOSS" for number in range(model_count)}
    for name, text in files.items():
        path = tmp_path / "site-packages" / "transformers" / f"{name}.py"
        path.parent.mkdir(exist_ok=True, parents=True)
        path.write_text(textwrap.dedent(text))
    train = f"import lib_b.nn\nfrom transformers.models.auto import factory\n{textwrap.dedent(train)}"
    return project({"train": train, "lib": "", "lib_b/__init__": "", "lib_b/nn": "def loss(): return 1"})


def test_listing_more_models_takes_no_more_searches_for_patches(project, tmp_path):
    train = """
        from unittest import mock
        from raylaunch._internal.workers.early_imports import rank_effects

        for numbers in (range(2), range(2, 20)):
            with mock.patch.object(rank_effects, "bindings", wraps=rank_effects.bindings) as search:
                factory.values([f"m{number}" for number in numbers])
            print(search.call_count)
        import lib
    """
    made = with_lazy_mapping(project, tmp_path, train, model_count=20)
    for_few, for_many = made.fork(0, 1)[0].split()
    assert for_many == for_few
    made.fork(0, 2)
    assert "lib" in made.early()


@pytest.mark.parametrize(
    "train",
    [
        """
        factory.values(["m0", "m1"])
        with mock.patch("lib_b.nn.loss", lambda: 2):
            print(factory.values(["m2"]))
        """,
        """
        for loss in factory.items(["m0", "m1", "m2"]):
            lib_b.nn.loss = lambda: 2
            print(loss)
        """,
        """
        factory.values(["m0", "m1"])
        sys.modules["transformers.models.m1"].LOSS = lambda: 2
        import transformers.models.user_of_m1
        """,
    ],
    ids=["between two listings", "within a generator", "of a listed model"],
)
def test_a_listing_of_models_hides_no_patch(project, tmp_path, train):
    train = f"import sys\nfrom unittest import mock{textwrap.dedent(train)}"
    made = with_lazy_mapping(project, tmp_path, train, model_count=3)
    user_of_m1 = tmp_path / "site-packages" / "transformers" / "models" / "user_of_m1.py"
    user_of_m1.write_text("from .m1 import LOSS\nprint(LOSS())")
    for generation in (1, 2):
        assert made.fork(0, generation)[0] == made.python(0, generation)


def test_forks_draw_other_numbers_from_a_librarys_generator_unless_it_has_a_seed(project):
    lib = "from random import Random\nfree, seeded = Random(), Random(1)"
    made = project({"train": "import lib\nprint(lib.free.random(), lib.seeded.random())", "lib": lib})
    one, other = (made.fork(rank, 1)[0].split() for rank in range(2))
    assert (one[0] == other[0], one[1] == other[1], made.early()) == (False, True, ["lib"])


def test_a_seed_gives_the_same_numbers_whether_or_not_a_library_has_drawn_in_the_spare(project):
    draws = "import random, numpy\nNUMBERS = random.random(), numpy.random.rand()\n"
    made = project({"train": f"print()\nimport lib\n{draws}print(*NUMBERS)", "lib": draws})
    numbers, other_ranks_numbers = (made.fork(rank, 1)[0].split() for rank in range(2))
    assert len({*numbers, *other_ranks_numbers}) == 4
    assert made.early() == []
    assert made.fork(0, 2)[0].split() == numbers
    assert made.early() == ["lib"]


def test_forks_share_the_preamble_until_it_reads_the_rank(project):
    files = {"train": "import lib\nimport lib_named\nimport lib_b\nprint(lib_b.RANK)", "lib": "", "lib_named": ""}
    made = project({**files, "lib_b": "import os; RANK = os.getenv('RANK')"}, preload=("lib_named",))
    assert made.fork(1, 1)[0] == "1\n"
    assert made.early() == ["lib", "lib_named", "lib_b"]
    assert made.fork(0, 1)[0] == "0\n"
    assert made.early() == []


@pytest.mark.parametrize("trouble", ["1 / 0", "os._exit(3)"])
def test_an_import_that_fails_early_costs_only_time(project, trouble):
    lib = f"import os, sys\nhasattr(sys.modules['__main__'], '__file__') or {trouble}\nVALUE = 1"
    made = project({"train": SHOW, "lib": lib})
    made.forkserver.needed.set()
    assert made.fork(0, 1)[0] == "1\n"


@pytest.mark.parametrize("trouble", ["1 / 0", "os._exit(3)"])
def test_an_import_that_fails_in_a_spare_costs_only_itself_and_the_later_imports(project, trouble):
    train = """
        import os
        os.is_ready = True
        import lib_b, lib, lib_c
        print("trained")
    """
    made = project(
        {"train": train, "lib_b": "", "lib": f"import os; hasattr(os, 'is_ready') or {trouble}", "lib_c": ""}
    )
    made.fork(0, 1)
    for generation in (2, 3):
        with contextlib.suppress(WorkerGoneError):
            made.fork(0, generation, before_promotion=lambda: pytest.fail("the failed spare is used"))
        made.early()
        assert made.fork(0, generation)[0] == "trained\n"
        assert made.early() == ["lib_b"]


@pytest.mark.parametrize("edited", ["train", "own"])
def test_an_edit_takes_effect_in_the_next_generation_if_the_run_keeps_no_sources(project, edited):
    made = project(
        {"train": "import lib\nimport own\nimport lib_b\nprint(lib.VALUE, lib_b.VALUE)", "own": ""}
        | dict.fromkeys(("lib", "lib_b"), SETTING)
    )
    assert made.fork(0, 1)[0] == "None None\n"
    path = made.folder / f"{edited}.py"
    output, _ = made.fork(0, 2, lambda: path.write_text(f"import os\nos.environ['SETTING'] = '1'\n{path.read_text()}"))
    assert output == made.python(0, 2) != "None None\n"
    assert "edited" in made.advice()[0]


def test_all_variables_of_a_rank_are_known():
    assert variables(0, 1).keys() - {"RAYLAUNCH_RUN_ID"} <= GENERATION_VARIABLES.union(RANK_VARIABLES)


def test_touching_an_empty_module_is_no_edit(tmp_path):
    """`evaluate.load` does so in each rank, and an edit would cost the spares."""
    module = tmp_path / "__init__.py"
    module.touch()
    before = modified_at(str(module))
    os.utime(module, (1, 1))
    assert modified_at(str(module)) == before
    module.write_text("EDITED = True")
    assert modified_at(str(module)) != before


@pytest.mark.parametrize(("module", "main_file"), [("app.main", "app/main"), ("app", "app/__main__")])
def test_a_module_shares_its_imports_up_to_its_main_block(project, module, main_file):
    main = """
        from . import parts
        if __name__ == "__main__":
            import os
            os.environ["SETTING"] = "main"
        import lib_b
        print(parts.lib.VALUE, lib_b.VALUE)
    """
    files = {"app/__init__": "import os; os.environ['SETTING'] = 'package'", "app/parts": "import lib", main_file: main}
    made = project({**files, "lib": SETTING, "lib_b": SETTING}, module=module)
    output, _ = made.fork(0, 1)
    assert made.early() == ["lib"]
    assert output == made.python(0, 1) == "package main\n"


LOADS = "import dotenv\ndotenv.load_dotenv()"


def write_two_dotenvs(made: Project) -> None:
    """Write one file for a search from the working directory, and another for a search from the package `app`."""
    (made.folder / ".env").write_text("SETTING=working-directory")
    (made.folder / "app" / ".env").write_text("SETTING=package")


@pytest.mark.parametrize(
    ("module", "files"),
    [
        pytest.param("app.main", {"app/__init__": LOADS, "app/main": SHOW}, id="in a parent"),
        pytest.param("app", {"app/__init__": LOADS, "app/__main__": SHOW}, id="in the package itself"),
        pytest.param(
            "app.main", {"app/__init__": "import app.part", "app/part": LOADS, "app/main": SHOW}, id="below a parent"
        ),
        pytest.param("app.main", {"app/main": LOADS + SHOW}, id="in the main module"),
        pytest.param("", {"train": f"import app{SHOW}", "app/__init__": LOADS}, id="below a script"),
    ],
)
def test_a_library_sees_the_dotenv_file_that_the_program_loads(project, module, files):
    made = project({**files, "lib": SETTING}, module=module)
    write_two_dotenvs(made)
    assert made.fork(0, 1)[0] == made.python(0, 1)
    assert made.fork(0, 2)[0] == made.python(0, 2)


def test_a_module_shares_its_imports_if_only_one_dotenv_file_can_be_found(project, tmp_path):
    (tmp_path / ".env").write_text("SETTING=above")
    made = project({"app/__init__": LOADS, "app/main": SHOW, "lib": SETTING}, module="app.main")
    assert made.fork(0, 1)[0] == "above\n"
    assert made.early() == ["lib"]


def test_a_traced_script_loads_the_dotenv_file_of_its_working_directory(project, tmp_path):
    """Debuggers and coverage.py set a trace function."""
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "sitecustomize.py").write_text("import sys; sys.settrace(lambda *_: None)")
    made = project({"train": f"import app{SHOW}", "app/__init__": LOADS, "lib": SETTING})
    write_two_dotenvs(made)
    assert made.fork(0, 1)[0] == made.python(0, 1)


@pytest.mark.parametrize("directory", ["project", "site-packages"])
def test_a_library_loads_the_same_dotenv_file_as_under_python(project, tmp_path, directory):
    made = project({"train": SHOW, "lib": f"{LOADS}\n{SETTING}"})
    (tmp_path / directory / ".env").write_text("SETTING=file")
    assert made.fork(0, 1)[0] == made.python(0, 1)
    assert made.fork(0, 2)[0] == made.python(0, 2)


@pytest.mark.parametrize(
    ("entry", "cwd", "argument", "expected"),
    [
        pytest.param(Entry.SCRIPT, "link", "", "above", id="the working directory is a link"),
        pytest.param(Entry.RUN_PATH, "real/project", "Path(__file__).parent.parent / 'own.env'", "own", id="run-path"),
    ],
)
def test_the_preamble_never_has_a_dotenv_file_from_another_directory(tmp_path, entry, cwd, argument, expected):
    folder = tmp_path / "real" / "project"
    folder.mkdir(parents=True)
    (tmp_path / "link").symlink_to(folder)
    (folder / "train.py").write_text(f"import dotenv\nfrom pathlib import Path\ndotenv.load_dotenv({argument})")
    (folder / "own.env").write_text("own")
    (folder.parent / ".env").write_text("above")

    reader = PreambleReader(RankCommand(entry, "train.py", (), cwd=str(tmp_path / cwd)))
    assert {action.contents for action in reader.actions() if isinstance(action, LoadDotenv)} <= {expected}
