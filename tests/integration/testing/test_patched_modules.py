"""A rank never runs the real code in place of a test's patch."""

from __future__ import annotations

import importlib
import sys
from unittest import mock

import pytest

import raylaunch
from tests.helpers.tiers import mostly_nightly

PROJECT = """
SETTINGS = {"target": "production"}
class Uploader:
    def send(self): return "real"
def publish(): return "real"
def unused(): return "real"
def train(): return publish(), Uploader().send(), SETTINGS["target"]
def train_with_own_patch():
    from unittest import mock
    with mock.patch("patched_project.publish", return_value="fake"):
        return train()[0]
"""
OPTIONS = {"num_workers": 1, "spares": 0, "backend": None, "preload": None}


@pytest.fixture
def project(tmp_path, monkeypatch):
    (tmp_path / "patched_project.py").write_text(PROJECT)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("patched_project")
    mock.patch.stopall()
    del sys.modules["patched_project"]


@pytest.mark.parametrize(
    ("name", "apply"),
    mostly_nightly(
        [
            pytest.param("publish", lambda _: mock.patch("patched_project.publish").start()),
            pytest.param("publish", lambda patcher: patcher.setattr("patched_project.publish", lambda: "fake")),
            pytest.param("Uploader", lambda _: mock.patch("patched_project.Uploader.send").start()),
            pytest.param("SETTINGS", lambda _: mock.patch.dict("patched_project.SETTINGS", target="test").start()),
        ],
        first_tier=1,
    ),
    ids=["mock", "monkeypatch", "method", "dict"],
)
def test_a_patch_that_the_ranks_would_miss_is_refused(one_node, project, monkeypatch, name, apply):
    apply(monkeypatch)
    with pytest.raises(raylaunch.RunFailedError, match=f"has patched '{name}' of the module patched_project"):
        raylaunch.run(project.train, **OPTIONS)


def test_a_function_that_imports_the_patched_name_itself_is_refused(one_node, project):
    def train():
        from patched_project import publish

        return publish()

    with mock.patch("patched_project.publish"), pytest.raises(raylaunch.RunFailedError, match="has patched 'publish'"):
        raylaunch.run(train, **OPTIONS)


def test_a_patch_inside_the_ranks_or_of_another_name_is_accepted(one_node, project):
    with mock.patch("patched_project.publish"):
        pass
    with mock.patch("patched_project.unused"):
        assert raylaunch.run(project.train_with_own_patch, **OPTIONS)[0] == "fake"
