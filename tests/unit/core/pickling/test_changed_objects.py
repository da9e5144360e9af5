"""A run is refused if the ranks' modules would miss the script's change of a global variable. Without a cluster."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SETTINGS = """
import os, threading, types, devices
options = types.SimpleNamespace(rate=1, rank=os.getenv("RANK"), table={})
DEVICE = devices.Device(os.getenv("RANK", "cpu"))
RATE = 1
class Defaults:
    rate = 1
class Console:
    def __init__(self): self.lock, self.lines = threading.Lock(), []
    def show(self): self.lines.append(1)
    def count(self): return 0
console = Console()
def set_rate(rate): options.rate = rate
"""
MODEL = """
import settings
from settings import DEVICE, Defaults, console, options
def rate(): return max(options.rate, settings.RATE, Defaults.rate, options.table.get("rate", 0), console.count())
def device(): return DEVICE
def default_argument(given=options): return given.rate
def parameter(options): return options.rate
class Net:
    def forward(self): return rate()
NETS = {"net": Net}
"""
DEVICE = "class Device(str):\n    __slots__ = ()"
HEAD = "import functools, model, settings\nfrom __main__ import launch\nfrom settings import DEVICE, console, options\n"

CATALOG = """
import os, threading, types
from settings import options
class Row:
    def __init__(self, number): self.label = number
class Index:
    def __init__(self, **parts):
        self.rows = [Row(number) for number in range(20_000)]
        self.solver = types.SimpleNamespace(rates=[1])
        vars(self).update(parts)
    def describe(self): return len(self.rows)
index = Index(words={f"word {number}" for number in range(5000)})
guarded = Index(pid=os.getpid(), lock=threading.Lock())
holder = Index(nested={"options": [options]})
def rate(): return index.solver.rates[0]
def held_rate(): return holder.nested["options"][0].rate
def guarded_rate(): return guarded.solver.rates[0]
"""

#: Each script wants a rate of 2. The values are the script, and the variable that the error names.
REFUSED = {
    "attribute": ("options.rate = 2\nlaunch(model.rate)", "options"),
    "alias": ("mine = options\nmine.rate = 2\nlaunch(lambda: model.rate())", "options"),
    "method_of_a_part": ("options.table.update(rate=2)\nlaunch(model.rate)", "options"),
    "passed_on": ("def fill(target): target.rate = 2\nfill(options)\nlaunch(model.rate)", "options"),
    "setter": ("settings.set_rate(2)\nlaunch(model.rate)", "options"),
    "number": ("def main():\n    settings.RATE = 2\n    launch(model.rate)\nmain()", "RATE"),
    "setattr": ("setattr(settings, 'RATE', 2)\nlaunch(lambda: settings.RATE)", "RATE"),
    "class_attribute": ("settings.Defaults.rate = 2\nlaunch(model.rate)", "Defaults"),
    "replaced_function": ("model.rate = lambda: 2\nlaunch(model.Net().forward)", "rate"),
    "registry": ("options.rate = 2\nlaunch(lambda: model.NETS['net']().forward())", "options"),
    "default_argument": ("options.rate = 2\nlaunch(functools.partial(model.default_argument))", "options"),
    "setting_of_an_index": ("import catalog\ncatalog.index.solver.rates[0] = 2\nlaunch(catalog.rate)", "index"),
    "object_inside_an_index": ("import catalog\noptions.rate = 2\nlaunch(catalog.held_rate)", "options"),
    "change_of_a_copy": (
        "def f():\n    options.rate = 2\n    return model.rate()\noptions.rate = 2\nlaunch(f)",
        "options",
    ),
}
#: `options` and `DEVICE` always differ in a rank, so only the source tells these scripts from the others.
ACCEPTED = {
    "only_read": "print(options, options.rate)\nlaunch(lambda: model.rate() + 1)",
    "argument": "options.rate = 2\nlaunch(functools.partial(model.parameter, options))",
    "copy_for_the_function": "options.rate = 2\nlaunch(lambda: options.rate)",
    "value_passed_on": "functools.partial(print, DEVICE)\nlaunch(lambda: model.device() and 2)",
    "object_of_the_process": "console.show()\nlaunch(lambda: model.rate() + 1)",
    "moved_into_the_function": "def f():\n    settings.RATE = 2\n    return model.rate()\nlaunch(f)",
    "repeated": "def f():\n    settings.set_rate(2)\n    return model.rate()\nsettings.set_rate(2)\nlaunch(f)",
    "accepted_by_one_line": (
        "def f():\n    from settings import options as _\n    return model.rate() + 1\noptions.seen = 1\nlaunch(f)"
    ),
    "unchanged_index": "import catalog\ncatalog.index.describe()\nlaunch(lambda: catalog.rate() + 1)",
    "index_with_a_lock": "import catalog\ncatalog.guarded.describe()\nlaunch(lambda: catalog.guarded_rate() + 1)",
    "copy_with_one_edited_record": (
        "from catalog import index\nindex.rows[12_345].label = 2\nlaunch(lambda: index.rows[12_345].label)"
    ),
    "later_generation": "options.rate = 3\nlaunch(lambda: model.rate() + 1, generation=2)",
}

PROJECT = """
import collections, dataclasses, types
class Timer:
    def __init__(self): self.seconds = {}
    def add(self, name, seconds): self.seconds[name] = self.seconds.get(name, 0) + seconds
@dataclasses.dataclass
class Config:
    rate: int = 1
    def merge(self, **values): vars(self).update(values)
    def apply_to(self, target): target.update(rate=self.rate)
class Node(dict):
    __getattr__ = dict.__getitem__
    def merge(self, **values): self.update(values)
timer, config, node = Timer(), Config(), Node(solver=Node(rate=1))
cfg = types.SimpleNamespace(rate=1, best=None, solver=types.SimpleNamespace(rate=1))
table, counts, history, RATE, RUNS = {"rate": 1}, collections.Counter(), [], 1, 0
def set_rate(rate): cfg.rate = rate
def build(given): return given.rate
"""
#: A driver makes two runs. Each entry has its statements before and after a run, and the body of a module's function.
#: The rate of the first run is the default.
CORRECT_DRIVERS = {
    "timer_is_written": ("", "timer.add('run', 1)", "timer.seconds['step'] = 1"),
    "timer_is_called": ("", "timer.add('run', 1)", "timer.add('step', 1)"),
    "counter": ("", "counts['runs'] += 1", "counts['steps'] += 1; print(counts['steps'])"),
    "number": ("", "project.RUNS += 1", "project.RUNS += 1"),
    "list_of_results": ("", "history.append(rate)", "history.append(1)"),
    "other_attribute": ("", "cfg.best = rate", "assert cfg.rate == cfg.solver.rate"),
    "other_key": ("", "table['best'] = rate", "assert table['rate']"),
    "constant_default": ("cfg.rate = 1", "", "assert cfg.rate"),
    "loop_sets_another_attribute": ("cfg.best = rate - 1 or None", "", "assert build(cfg.solver)"),
    "restored": ("", "cfg.solver.rate += 1; cfg.solver.rate -= 1", "assert cfg.rate"),
}
#: Each entry has the statement that sets the rate, the expression that reads it, and the first run that is refused.
SWEEPS = {
    "assignment": ("cfg.rate = rate", "cfg.rate", 0),
    "assignment_to_a_part": ("cfg.solver.rate = rate", "build(cfg.solver)", 0),
    "assignment_to_a_key": ("table['rate'] = rate", "table.get('rate')", 0),
    "assignment_to_a_module": ("project.RATE = rate", "project.RATE", 0),
    "assignment_to_a_class": ("Config.rate = rate", "Config.rate", 0),
    "assignment_by_setattr": ("setattr(config, 'rate', rate)", "build(config)", 0),
    "condition": ("if rate: cfg.rate = rate", "build(cfg)", 1),
    "setter_of_the_module": ("set_rate(rate)", "cfg.rate", 1),
    "update": ("table.update(rate=rate)", "dict(**table)['rate']", 1),
    "update_and_computed_key": ("table.update(rate=rate)", "[table[key] for key in ['rate']][0]", 1),
    "update_and_joined_key": ("table.update(rate=rate)", "table['ra' + str() + 'te']", 1),
    "own_method": ("config.merge(rate=rate)", "config.rate", 1),
    "method_of_a_mapping": ("node.merge(solver=Node(rate=rate))", "(lambda given: given.solver.rate)(node)", 1),
    "helper": ("(lambda target: target.merge(rate=rate))(config)", "build(config)", 1),
    "local_variable": ("set_rate(rate)", "(mine := cfg) and mine.rate", 1),
    "replaced_object": ("project.config = Config(rate)", "project.config.rate", 0),
    "decay": ("cfg.solver.rate *= rate", "cfg.solver.rate", 0),
    "modules_change_it_too": ("set_rate(rate)", "setattr(cfg, 'best', 0) or cfg.rate", 1),
    "own_method_and_passed_on": ("config.merge(rate=rate)", "build(config)", 1),
    "own_method_and_local_variable": ("config.merge(rate=rate)", "(mine := config) and mine.rate", 1),
    "own_method_and_default": ("config.merge(rate=rate)", "(lambda given=config: given.rate)()", 1),
    "own_method_and_dropped_result": ("config.merge(rate=rate)", "{}; config.apply_to(rate)", 1),
    "assignment_and_dropped_result": ("config.rate = rate", "{}; config.apply_to(rate)", 0),
}
DRIVER = """
import project, {name}_engine as engine
from __main__ import launch
from project import *
for rate in (1, 2):
    {before}
    launch(engine.train)
    {after}
"""
ENGINE = "import project\nfrom project import *\ndef train():\n    {body}\n    return 'trained'\n"

#: Runs each script in a fork, and loads each call in another fork, which hasn't imported the project.
RUNNER = """
import io, json, multiprocessing, os, sys, warnings
from raylaunch._internal.core.pickling import pickled_call, serialization
from raylaunch._internal.core.pickling import changed_objects
from raylaunch._internal.options.run_options import Options

def launch(function, generation=1):
    calls.append((serialization.pack(Options(function, isolation="process")).data, generation))
    changed_objects.has_driver_trained = True

def drive(name):
    sys.stdout = sys.stderr
    __import__(f"{name}_script")
    return calls

def load(data, generation):
    os.environ.update(RANK="1", RAYLAUNCH_GENERATION=str(generation))
    sys.stdout = sys.stderr
    try:
        with warnings.catch_warnings(record=True) as caught:
            value = pickled_call.load(io.BytesIO(data))[0]()
        return f"{value} with a warning: {caught[0].message}" if caught else value
    except pickled_call.PayloadError as error:
        return str(error)

calls = []
with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
    print(json.dumps({name: pool.starmap(load, pool.apply(drive, (name,)), 1) for name in sys.argv[1:]}))
"""


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    scripts = {name: script for name, (script, _) in REFUSED.items()} | ACCEPTED
    files = {f"{name}_script": HEAD + script for name, script in scripts.items()}
    files["catalog"] = CATALOG
    sweeps = {name: (change, "", f"rate = {read}") for name, (change, read, _) in SWEEPS.items()}
    drivers = {f"twice_{name}": parts for name, parts in (CORRECT_DRIVERS | sweeps).items()}
    for name, (before, after, body) in drivers.items():
        files[f"{name}_script"] = DRIVER.format(name=name, before=before, after=after)
        files[f"{name}_engine"] = ENGINE.format(body=body)
    for name, text in {**files, "settings": SETTINGS, "model": MODEL, "devices": DEVICE, "project": PROJECT}.items():
        (folder / f"{name}.py").write_text(text)
    return json.loads(subprocess.check_output([sys.executable, "-c", RUNNER, *scripts, *drivers], cwd=folder))


@pytest.mark.parametrize("name", REFUSED)
def test_a_change_that_the_modules_would_miss_is_refused(outcomes, name):
    assert f"{REFUSED[name][1]!r} of the module" in outcomes[name][0]
    assert outcomes[name][0].startswith("train_fn is refused")
    assert ".py:" in outcomes[name][0]


@pytest.mark.parametrize("name", ACCEPTED)
def test_a_correct_script_runs_without_a_warning(outcomes, name):
    assert outcomes[name] == [2]


@pytest.mark.parametrize("name", CORRECT_DRIVERS)
def test_a_drivers_own_records_do_not_end_its_second_run(outcomes, name):
    assert outcomes[f"twice_{name}"] == ["trained", "trained"]


@pytest.mark.parametrize("name", SWEEPS)
def test_a_sweep_never_trains_with_the_default_instead_of_its_value(outcomes, name):
    is_refused = [outcome.startswith("train_fn is refused") for outcome in outcomes[f"twice_{name}"]]
    assert is_refused == [SWEEPS[name][2] == 0, True]
