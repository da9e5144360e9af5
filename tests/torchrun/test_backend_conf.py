"""The options of `torchrun --rdzv-backend=ray`: used, accepted without effect, or refused with a clear error."""

from __future__ import annotations

import re
from typing import Any

import pytest
from facts import facts
from torch.distributed.elastic.rendezvous import RendezvousParameters

from raylaunch.rendezvous.messages import RendezvousSettings
from raylaunch.rendezvous.parameters import Conf, read_conf


def conf(endpoint: str = "auto", run_id: str = "job", **config: Any) -> Conf:
    """Make a config as torch does: with LaunchConfig's `timeout`, and strings from the command line."""
    return read_conf(RendezvousParameters("ray", endpoint, run_id, 1, 4, timeout=900, **config))


def test_the_defaults() -> None:
    assert conf() == Conf("job", "auto", None, RendezvousSettings(1, 4, 5.0, 1.0, 10.0), 600.0, 30.0)


def test_supported_options_are_used() -> None:
    settings = {
        "join_timeout": "60",
        "last_call_timeout": "0",
        "close_timeout": "1.5",
        "keep_alive_interval": 2,
        "keep_alive_max_attempt": "3",
    }
    told = conf("10.0.0.1:6379", **settings)
    assert told == Conf("job", "10.0.0.1:6379", None, RendezvousSettings(1, 4, 0.0, 2.0, 6.0), 60.0, 1.5)


def test_options_without_effect_are_accepted() -> None:
    assert conf(is_host="1", store_type="file", read_timeout="60", heartbeat_timeout="5") == conf()


def test_without_an_endpoint_ray_finds_its_cluster() -> None:
    assert conf(" ").address == "auto"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"run_id": ""}, "--rdzv-id: ... empty"),
        ({"endpoint": "ray://head:10001"}, "Ray Client"),
        ({"last_call": "5"}, "--rdzv-conf: unknown key: last_call; the keys are close_timeout, "),
        ({"join_timeout": "0"}, "--rdzv-conf join_timeout=0: ... number ... more than 0"),
        ({"last_call_timeout": "-1"}, "--rdzv-conf last_call_timeout=-1: ... number ... 0 or more"),
        ({"close_timeout": "soon"}, "--rdzv-conf close_timeout=soon: ... number ... more than 0"),
        ({"keep_alive_interval": "inf"}, "--rdzv-conf keep_alive_interval=inf: ... number ... more than 0"),
        ({"keep_alive_max_attempt": "1"}, "--rdzv-conf keep_alive_max_attempt=1: ... number ... 2"),
    ],
)
def test_unsupported_options_are_refused(options: dict[str, str], message: str) -> None:
    with pytest.raises(ValueError) as raised:
        conf(**options)
    assert re.search(facts(message), str(raised.value))
