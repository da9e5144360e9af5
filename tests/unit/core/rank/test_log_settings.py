"""A rank shows the log lines that the driver would show, once, and can still configure logging itself."""

from __future__ import annotations

import subprocess
import sys

import pytest

DRIVER = """
import logging, pickle, sys
from raylaunch._internal.core.rank.log_settings import current_log_settings
log = logging.getLogger("project.train")
{}
with open("settings", "wb") as file:
    pickle.dump(current_log_settings(), file)
"""
RANK = """
import logging, os, pickle
{before}
from raylaunch._internal.core.rank.log_settings import install_handler, set_levels
with open("settings", "rb") as file:
    settings = pickle.load(file)
set_levels(settings)
install_handler(settings)
log = logging.getLogger("project.train")
{function}
log.debug("debug")
log.info("info")
log.warning("warning")
"""
INFO = "logging.basicConfig(level=logging.INFO, format='driver %(message)s')\n"
SHOWN = ["driver info", "driver warning"]

#: The driver's configuration, the beginning of the rank's function, and the lines on the rank's stderr.
CASES = {
    "no configuration": ("", "", ["warning"]),
    "the root logger": (INFO, "", SHOWN),
    "a named logger": (INFO + "logging.getLogger('project').setLevel('DEBUG')", "", ["driver debug", *SHOWN]),
    "a quiet logger": (INFO + "log.setLevel('ERROR')", "", []),
    "disable": (INFO + "logging.disable(logging.INFO)", "", ["driver warning"]),
    "a level without a handler": ("log.setLevel('INFO')", "", ["warning"]),
    "a named logger's handler": (
        "log.setLevel('INFO'); log.addHandler(logging.StreamHandler()); log.propagate = False",
        "",
        ["info", "warning"],
    ),
    "the console is quieter than the file": (
        (
            "logging.basicConfig(level='DEBUG', filename='log')\n"
            "console = logging.StreamHandler(); console.setLevel('INFO'); logging.root.addHandler(console)"
        ),
        "",
        ["info", "warning"],
    ),
    "only a file": ("logging.basicConfig(level='INFO', filename='log', format='driver %(message)s')", "", SHOWN),
    "a field that only the driver has": (
        "logging.basicConfig(level='INFO', format='%(user)s %(message)s')",
        "",
        ["info", "warning"],
    ),
    "a package's NullHandler": (INFO, "logging.getLogger('project').addHandler(logging.NullHandler())", SHOWN),
    "the function adds a file": (INFO, "log.addHandler(logging.FileHandler('log'))", SHOWN),
    "the function adds a console": (INFO, "log.addHandler(logging.StreamHandler())", ["info", "warning"]),
    "basicConfig in the function": (
        INFO,
        "logging.basicConfig(level='DEBUG', format='own %(message)s')",
        ["own debug", "own info", "own warning"],
    ),
    "Ray and raylaunch are verbose only in the driver": (
        (
            "logging.basicConfig(format='%(message)s')\n"
            "logging.getLogger('ray').setLevel('DEBUG'); logging.getLogger('raylaunch').setLevel('DEBUG')"
        ),
        "logging.getLogger('ray.data').info('ray'); logging.getLogger('raylaunch').info('raylaunch')",
        ["warning"],
    ),
}


def run_both(folder, driver: str, function: str, before: str = "") -> subprocess.CompletedProcess[str]:
    subprocess.run([sys.executable, "-c", DRIVER.format(driver)], cwd=folder, check=True)
    rank = RANK.format(before=before, function=function)
    return subprocess.run([sys.executable, "-c", rank], cwd=folder, check=True, capture_output=True, text=True)


@pytest.mark.slow
@pytest.mark.parametrize(("driver", "function", "lines"), CASES.values(), ids=CASES)
def test_the_lines_of_a_rank(tmp_path, driver, function, lines):
    assert run_both(tmp_path, driver, function).stderr.splitlines() == lines


def test_a_rank_logs_to_stdout_if_the_driver_does(tmp_path):
    rank = run_both(tmp_path, "logging.basicConfig(stream=sys.stdout, format='{message}!', style='{')", "")
    assert (rank.stdout, rank.stderr) == ("warning!\n", "")


def test_a_variable_for_the_ranks_overrides_the_drivers_level(tmp_path):
    driver = INFO + "logging.getLogger('torch._dynamo').setLevel('WARNING')"
    before = "os.environ['TORCH_LOGS'] = '+dynamo'; logging.getLogger('torch._dynamo').setLevel('DEBUG')"
    rank = run_both(tmp_path, driver, "logging.getLogger('torch._dynamo').debug('traced')", before)
    assert "traced" in rank.stderr


def test_a_library_can_still_create_its_logger_with_its_own_class(tmp_path):
    (tmp_path / "library.py").write_text(
        "import logging\n"
        "class OwnLogger(logging.Logger):\n"
        "    def set_defaults(self): self.setLevel('INFO')\n"
        "logging.setLoggerClass(OwnLogger)\n"
        "log = logging.getLogger('library')\n"
        "logging.setLoggerClass(logging.Logger)\n"
        "log.set_defaults()\n"
    )
    driver = INFO + "import library; library.log.setLevel('DEBUG')"
    rank = run_both(tmp_path, driver, "import library; set_levels(settings); library.log.debug('of the library')")
    assert rank.stderr.splitlines() == ["driver of the library", *SHOWN]
