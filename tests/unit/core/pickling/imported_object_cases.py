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
import warnings
from os import environ
from pathlib import Path

import cloudpickle

from raylaunch._internal.core.pickling import serialization
from raylaunch._internal.options.run_options import Options
from raylaunch.errors import ConfigError

FILES = {
    "config.py": """
import collections, dataclasses, types

class Node(dict):
    '''Copies the lists that it receives, and can be frozen, as the classes of some libraries do.'''
    is_frozen = False
    def __setitem__(self, key, value):
        assert not self.is_frozen
        super().__setitem__(key, list(value) if type(value) is list else value)

class Lazy(collections.OrderedDict):
    def keys(self):
        raise AssertionError("This would load all entries.")

lazy = Lazy(a=1)

@dataclasses.dataclass(slots=True)
class Slotted:
    size: int = 1

cfg = types.SimpleNamespace(width=4, optim={"rate": 1}, obsolete=True)
node = Node(sizes=[1])
containers = [Slotted(), {1}, collections.deque([1]), collections.OrderedDict(a=1, b=2)]
NAMES = []
UNSET = object()
SMALL = {"size": 1}
preset = SMALL
arguments = None

def width(settings=cfg):
    return settings.width

def rate(optim=cfg.optim):
    return optim["rate"]

def is_unset(value=UNSET):
    return value is UNSET
""",
    "network.py": "from config import cfg\nclass Net:\n    settings = cfg",
    "late.py": "from config import cfg as settings",
    "zoo.py": "from config import NAMES, node\nNAMES.insert(0, 'zoo')\nnode['zoo'] = 1",
    "reports.py": "from config import cfg\nWIDTH = cfg.width",
    "weights.py": "import torch\nnet = torch.nn.Linear(1, 1)\noptimizer = torch.optim.SGD(net.parameters(), lr=1)",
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
import os, pathlib, types
RANK = int(os.environ.get("RANK", 0))
cfg = types.SimpleNamespace(rate=1, rank=RANK)
settings = {"width": 4}
nested = types.SimpleNamespace(data={"shard": {"index": RANK}})
holder = [cfg]
others = [{"shard": (RANK, 4)}, {"log": pathlib.Path(f"{RANK}.log")}, {"group": [RANK] if RANK else None}]
""",
    "presets.py": """
class Presets:
    SMALL = {"width": 8}
    LARGE = {"width": 64}

ZOO = {"gpt": {"small": {"width": 8}, "large": {"width": 64}}}
choices = {"first": Presets.SMALL, "second": ZOO["gpt"]["small"]}
""",
    "handles.py": """
import logging, os

class Reopens:
    def __init__(self):
        self.file = open(__file__)
    def __getstate__(self):
        return True
    def __setstate__(self, _):
        self.__init__()
    def __del__(self):
        self.file.close()

class Forgets:
    def __init__(self):
        self.file = open(__file__)
    def __getstate__(self):
        return {"file": None}

reopens, forgets = Reopens(), Forgets()
log = logging.getLogger(f"rank {os.getpid()}")
""",
    "by_value.py": "TABLE = {}\nSCALE = 1\ndef look():\n    return TABLE, SCALE",
    "entry_point.py": """
RATE = 1

def make_reader():
    return lambda: RATE

def main(run):
    global RATE
    RATE = 2
    reader = make_reader()
    return run(lambda: (RATE, reader()))
""",
    "unguarded.py": """
import os, __main__
assert "RANK" not in os.environ or os._exit(1)
settings = {"rate": 3}
result = __main__.in_rank(lambda: settings["rate"])
""",
    "site-packages/journal.py": """
class Logger:
    def __init__(self, sinks):
        self.sinks = sinks

logger = Logger([])
child = lambda sinks=logger.sinks: Logger(sinks)
current = None
""",
}
RANK = """
import sys, cloudpickle
from raylaunch._internal.core.pickling import pickled_call
from raylaunch._internal.core.rank import cpu_pickler
call, _ = pickled_call.load(sys.stdin.buffer)
sys.stdout.buffer.write(cpu_pickler.dumps(cloudpickle, call()))
"""

PROJECT = Path(sys.argv[1])
for name, text in FILES.items():
    (PROJECT / name).parent.mkdir(exist_ok=True)
    (PROJECT / name).write_text(text)
FOLDERS = [str(PROJECT), str(PROJECT / "site-packages")]
sys.path[:0] = FOLDERS

import by_value
import config
import entry_point
import handles
import journal
import network
import presets
import reports  # noqa: F401 - only the driver needs this module
import shards
import zoo
from config import NAMES, UNSET, cfg, containers, node
from config import cfg as renamed
from decorators import with_rank
from journal import logger
from only_here import CALLS, counted

(PROJECT / "only_here.py").unlink()
optim = cfg.optim


def in_rank(function, *args, isolation="process"):
    packed = serialization.pack(Options(function, args=args, isolation=isolation))
    path = os.pathsep.join([*FOLDERS, *sys.path])
    variables = {**os.environ, "RANK": "3", "PYTHONPATH": path}
    command = [sys.executable, "-c", RANK]
    rank = subprocess.run(command, input=packed.data, env=variables, capture_output=True, check=False, timeout=120)
    assert rank.returncode == 0, rank.stderr.decode()
    return pickle.loads(rank.stdout)


def error_of(function):
    try:
        in_rank(function)
    except (ConfigError, AssertionError) as error:
        return str(error)
    raise AssertionError("the function has returned")


def in_child(function):
    child = multiprocessing.get_context("spawn").Process(target=function)
    child.start()
    child.join()
    return child.exitcode


def case_all_modules_see_the_functions_change():
    held = cfg

    def train(argument):
        renamed.width = 32
        import late

        return [one.width for one in (cfg, held, argument, network.Net.settings, late.settings)], config.width()

    for isolation in ("actor", "process"):
        assert in_rank(train, cfg, isolation=isolation) == ([32] * 5, 32)


def case_all_modules_see_the_drivers_change():
    cfg.width = 8
    cfg.itself = cfg
    del cfg.obsolete
    assert in_rank(lambda: (config.width(), cfg.itself is cfg, hasattr(cfg, "obsolete"))) == (8, True, False)


def case_a_part_of_an_object():
    def train():
        optim["rate"] *= 5
        return config.rate()

    optim["rate"] = 2
    assert in_rank(train) == 10


def case_kinds_of_containers():
    slotted, members, queue, ordered = containers
    slotted.size = 2
    members.symmetric_difference_update({1, 2})
    queue.appendleft(2)
    ordered.move_to_end("a")
    assert in_rank(lambda *_: config.containers, *containers) == containers


def case_a_lazy_mapping_stays_lazy():
    assert in_rank(lambda lazy: lazy is config.lazy, config.lazy)


def case_a_module_that_registers_itself_does_so_once():
    NAMES.append("driver")
    node["sizes"].append(2)
    node.is_frozen = True
    found = in_rank(lambda *_: (config.NAMES, dict(config.node)), NAMES, node, zoo)
    assert found == (["zoo", "driver"], {"sizes": [1, 2], "zoo": 1}), found


def case_a_module_that_both_the_driver_and_the_function_import_registers_itself_once():
    def train():
        importlib.import_module("zoo")
        return NAMES.count("zoo")

    assert in_rank(train) == 1


def case_an_import_in_the_function_sees_the_lines_above_it():
    def train():
        cfg.width = 128
        from reports import WIDTH

        return WIDTH

    assert in_rank(train) == 128


def case_a_variable_that_the_driver_has_assigned():
    config.preset = {"size": 2}
    config.arguments = {"rate": 2}

    def train(preset, arguments):
        return preset is config.preset, arguments is config.arguments, preset, config.SMALL

    assert in_rank(train, config.preset, config.arguments) == (True, True, {"size": 2}, {"size": 1})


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
    assert entry_point.main(in_rank) == (2, 1)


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


def case_an_object_of_a_library():
    def train(child, argument):
        child.sinks.append("rank")
        return logger is journal.logger, journal.child().sinks, journal.current

    logger.sinks.append("driver")
    journal.current = {}
    assert in_rank(train, journal.child(), journal.current) == (True, ["driver", "rank"], None)


def load_sample():
    cfg.width += 1
    is_right = NAMES is config.NAMES and logger is journal.logger and decorated()[0] == "3" and count()[-1] == 1
    sys.exit(is_right and config.width())


def case_a_spawned_process_has_one_object_with_the_ranks_values():
    def train():
        cfg.width = 20
        journal.logger.sinks.append(threading.Lock())
        NAMES.append(multiprocessing.Pipe())
        with warnings.catch_warnings(record=True) as caught:
            return in_child(load_sample), " ".join(str(warning.message) for warning in caught)

    width, messages = in_rank(train)
    assert width == 21
    assert "journal.logger" in messages
    assert "config.NAMES" in messages


def case_an_optimizer_keeps_the_parameters_of_an_imported_model():
    weights = importlib.import_module("weights")
    weights.net.bias.data.fill_(5)

    def train(net):
        net.bias.sum().backward()
        weights.optimizer.step()
        return net.bias.item()

    assert in_rank(train, weights.net) == 4


def case_a_module_keeps_the_rank_that_it_has_read():
    def train(copy, settings):
        return copy.rate, shards.cfg.rank, settings is shards.settings

    shards.cfg.rate = 2
    assert in_rank(train, shards.cfg, shards.settings) == (2, 3, True)


def case_a_module_keeps_the_rank_in_a_part_of_its_object():
    def train(*_):
        return shards.nested.data, shards.holder[0].rank, shards.others

    others = [{"shard": (3, 4)}, {"log": Path("3.log")}, {"group": [3]}]
    assert in_rank(train, shards.nested, shards.holder, shards.others) == ({"shard": {"index": 3}}, 3, others)


def case_choosing_a_preset_leaves_the_default_preset_alone():
    def train(choices):
        return choices, presets.Presets.SMALL, presets.ZOO["gpt"]["small"]

    presets.choices.update(first=presets.Presets.LARGE, second=presets.ZOO["gpt"]["large"])
    assert in_rank(train, presets.choices) == (presets.choices, {"width": 8}, {"width": 8})


def case_a_modules_files_stay_open_and_its_logger_stays_its_own():
    def train(*_):
        import gc

        gc.collect()
        return handles.reopens.file.closed, handles.forgets.file.closed, handles.log.name == f"rank {os.getpid()}"

    assert in_rank(train, handles.reopens, handles.forgets, handles.log) == (False, False, True)


GUARD = threading.Lock()


def guarded():
    return use_guard, GUARD


def use_guard():
    return cfg, guarded()


def case_an_unpicklable_global_variable_is_named():
    assert "GUARD" in error_of(use_guard)


if __name__ == "__main__":
    errors = {}
    for name in sys.argv[2:]:
        try:
            errors[name] = globals()[name]()
        except Exception:
            errors[name] = traceback.format_exc()
    print(json.dumps(errors))
