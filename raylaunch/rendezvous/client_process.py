"""The process that connects a torchrun agent to the rendezvous actor. In Ray it is the agent's driver.

A separate process is needed for three reasons (Ray 2.60). Ray ends a driver that has lost its cluster, and an agent
that ends this way leaves its ranks running. Ray's own SIGTERM handler aborts a driver after 3 s, while torchrun gives
its ranks 30 s. And if an agent is killed, this process reports that to the other agents at once.

It reads `Report`s from a pipe. It writes `Connected` first, then `Answer`s, and `Lost` when the connection is lost
permanently. It exits with its agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import signal
import socket
import sys
import time
from dataclasses import replace
from multiprocessing.connection import Connection
from typing import Any

import ray

from raylaunch.coordinator.actor import NAMESPACE
from raylaunch.driver.admission import admitted
from raylaunch.errors import EndKind
from raylaunch.node.ray_errors import ending_from
from raylaunch.protocol.linux import open_pidfd
from raylaunch.rendezvous.messages import Answer, Connected, Lost, Report
from raylaunch.rendezvous.rendezvous_actor import find_rendezvous

#: Seconds between retries of a failed call. Ray restarts an actor in 1.7 s.
RETRY_INTERVAL = 0.3
#: Timeout for delivering an agent's last report.
LEAVE_TIMEOUT = 5.0
#: Timeout for Ray's head to start listening: the cluster may start at the same time as the agents.
LISTENER_TIMEOUT = 30.0
_PR_SET_PDEATHSIG = 1  # from linux/prctl.h


class ClientLoop:
    """One agent's connection to the rendezvous. Must be created on the event loop that runs `relay`."""

    def __init__(self, connection: Connection, agent_pid: int, job: str) -> None:
        self._connection = connection
        self._job = job
        self._report: Report | None = None
        self._report_changed = asyncio.Event()
        self._last_answer: Answer | None = None  # the last answer that was sent to the agent
        self._actor: Any = None
        self._last_error = ""
        self._answered_at = time.monotonic()
        self._leave_deadline = float("inf")
        loop = asyncio.get_running_loop()
        loop.add_reader(connection.fileno(), self._read)
        # A fork of the agent may keep the pipe open after the agent has ended.
        self._agent = open_pidfd(agent_pid)
        loop.add_reader(self._agent, self._agent_gone)

    async def relay(self) -> None:
        """Relay reports and answers until the agent leaves or exits, or the connection is lost."""
        await self._report_changed.wait()
        while self._report is not None:
            report = self._report
            self._report_changed.clear()
            if report.leaving:
                self._leave_deadline = min(self._leave_deadline, time.monotonic() + LEAVE_TIMEOUT)
            answer = await self._poll(report)
            if answer is not None:
                self._answered_at, self._last_error = time.monotonic(), ""
                if answer != self._last_answer:
                    self._last_answer = answer
                    self._send(answer)
            if report.leaving and (answer is not None or time.monotonic() >= self._leave_deadline):
                return
            lost = "" if report.leaving else self._lost(report)
            if lost:
                self._send(Lost(lost))
                return

    async def _poll(self, report: Report) -> Answer | None:
        """Return the rendezvous's answer; None after a timeout, or if the agent sends another report first."""
        calling = asyncio.ensure_future(self._call(report))
        changed = asyncio.ensure_future(self._report_changed.wait())
        limit = LEAVE_TIMEOUT if report.leaving else report.settings.keep_alive + report.settings.keep_alive_timeout
        await asyncio.wait({calling, changed}, timeout=limit, return_when=asyncio.FIRST_COMPLETED)
        changed.cancel()
        if calling.done():
            return calling.result()
        calling.cancel()
        return None

    async def _call(self, report: Report) -> Answer | None:
        try:
            if self._actor is None:
                self._actor = await asyncio.to_thread(find_rendezvous, self._job, start=not report.leaving)
            answer: Answer = await self._actor.take_report.remote(report, self._last_answer)
        except Exception as error:  # Ray raises many types: the actor is gone, is restarting, or was never created
            self._actor = None
            self._last_error = str(error).strip()
            if ending_from(error).kind is EndKind.CANNOT_WORK:
                self._answered_at = float("-inf")  # retrying can't help
            await asyncio.sleep(RETRY_INTERVAL)
            return None
        return answer

    def _lost(self, report: Report) -> str:
        """Return why the connection is lost; "" while it may still recover.

        The limit is the rendezvous's keep-alive timeout. Before the first answer, it is the agent's
        join timeout.
        """
        first_request = report.join_request if self._last_answer is None else None
        limit = (
            first_request.timeout if first_request else report.settings.keep_alive_timeout + report.settings.keep_alive
        )
        silent = time.monotonic() - self._answered_at
        if silent < limit:
            return ""
        return f"the rendezvous actor of job {self._job!r} does not answer: {self._last_error or f'for {limit:g} s'}"

    def _send(self, message: Answer | Lost) -> None:
        with contextlib.suppress(OSError):  # the agent has ended, which `_agent_gone` handles
            self._connection.send(message)

    def _read(self) -> None:
        try:
            self._report = self._connection.recv()
        except (EOFError, OSError):
            self._agent_gone()
        else:
            self._report_changed.set()

    def _agent_gone(self) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._connection.fileno())
        loop.remove_reader(self._agent)
        report = self._report
        if report is not None and report.leaving:
            return  # its last report is already being delivered
        if report is not None:
            self._report = replace(report, number=report.number + 1, leaving="its torchrun agent ended")
        self._report_changed.set()


def main() -> None:
    """Run the process. Its arguments are the pipe's file descriptor, the agent's pid, Ray's address and the job."""
    connection, agent_pid, address, job = Connection(int(sys.argv[1])), int(sys.argv[2]), sys.argv[3], sys.argv[4]
    _die_with_parent(signal.SIGKILL)
    if os.getppid() != agent_pid:
        return
    try:
        _await_listener(address)
        with admitted(address):
            ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, logging_level=logging.ERROR)
    except Exception as error:
        connection.send(Lost(f"can't connect to Ray at {address!r}: {error}"))
        return
    # Signals to all processes of a job step (Slurm's scancel, Ctrl-C) are for the agent. This process ends after it.
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    connection.send(Connected(ray.util.get_node_ip_address()))

    async def relay() -> None:
        loop = ClientLoop(connection, agent_pid, job)
        _die_with_parent(0)  # from here on, `relay` notices the agent's end and reports it
        await loop.relay()

    asyncio.run(relay())


def _await_listener(address: str) -> None:
    """Raise ConnectionError if nothing listens at the address. Ray 2.60 would retry for more than ten minutes."""
    host, _, port = address.rpartition(":")
    if not (host and port.isdigit()):
        return  # "auto", or an address that Ray refuses at once
    deadline = time.monotonic() + LISTENER_TIMEOUT
    while True:
        try:
            with socket.create_connection((host.strip("[]"), int(port)), LISTENER_TIMEOUT):
                return
        except OSError as error:
            if time.monotonic() >= deadline:
                raise ConnectionError(
                    f"nothing accepts connections there, after {LISTENER_TIMEOUT:g} s ({error})"
                ) from error
        time.sleep(RETRY_INTERVAL)


def _die_with_parent(number: int) -> None:
    """Set the parent-death signal (PR_SET_PDEATHSIG); 0 clears it."""
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, number)
