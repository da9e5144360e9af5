"""`raylaunch.run` accepts, documents and passes on exactly the fields of `Options`."""

from __future__ import annotations

import inspect
import re
from dataclasses import fields
from unittest import mock

import pytest

from raylaunch import _api as api
from raylaunch._internal.options.run_options import Options


def test_the_parameters_equal_the_fields():
    parameters = inspect.signature(api.run).parameters
    assert set(parameters) == {"run_id", *(field.name for field in fields(Options))}

    constructor_parameters = inspect.signature(Options).parameters
    for field in fields(Options):
        if field.name == "train_fn":  # The field is optional, because a script has no function.
            continue
        parameter = parameters[field.name]
        expected = constructor_parameters[field.name]
        assert parameter.annotation == field.type
        assert parameter.kind == expected.kind
        assert parameter.default == expected.default


def test_every_parameter_is_documented_in_the_order_of_the_signature():
    args_section = inspect.getdoc(api.run).split("Args:\n")[1].split("\n\n")[0]
    documented_names = re.findall(r"^    (\w+): ", args_section, flags=re.MULTILINE)
    assert documented_names == list(inspect.signature(api.run).parameters)


def test_every_argument_is_passed_on(monkeypatch):
    constructor = mock.Mock(side_effect=RuntimeError("stop before the launch"))
    monkeypatch.setattr(api, "Options", constructor)
    arguments = {field.name: mock.Mock() for field in fields(Options)}

    with pytest.raises(RuntimeError, match="stop before the launch"):
        api.run(**arguments)

    constructor.assert_called_once_with(**arguments)
