"""The functions in api.py accept, document and pass on exactly the fields of their classes in options.py."""

from __future__ import annotations

import inspect
import re
from dataclasses import fields
from unittest import mock

import pytest

from raylaunch import api
from raylaunch.options import LauncherArguments, RunArguments, RunOptions

pytestmark = pytest.mark.parametrize(
    ("function", "options_class"),
    [
        pytest.param(api.run, RunArguments, id="run"),
        pytest.param(api.Launcher().__init__, LauncherArguments, id="Launcher"),
        pytest.param(api.Launcher().run, RunOptions, id="Launcher.run"),
        pytest.param(api.Launcher().submit, RunOptions, id="Launcher.submit"),
    ],
)


def test_the_parameters_equal_the_fields(function, options_class):
    parameters = inspect.signature(function).parameters
    assert list(parameters) == [field.name for field in fields(options_class)]

    constructor_parameters = inspect.signature(options_class).parameters
    for field in fields(options_class):
        parameter = parameters[field.name]
        expected = constructor_parameters[field.name]
        assert parameter.annotation == field.type
        assert parameter.kind == expected.kind
        assert parameter.default == expected.default
        # Only its type distinguishes the default of num_workers from an explicit 1.
        assert type(parameter.default) is type(expected.default)


def test_every_parameter_is_documented(function, options_class):
    args_section = inspect.getdoc(function).split("Args:\n")[1].split("\n\n")[0]
    documented_names = re.findall(r"^    (\w+): ", args_section, flags=re.MULTILINE)
    assert sorted(documented_names) == sorted(field.name for field in fields(options_class))


def test_every_argument_is_passed_on(function, options_class, monkeypatch):
    constructor = mock.Mock(side_effect=RuntimeError("stop before the launch"))
    monkeypatch.setattr(api, options_class.__name__, constructor)
    arguments = {field.name: object() for field in fields(options_class)}

    with pytest.raises(RuntimeError, match="stop before the launch"):
        function(**arguments)

    constructor.assert_called_once_with(**arguments)
