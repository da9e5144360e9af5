"""Reading each cloud's notice, and acting on it. `tests/integration/plugins/test_spot.py` shows a real drain."""

from __future__ import annotations

import contextlib
import itertools
import socket
import time

import pytest

from raylaunch._internal.plugins.spot import metadata, watcher
from raylaunch._internal.plugins.spot.metadata import ADDRESS_VARIABLE, MetadataService
from raylaunch._internal.plugins.spot.watcher import FAILURES_BEFORE_WARNING, Watcher
from tests.helpers.harness import eventually
from tests.helpers.metadata_server import VM_NAME, MetadataServer, azure_event

CLOUDS = ("aws", "gcp", "azure")


@pytest.fixture
def serve(monkeypatch):
    """Return a function that starts a cloud's stand-in, and makes it this machine's metadata service."""
    monkeypatch.setattr(watcher, "POLL_INTERVAL", 0.01)
    with contextlib.ExitStack() as stack:

        def serve(cloud: str) -> MetadataServer:
            server = stack.enter_context(MetadataServer(cloud))
            monkeypatch.setenv(ADDRESS_VARIABLE, server.address)
            return server

        yield serve


@pytest.fixture
def other_time_zone():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "JST-9")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize("cloud", ["aws", "azure"])
def test_the_deadline_is_the_time_in_the_notice(serve, other_time_zone, cloud):
    server = serve(cloud)
    service = MetadataService(cloud)
    assert service.read_deadline() is None
    server.preempt(120)
    assert service.read_deadline() == server.deadline


def test_googles_notice_leaves_30_seconds(serve):
    server = serve("gcp")
    service = MetadataService("gcp")
    assert service.read_deadline() is None
    server.preempt(30)
    before = time.time()
    deadline = service.read_deadline()
    assert before + 30 <= deadline <= time.time() + 30


def test_azure_counts_only_events_that_remove_this_machine(serve):
    server = serve("azure")
    service = MetadataService("azure")
    soon = int(time.time()) + 30
    server.azure_events += [azure_event(kind, [VM_NAME], soon) for kind in ("Freeze", "Reboot", "Redeploy")]
    server.azure_events.append(azure_event("Preempt", [f"{VM_NAME}0", "trainers_2"], soon))
    assert service.read_deadline() is None

    server.azure_events.append(azure_event("Terminate", ["trainers_2", VM_NAME.upper()], soon + 300))
    assert service.read_deadline() == soon + 300

    server.azure_events.append(azure_event("Preempt", [VM_NAME], not_before=None))
    before = time.time()
    deadline = service.read_deadline()
    assert before <= deadline <= time.time()


@pytest.mark.slow
def test_only_azures_first_request_may_be_slow(serve, monkeypatch):
    server = serve("azure")
    server.azure_delay = 0.7
    monkeypatch.setattr(metadata, "REQUEST_SECONDS", 0.5)
    service = MetadataService("azure")
    assert service.read_deadline() is None
    with pytest.raises(TimeoutError):
        service.read_deadline()


@pytest.mark.parametrize(("option", "actual"), list(itertools.permutations(CLOUDS, 2)))
def test_another_clouds_answer_is_an_error(serve, option, actual):
    serve(actual)
    with pytest.raises(OSError, match="status 4"):
        MetadataService(option).read_deadline()


def test_proxies_are_ignored(serve, monkeypatch):
    proxy = serve("gcp")
    serve("gcp")
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy"):
        monkeypatch.setenv(name, f"http://{proxy.address}")
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    assert MetadataService("gcp").read_deadline() is None
    assert proxy.requests == 0


def test_a_failing_service_causes_one_warning_and_is_still_polled(serve):
    server = serve("aws")
    server.is_available = False
    drains = []
    warnings = []
    Watcher("aws", drain=drains.append, warn=warnings.append).start()
    eventually(lambda: server.requests > 3 * FAILURES_BEFORE_WARNING, "several polls")

    server.preempt(120)
    server.is_available = True
    eventually(lambda: drains, "a drain")
    (warning,) = warnings
    assert socket.gethostname() in warning.text
    assert server.address in warning.text


def test_a_failed_drain_is_retried_with_the_same_deadline(serve):
    """Google's notice has no time, so reading the notice again would postpone the deadline."""
    server = serve("gcp")
    server.preempt(30)
    attempts = []
    warnings = []

    def drain(seconds: float) -> None:
        attempts.append(seconds)
        if len(attempts) < 3:
            raise RuntimeError("the control store is down")

    Watcher("gcp", drain=drain, warn=warnings.append).watch()
    assert len(attempts) == 3
    assert attempts[2] <= 30 - 2 * watcher.POLL_INTERVAL
    (warning,) = warnings
    assert "the control store is down" in warning.text


def test_a_stopped_watcher_drains_nothing(serve):
    serve("aws").preempt(120)
    drains = []
    stopped = Watcher("aws", drain=drains.append, warn=print)
    stopped.stop()
    stopped.watch()
    assert drains == []
