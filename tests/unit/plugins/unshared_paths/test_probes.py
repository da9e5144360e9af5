"""The hooks of an agent and of the driver, connected without Ray. tests/hosts/ has whole runs."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace
from types import SimpleNamespace

from raylaunch._internal.core.protocol.agent_socket import CHECK_PATH
from raylaunch._internal.plugins.unshared_paths import agent, driver
from raylaunch._internal.plugins.unshared_paths.messages import ProbeCreated, ProbeResult


async def check(path, monkeypatch, *, drivers_path) -> list[str]:
    """Return the messages of a run in which the name `path` leads the driver to `drivers_path`."""
    texts = []
    monkeypatch.setattr(driver.logger, "warning", lambda text, *values: texts.append(text % values))

    def emit(message):
        if isinstance(message, ProbeCreated):
            message = replace(message, probe=message.probe.replace(str(path), str(drivers_path)))
        driver_hooks.messages[type(message)](message)

    def reply(_node, result):
        agent_hooks.commands[ProbeResult](replace(result, probe=result.probe.replace(str(drivers_path), str(path))))

    services = SimpleNamespace(workers=SimpleNamespace(reply=reply), call_soon=lambda call, *values: call(*values))
    driver_hooks = driver.hooks(services)
    config = SimpleNamespace(driver_node="head", host="10.0.0.2")
    agent_hooks = agent.hooks(SimpleNamespace(node="worker", config=config, emit=emit))
    is_checking = True
    while is_checking:
        is_checking = agent_hooks.requests[CHECK_PATH](str(path))
        await asyncio.sleep(0.01)
    driver_hooks.close()
    return texts


def test_a_shared_path_is_left_as_it_was(tmp_path, monkeypatch):
    path = tmp_path / "not" / "created"
    assert asyncio.run(check(path, monkeypatch, drivers_path=path)) == []
    assert list(tmp_path.iterdir()) == []


def test_a_directory_of_the_same_name_is_not_enough(tmp_path, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(driver, "VISIBLE_SECONDS", 0)
    texts = asyncio.run(check(tmp_path, monkeypatch, drivers_path=tmp_path_factory.mktemp("head")))
    assert [str(tmp_path) in text and "10.0.0.2" in text for text in texts] == [True, True]
    assert list(tmp_path.iterdir()) == []


def test_a_hung_mount_on_the_drivers_node_ends_the_check(tmp_path, monkeypatch):
    repaired = threading.Event()
    monkeypatch.setattr(agent, "REPLY_TIMEOUT", 0.05)
    monkeypatch.setattr(driver, "wait_for_file", lambda *_, **__: repaired.wait())
    texts = asyncio.run(check(tmp_path, monkeypatch, drivers_path=tmp_path))
    repaired.set()
    assert "hangs" in texts[0]
    assert list(tmp_path.iterdir()) == []


def test_a_probe_may_appear_late(tmp_path):
    probe = tmp_path / "probe"
    threading.Timer(0.1, probe.touch).start()
    assert driver.wait_for_file(probe, timeout=60)
