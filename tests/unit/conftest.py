"""The fixtures that several folders of unit tests share."""

from __future__ import annotations

import pytest


@pytest.fixture
def project(tmp_path):
    """Return a function that creates a `Project`. The project's forkserver ends with the test."""
    from tests.helpers.script_projects import Project  # Most unit tests don't need the modules that this imports.

    made = []

    def make(files, preload=(), **options):
        made.append(Project(tmp_path, files, preload, **options))
        return made[-1]

    yield make
    for one in made:
        one.forkserver.shut_down(at_once=True)
        one.agent.close()
