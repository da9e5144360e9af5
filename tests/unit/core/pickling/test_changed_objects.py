"""A run is refused if the ranks' modules would miss the script's change of a global variable. Without a cluster."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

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
    "later_generation": "options.rate = 3\nlaunch(lambda: model.rate() + 1, generation=2)",
}

#: Runs each script in a fork, and loads its call in a second fork, which hasn't imported the project.
RUNNER = """
import io, json, multiprocessing, os, sys, warnings
from raylaunch._internal.core.pickling import pickled_call, serialization
from raylaunch._internal.options.run_options import Options

def launch(function, generation=1):
    calls.append((serialization.pack(Options(function, isolation="process")).data, generation))

def drive(name):
    sys.stdout = sys.stderr
    __import__(f"{name}_script")
    return calls[0]

def load(data, generation):
    os.environ.update(RANK="1", RAYLAUNCH_GENERATION=str(generation))
    warnings.simplefilter("error")
    try:
        return pickled_call.load(io.BytesIO(data))[0]()
    except pickled_call.PayloadError as error:
        return str(error)

calls = []
with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
    print(json.dumps({name: pool.apply(load, pool.apply(drive, (name,))) for name in sys.argv[1:]}))
"""


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    scripts = {name: script for name, (script, _) in REFUSED.items()} | ACCEPTED
    files = {f"{name}_script": HEAD + script for name, script in scripts.items()}
    for name, text in {**files, "settings": SETTINGS, "model": MODEL, "devices": DEVICE}.items():
        (folder / f"{name}.py").write_text(text)
    return json.loads(subprocess.check_output([sys.executable, "-c", RUNNER, *scripts], cwd=folder))


@pytest.mark.parametrize("name", REFUSED)
def test_a_change_that_the_modules_would_miss_is_refused(outcomes, name):
    assert f"{REFUSED[name][1]!r} of the module" in str(outcomes[name])
    assert ".py:" in outcomes[name]


@pytest.mark.parametrize("name", ACCEPTED)
def test_a_correct_script_runs_without_a_warning(outcomes, name):
    assert outcomes[name] == 2
