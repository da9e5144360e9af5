"""Real gloo groups over loopback: how they form, how they fail when a peer ends, and which failures are collateral."""

from __future__ import annotations

import pickle
import re
import socket

import pytest

from tests.helpers.messages import message_pattern

pytestmark = pytest.mark.slow


def test_four_ranks_join_through_an_open_store(play):
    results = play("forms")
    assert [result["sum"] for result in results] == [4.0] * 4
    assert [result["subgroup"] for result in results] == [4] * 4
    assert [result["left"] for result in results] == [True] * 4
    assert [result["threads"] for result in results] == [["MainThread"]] * 4
    # all of them met in the server that rank 0 had opened as a spare
    assert [result["same_store"] for result in results] == ["by rank 0"] * 4


def test_the_store_keeps_its_address_and_port(play):
    first = play("forms")[0]
    assert first["listens_here"]
    assert not first["listens_elsewhere"]
    assert first["thief"] == "Address already in use"
    assert first["closed"]
    assert first["closes_everything"]


def test_the_users_collectives_have_their_own_timeout(play):
    for result in play("forms"):
        assert result["collective_timeout"] == 2400
        assert result["store_timeout"] == 2400
    assert [result["sum"] for result in play("patience")] == [2.0, 2.0]


@pytest.mark.parametrize("scenario", ["killed", "left_early", "silent"])
def test_what_follows_from_a_peers_end_is_collateral(play, scenario):
    survivor = play(scenario)[0]
    assert survivor["type"] == "RuntimeError"
    assert survivor["collateral"], survivor["text"]


def test_wrapped_peer_errors_are_collateral(play):
    survivor = play("killed")[0]
    assert survivor["handled"]
    assert not survivor["buggy"]
    assert survivor["new_group"]["type"] == "DistStoreError"
    assert survivor["new_group"]["collateral"]


def test_a_lost_store_is_collateral(play):
    survivor = play("store_gone")[1]
    assert survivor["collateral"], survivor["text"]
    assert survivor["new_group"]["type"] == "DistNetworkError"
    assert survivor["new_group"]["collateral"]


def test_a_failed_full_mesh_is_collateral(play):
    survivor = play("stale_keys")[0]
    assert "connectFullMesh failed" in survivor["text"]
    assert survivor["collateral"]


@pytest.mark.parametrize("scenario", ["peer_missing", "endpoint_gone", "endpoint_mute"])
def test_joining_is_bounded_and_says_where_it_failed(play, scenario):
    (result,) = play(scenario)
    assert result["join_error"]
    assert result["collateral"]
    assert 0.5 <= result["seconds"] < 30
    assert re.search(message_pattern("of 2 ... join ... 127.0.0.1:"), result["text"])
    assert "GLOO_SOCKET_IFNAME='lo'" in result["text"]


def test_a_hanging_gpu_is_named_in_time(play):
    """That is before its peers give up."""
    (result,) = play("hanging_gpu")
    assert result["type"] == "DeviceError"
    assert not result["collateral"]
    assert 2 <= result["seconds"] < 4
    assert socket.gethostname() in result["text"]


def test_own_errors_are_raised_unchanged(play):
    (result,) = play("own_faults")
    assert re.search("use_gpu=True.*no GPU", result["no_gpu"]["text"])
    assert result["no_cuda"]["type"] == result["no_mpi"]["type"] == "JoinSetupError"
    assert not result["no_gpu"]["collateral"]
    assert result["left_alone"]
    assert result["remote"]
    assert not result["duplicate_gpu"]
    assert not result["out_of_memory"]


def test_a_returned_ddp_model_loads_without_a_process_group(play):
    import torch

    (result,) = play("returns_models")
    returned = pickle.loads(bytes.fromhex(result["ddp"]))
    assert type(returned["model"]) is torch.nn.Linear
    assert returned["model"].weight is returned["weight"]
    assert "full_state_dict=True" in result["fsdp"]["text"]


def test_without_torch_nothing_is_collateral(python):
    program = """
import socket, sys
from raylaunch._internal.core.rank.process_group import leave
from raylaunch._internal.failures.classification import JoinError, is_collateral
leave()
left, right = socket.socketpair()
right.close()
try:
    left.sendall(b"x")
except OSError as error:
    assert not is_collateral(error)
assert not is_collateral(ConnectionResetError(104, "Connection reset by peer"))
assert not is_collateral(RuntimeError("Connection closed by peer: my own words"))
class Hostile:
    def __str__(self): raise KeyError("no text")
assert not is_collateral(RuntimeError(Hostile()))
assert is_collateral(JoinError("a peer is missing"))
chain = ValueError(0)
for number in range(10_000):
    link = ValueError(number); link.__context__ = chain; chain = link
assert not is_collateral(chain)
loop = ValueError(); other = ValueError(); loop.__cause__ = other; other.__cause__ = loop
assert not is_collateral(loop)
assert not {"torch", "ray"} & set(sys.modules), "imported too early"
"""
    process = python(program)
    _, errors = process.communicate()
    assert process.returncode == 0, errors
