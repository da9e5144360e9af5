"""A new option is a field in shared_options.py, and its flag is one more entry. Only _api.py must also name it.

`test_api_signatures.py` fails until the functions in _api.py accept the option, document it and pass it on.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import raylaunch

FIELD = "    nice: int = option(default=0, check=integer_from(0))\n"
FLAG = '    Option(("--nice",), "the niceness of the ranks", parse=int, passed_on=True),\n'

PROGRAM = """
import json

import raylaunch
from raylaunch.elastic._device_strings import parse_devices, resolve
from raylaunch.elastic._rank_launch import build_options
from raylaunch._internal.options.run_options import Options
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import Size, plan


def from_command(*words):
    asked = plan(parse([*words, "train.py"]), {}, "/")
    return asked.options_for(Size(1, use_gpu=False)).spec("run").nice


launcher = raylaunch.elastic.ElasticLauncher("cpu", run_options={"nice": 5}).freeze()
devices = resolve(parse_devices("cpu"), (), 1)
found = {
    "run": Options(print, nice=5).spec("run").nice,
    "ElasticLauncher": build_options(launcher.config, devices, "gloo").spec("run").nice,
    "with the flag": from_command("--nice=5"),
    "without the flag": from_command(),
}
print(json.dumps(found))
"""


def insert(path: Path, line: str, *, before: str) -> None:
    text = path.read_text(encoding="utf-8")
    assert text.count(before) == 1
    path.write_text(text.replace(before, line + before), encoding="utf-8")


def test_a_new_option_reaches_the_run_from_the_front_ends(tmp_path):
    package = tmp_path / "raylaunch"
    shutil.copytree(Path(raylaunch.__file__).parent, package, ignore=shutil.ignore_patterns("__pycache__"))
    insert(package / "_internal/options/shared_options.py", FIELD, before="    isolation: str = option(")
    insert(package / "_internal/torchrun/options.py", FLAG, before='    Option(\n        ("--address",)')
    program = tmp_path / "program.py"  # Its folder comes first in sys.path, so it imports the copy.
    program.write_text(PROGRAM)

    done = subprocess.run([sys.executable, program], capture_output=True, text=True, check=False)

    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "run": 5,
        "ElasticLauncher": 5,
        "with the flag": 5,
        "without the flag": 0,
    }
