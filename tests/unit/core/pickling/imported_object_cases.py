"""A driver's script that imports objects from its project. Prints each case's error, or null.

The script first writes the project into the folder that is its argument. The ranks are plain interpreters.
"""

# ruff: noqa: E402 - the project must be written before it is imported

import importlib
import json
import multiprocessing
import os
import pickle
import subprocess
import sys
import threading
import traceback
from os import environ
from pathlib import Path

import cloudpickle
import torch

from raylaunch._internal.core.pickling import serialization
from raylaunch._internal.core.pickling.fingerprints import fingerprint
from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.run_options import Options

FILES = {
    "config.py": """
import types

cfg = types.SimpleNamespace(width=4, pretrained="imagenet.pt")
REGISTRY = {}
UNSET = object()
arguments = None

def width(settings=cfg):
    return settings.width

def make_train():
    return lambda: cfg.width

def is_unset(value=UNSET):
    return value is UNSET
""",
    "kinds.py": """
import collections, dataclasses, enum, functools, logging, os, pathlib, re, threading
import numpy, torch

@dataclasses.dataclass(slots=True)
class Slotted:
    size: int = 1

class Mode(enum.Enum):
    FAST = 1
    SLOW = 2

def scale(factor):
    return lambda value: value * factor

def make():
    torch.manual_seed(0)
    cycle = {"words": {f"word {index}" for index in range(50)}, "limit": float("nan")}
    cycle["parent"] = cycle
    return [
        cycle,
        Slotted(),
        collections.OrderedDict(a=1, b=2),
        {"mode": Mode.FAST, "schedule": scale(1), "open": functools.partial(open, mode="w"), "flag": 1},
        numpy.zeros(2**18),
        torch.nn.Linear(2, 2),
        [pathlib.Path("data"), re.compile("a"), logging.getLogger(f"rank {os.getpid()}")],
        [{"index": index, "label": "cat"} for index in range(2000)],
    ]

objects = make()
guarded = {"lock": threading.Lock(), "file": open(__file__), "rate": 1}
""",
    "catalog.py": """
import types
index = types.SimpleNamespace(
    rows=[types.SimpleNamespace(path=f"images/{number}.jpg", split="train") for number in range(20_000)],
    labels={"cat", "dog", "bird", "fish"},
    transform=lambda image: image,
)
""",
    "network.py": "from config import cfg\nclass Net:\n    settings = cfg",
    "late.py": "from config import cfg as settings",
    "zoo.py": "from config import REGISTRY\nclass Small: ...\nREGISTRY['small'] = Small",
    "reports.py": "from config import cfg\nWIDTH = cfg.width",
    "weights.py": """
import logging, torch
net = torch.nn.Linear(1, 1)
torch.nn.init.zeros_(net.weight)
torch.nn.init.zeros_(net.bias)
net.logger = logging.getLogger("net")
optimizer = torch.optim.SGD(net.parameters(), lr=1)
""",
    "decorators.py": """
import functools, os, threading

RANK = os.environ.get("RANK")
PLACE = {"rank": RANK}
LOCK = threading.Lock()

def with_rank(function):
    @functools.wraps(function)
    def wrapper():
        with LOCK:
            return RANK, PLACE["rank"], function()
    return wrapper
""",
    "only_here.py": """
import functools

CALLS = []
STEP = 1

def counted(function):
    @functools.wraps(function)
    def wrapper():
        CALLS.append(STEP)
        return function()
    return wrapper
""",
    "shards.py": """
import os, types
RANK = int(os.environ.get("RANK", 0))
place = types.SimpleNamespace(rank=RANK)
is_main = lambda: RANK == 0
""",
    "by_value.py": "TABLE = {}\nSCALE = 1\ndef look():\n    return TABLE, SCALE",
    "entry_point.py": """
RATE = 1

def main(run):
    global RATE
    RATE = 2
    return run(lambda: RATE)
""",
    "unguarded.py": """
import os, __main__
assert "RANK" not in os.environ or os._exit(1)
settings = {"rate": 3}
result = __main__.in_rank(lambda: settings["rate"])
""",
}
RANK_PROGRAM = """
import sys, warnings, cloudpickle
from raylaunch._internal.core.pickling import pickled_call
from raylaunch._internal.core.rank import cpu_pickler
with warnings.catch_warnings(record=True) as caught:
    call, _ = pickled_call.load(sys.stdin.buffer)
messages = [str(warning.message) for warning in caught if "global variable" in str(warning.message)]
sys.stdout.buffer.write(cpu_pickler.dumps(cloudpickle, (call(), messages)))
"""

PROJECT = Path(sys.argv[1])
for name, text in FILES.items():
    (PROJECT / name).write_text(text)
sys.path.insert(0, str(PROJECT))

import by_value
import catalog
import config
import entry_point
import kinds
import network
import reports  # noqa: F401 - only the driver needs this module
import shards
import weights
import zoo
from catalog import index
from config import REGISTRY, UNSET, cfg
from config import cfg as renamed
from decorators import with_rank
from kinds import guarded, objects
from only_here import CALLS, counted
from shards import RANK, is_main, place
from weights import net, optimizer

(PROJECT / "only_here.py").unlink()


def in_rank(function, *args, isolation="process", warns_about=()):
    """Return the function's result. The rank must warn about exactly the given variables."""
    packed = serialization.pack(Options(function, args=args, isolation=isolation))
    path = os.pathsep.join(sys.path)
    variables = {**os.environ, "RANK": "3", "PYTHONPATH": path}
    command = [sys.executable, "-c", RANK_PROGRAM]
    rank = subprocess.run(command, input=packed.data, env=variables, capture_output=True, check=False, timeout=120)
    assert rank.returncode == 0, rank.stderr.decode()
    result, messages = pickle.loads(rank.stdout)
    assert len(messages) == len(warns_about), messages
    assert all(repr(name) in " ".join(messages) for name in warns_about), messages
    return result


def error_of(function, *args):
    try:
        in_rank(function, *args)
    except (ConfigError, AssertionError) as error:
        return str(error)
    raise AssertionError("the function has returned")


def in_child(function):
    child = multiprocessing.get_context("spawn").Process(target=function)
    child.start()
    child.join()
    return child.exitcode


def case_all_modules_see_the_functions_change_but_an_argument_is_a_copy():
    def train(argument):
        renamed.width = 32
        import late

        return [one.width for one in (argument, cfg, network.Net.settings, late.settings)], config.width()

    for isolation in ("actor", "process"):
        assert in_rank(train, cfg, isolation=isolation) == ([4, 32, 32, 32], 32)


def case_the_drivers_change_reaches_only_the_function():
    cfg.pretrained = None
    assert in_rank(lambda: cfg.pretrained) is None


def case_an_argument_has_the_drivers_values_and_changes_no_module():
    def train(copy):
        from config import cfg as _  # noqa: F401 - accepts the rank's own values

        return copy.pretrained, config.cfg.pretrained

    cfg.pretrained = None
    assert in_rank(train, cfg) == (None, "imagenet.pt")


def case_a_module_keeps_the_rank_that_it_has_read():
    found = in_rank(lambda: (RANK, place.rank, shards.RANK, shards.place.rank), warns_about=["RANK", "place"])
    assert found == (0, 0, 3, 3)


def case_a_helper_reads_the_rank_of_its_module_without_a_warning():
    assert in_rank(lambda: [is_main()]) == [False]


def case_unchanged_objects_are_the_ranks_own():
    assert in_rank(lambda: objects is kinds.objects and guarded is kinds.guarded)


def case_each_kind_of_change_is_noticed():
    changes = [
        lambda: objects[0]["words"].pop(),
        lambda: setattr(objects[1], "size", None),
        lambda: objects[2].move_to_end("a"),
        lambda: objects[3].update(mode=kinds.Mode.SLOW),
        lambda: objects[3].update(schedule=kinds.scale(2)),
        lambda: objects[3].update(flag=True),
        lambda: objects[3].update(dtype=torch.float32),
        lambda: objects[3].update(dtype=torch.float16),
        lambda: objects[4].put(1000, 1),
        lambda: objects[5].bias.data.zero_(),
        lambda: objects[5].eval(),
        lambda: objects[7][-1].update(index=None),
    ]
    seen = {fingerprint(objects)}
    for change in changes:
        change()
        seen.add(fingerprint(objects))
    assert len(seen) == len(changes) + 1


def case_a_large_object_is_the_ranks_own_until_one_record_differs():
    assert in_rank(lambda: index is catalog.index)
    index.rows[7].split = "TRAIN".lower()  # A text that is no longer shared changes the pickle, but no value.
    assert in_rank(lambda: index is catalog.index)
    index.rows[7].path = "corrected.jpg"
    assert in_rank(lambda: index.rows[7].path) == "corrected.jpg"


def case_a_changed_object_that_cannot_be_pickled_is_the_ranks_own():
    guarded["rate"] = 2
    assert in_rank(lambda: guarded["rate"], warns_about=["guarded"]) == 1


def case_a_registry_is_compared_after_all_imports():
    assert in_rank(lambda: REGISTRY is config.REGISTRY and REGISTRY["small"] is zoo.Small)


arguments = {"rate": 2}


def case_a_variable_that_the_driver_has_assigned():
    config.arguments = arguments
    assert in_rank(lambda: arguments) == {"rate": 2}


def case_a_function_from_a_factory_uses_its_modules_objects():
    assert in_rank(config.make_train()) == 4
    cfg.width = 8
    assert "'cfg' of the module config" in error_of(config.make_train())


loader = {"settings": cfg}
paths = objects[6][0], objects[6][2], objects[3]["mode"]


def case_an_object_stays_a_copy_if_another_copy_uses_it():
    def train():
        cfg.width = 64
        return loader["settings"].width

    assert in_rank(train, warns_about=["cfg"]) == 64


def case_an_object_stays_a_copy_if_a_variable_of_a_closure_uses_it():
    own_loader = {"settings": cfg}

    def train():
        cfg.width = 64
        return own_loader["settings"].width

    assert in_rank(train, warns_about=["cfg"]) == 64


def case_sharing_immutable_parts_and_singletons_is_harmless():
    assert in_rank(lambda: paths and objects is kinds.objects)


def take_a_step():
    net.bias.sum().backward()
    optimizer.step()
    return net.bias.item(), weights.net.bias.item()


def case_an_optimizer_keeps_the_parameters_of_an_imported_model():
    assert in_rank(take_a_step) == (-1, -1)
    optimizer.param_groups[0]["lr"] = 2
    assert in_rank(take_a_step, warns_about=["net"]) == (-2, 0)


def case_an_optimizer_in_the_arguments_trains_an_imported_model():
    logger = net.logger  # The closure shares only this singleton with the model.

    def train(drivers_optimizer):
        logger.debug("step")
        net.bias.sum().backward()
        drivers_optimizer.step()
        return net.bias.item()

    assert in_rank(train, torch.optim.SGD(net.parameters(), lr=1), warns_about=["net"]) == -1


def load_sample():
    is_own = REGISTRY is config.REGISTRY and decorated()[0] == "3" and count()[-1] == 1
    sys.exit(is_own and cfg.width + config.width())


def case_a_spawned_process_follows_the_same_rule():
    def train():
        cfg.width = 20
        return in_child(load_sample)

    assert in_rank(train) == 24


def case_an_import_in_the_function_sees_the_lines_above_it():
    def train():
        cfg.width = 128
        from reports import WIDTH

        return WIDTH

    assert in_rank(train) == 128


class PreparesImports:
    def __reduce__(self):
        return eval, ("'config' not in __import__('sys').modules",)


def case_an_earlier_object_is_loaded_before_the_imports():
    """The pytest plugin relies on this order."""
    assert in_rank(lambda is_early, _: is_early, PreparesImports(), cfg) is True


def case_a_sentinel():
    assert in_rank(lambda: config.is_unset(UNSET))


def case_a_returned_object_is_a_copy():
    def train():
        cfg.width = 64
        return cfg

    assert in_rank(train).width == 64 != cfg.width


def case_a_module_that_only_uses_the_object_is_not_imported():
    assert in_rank(lambda _: "reports" not in sys.modules, cfg)


def case_a_module_that_starts_the_run_on_import_is_not_imported():
    assert importlib.import_module("unguarded").result == 3


def case_a_function_inside_the_caller_keeps_the_drivers_variables():
    assert entry_point.main(in_rank) == 2


def case_a_module_that_is_registered_to_be_pickled_by_value():
    cloudpickle.register_pickle_by_value(by_value)
    by_value.SCALE = 2
    found = in_rank(lambda look: (look(), "by_value" in sys.modules), by_value.look)
    assert found == (({}, 2), False), found


@with_rank
def decorated():
    return "result"


def case_a_decorator_sees_its_modules_variables():
    for isolation in ("actor", "process"):
        assert in_rank(decorated, isolation=isolation) == ("3", "3", "result")


@counted
def count():
    return CALLS


def case_a_module_that_the_node_lacks():
    CALLS.append(0)
    assert in_rank(count) == [0, 1]


def case_a_lacking_module_whose_variables_cannot_be_sent_is_named():
    file = PROJECT / "decorators.py"
    file.unlink()
    try:
        assert "Install 'decorators'" in error_of(decorated)
    finally:
        file.write_text(FILES[file.name])


def case_the_standard_library_keeps_the_ranks_values():
    assert in_rank(lambda: (environ["RANK"], os.environ["RANK"])) == ("3", "3")


GUARD = threading.Lock()


def use_lock():
    return use_guard, GUARD


def use_guard():
    return cfg, use_lock()


def case_an_unpicklable_global_variable_is_named():
    assert "GUARD" in error_of(use_guard)


def error_in_case(name):
    try:
        return globals()[name]()
    except Exception:
        return traceback.format_exc()


if __name__ == "__main__":
    # Each case has a process of its own, because many cases change the imported objects.
    with multiprocessing.get_context("fork").Pool(processes=1, maxtasksperchild=1) as pool:
        errors = pool.map(error_in_case, sys.argv[2:], chunksize=1)
    print(json.dumps(dict(zip(sys.argv[2:], errors, strict=True))))
