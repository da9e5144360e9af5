"""Which configs `raylaunch.distutils.setup` accepts, and whether the documentation of the module is complete."""

from __future__ import annotations

import argparse
import dataclasses
import inspect
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from raylaunch import ConfigError, distutils
from raylaunch.distutils._config import Config, parse_config
from tests.helpers.documentation import DOCS, rows
from tests.helpers.messages import message_pattern

FIELDS: dict[str, Any] = {"submit": False, "world_size": 4, "cpu": True, "distributed_backend": "gloo"}


class Tuple(NamedTuple):
    submit: bool = False
    world_size: int = 4
    cpu: bool = True
    distributed_backend: str = "gloo"


@dataclasses.dataclass(slots=True)
class Slotted:
    submit: bool = False
    world_size: int = 4
    cpu: bool = True
    distributed_backend: str = "gloo"


class WithProperties:
    submit = False
    cpu = True
    _private = "is not read"

    def __init__(self) -> None:
        self.distributed_backend = "gloo"

    @property
    def world_size(self) -> int:
        return 4


@pytest.mark.parametrize(
    "config",
    [
        FIELDS,
        SimpleNamespace(**FIELDS),
        argparse.Namespace(**FIELDS),
        argparse.Namespace(**FIELDS, summit=None, epochs=3),
        Tuple(),
        Slotted(),
        WithProperties(),
        Config(**FIELDS),
    ],
    ids=lambda config: type(config).__name__,
)
def test_a_mapping_and_any_object_are_read(config):
    assert parse_config(config) == Config(submit=False, world_size=4, cpu=True, distributed_backend="gloo")


def test_a_folder_may_be_a_path(tmp_path):
    assert parse_config({**FIELDS, "init_method": "file", "shared_file_dir": tmp_path}).shared_file_dir == tmp_path


def test_all_other_fields_have_defaults():
    named = {"init_method": None, "shared_file_dir": None, "array_job_num": None, "timeout": None}
    assert parse_config({**FIELDS, **named}) == parse_config(FIELDS)
    assert parse_config({**FIELDS, "world_size": None}).world_size is None
    assert parse_config(FIELDS).timeout == 30


@pytest.mark.parametrize(
    ("config", "told"),
    [
        ({**FIELDS, "summit": True}, "summit=True: ... launcher"),
        ({"wrold_size": 1, "submit": False}, "missing fields: world_size, distributed_backend"),
        (SimpleNamespace(submit=False, world_size=1, cpu=True), "missing field: distributed_backend"),
        (None, "missing fields: submit, world_size, distributed_backend"),
        ({**FIELDS, "submit": "False"}, "submit='False': ... True ... False"),
        ({**FIELDS, "cpu": "no"}, "cpu='no': ... True ... False"),
        ({**FIELDS, "world_size": 0}, "world_size=0: ... 1 ... None"),
        ({**FIELDS, "world_size": True}, "world_size=True: ... number"),
        ({**FIELDS, "world_size": "4"}, "world_size='4': ... number"),
        ({**FIELDS, "distributed_backend": ""}, "must be a backend's name"),
        ({**FIELDS, "init_method": "tcp://host:1"}, "must be 'tcp' or 'file'"),
        ({**FIELDS, "init_method": "file"}, "needs shared_file_dir"),
        ({**FIELDS, "timeout": 0}, "timeout=0: ... minutes ... 0"),
        ({**FIELDS, "timeout": float("nan")}, "timeout=nan: ... minutes ... 0"),
        ({**FIELDS, "distributed_backend": "nccl"}, "cpu=True and distributed_backend='nccl': NCCL needs GPUs"),
    ],
)
def test_impossible_settings_are_refused_first(config, told):
    with pytest.raises(ConfigError, match=message_pattern(told)):
        distutils.setup(config)
    assert not distutils.initialized()


# -- the documentation -----------------------------------------------------------------------------------------------

PAGE = DOCS / "reference/distutils.md"


def test_every_name_is_documented_with_its_signature():
    documented = rows(PAGE, "## The calls")
    names = [name.partition("(")[0] for name in documented]
    assert sorted(names) == sorted(distutils.__all__)
    for shown in documented:
        value = getattr(distutils, shown.partition("(")[0])
        if inspect.isfunction(value):
            plain = [
                one.replace(annotation=inspect.Parameter.empty) for one in inspect.signature(value).parameters.values()
            ]
            assert shown == f"{value.__name__}({', '.join(map(str, plain))})"


def test_every_field_is_documented_with_its_default():
    documented = rows(PAGE, "## The config of `setup`")
    fields = dataclasses.fields(Config)
    assert list(documented) == [field.name for field in fields]
    for field in fields:
        _, default = documented[field.name]
        assert default == ("required" if field.default is dataclasses.MISSING else f"`{field.default!r}`")


def test_the_names_are_the_originals():
    assert distutils.DISTRIBUTED_PORT == 13356
    assert distutils.CURRENT_DEVICE_STR == "CURRRENT_DEVICE"
    assert distutils.T.__name__ == "T"
