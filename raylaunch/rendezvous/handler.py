"""torch's rendezvous handler on Ray. torch's agent calls it, always on the agent's main thread.

A `Report` holds the agent's complete state, and is sent again after each change. An answer is complete too, so only the
newest one matters.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import time
import uuid
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any, NoReturn

import torch.distributed as dist
from torch.distributed.elastic.rendezvous import (
    RendezvousClosedError,
    RendezvousConnectionError,
    RendezvousHandler,
    RendezvousInfo,
    RendezvousParameters,
    RendezvousStateError,
    RendezvousStoreInfo,
    RendezvousTimeoutError,
)

from raylaunch.rank.network_interface import gloo_interface
from raylaunch.rank.process_group import open_store
from raylaunch.rendezvous.client import RendezvousClient, RendezvousLostError
from raylaunch.rendezvous.messages import Answer, Closing, GroupPlace, JoinRequest, Refusal, Report
from raylaunch.rendezvous.parameters import read_conf

logger = logging.getLogger("raylaunch")

#: The timeout of one attempt to reach rank 0's store, in seconds. The round may end meanwhile.
STORE_CONNECT_TIMEOUT = 10.0
#: torch's default timeout for a store (2.13), in seconds. The agents of a round wait for each other in the store.
STORE_TIMEOUT = 300.0

_ERRORS = {
    Refusal.CLOSED: RendezvousClosedError,
    Refusal.SETTINGS_DIFFER: RendezvousStateError,
    Refusal.TIMEOUT: RendezvousTimeoutError,
}


class RayRendezvousHandler(RendezvousHandler):  # type: ignore[misc]  # torch's types are not followed
    """The handler of `--rdzv-backend=ray`. Raises ValueError for invalid options."""

    def __init__(self, parameters: RendezvousParameters) -> None:
        self._conf = read_conf(parameters)
        self._client: RendezvousClient | None = None
        self._host = self._conf.local_addr or ""
        name = f"{socket.gethostname()}:{os.getpid()}"
        self._report = Report(agent=uuid.uuid4().hex, name=name, number=0, settings=self._conf.settings)
        self._answer: Answer | None = None  # the answer to `_report`
        self._requests = 0
        self._round = 0

    def get_backend(self) -> str:
        """See base class."""
        return "ray"

    def get_run_id(self) -> str:
        """See base class."""
        return self._conf.job

    @property
    def use_agent_store(self) -> bool:
        """Whether the ranks use the agents' store, as with torch's own backends.

        Each round has a new store, so ranks can't read what the ranks of an earlier round wrote. It listens before its
        port is announced, so no other process can take the port. Without the agents' store, rank 0 opens one on a port
        that was free a moment ago.
        """
        return os.getenv("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "0") != "1"

    def next_rendezvous(self) -> RendezvousInfo:
        """See base class."""
        client = self._connect()
        while True:
            self._requests += 1
            server, port = open_store(self._host)
            join_request = JoinRequest(self._requests, self._round, self._host, port, self._conf.join_timeout)
            self._send(client, join_request=join_request, place=None)
            place, store = self._take_place(client, server)
            del server
            self._send(client, join_request=None, place=place)
            answer = self._wait(client, lambda answer: answer.formed or answer.reform)
            self._round = place.round
            if not answer.reform:
                return self._info(place, store)
            logger.warning(
                "rendezvous %s: round %d ended before all nodes had taken their places: %s",
                self._conf.job,
                place.round,
                answer.reason,
            )

    def is_closed(self) -> bool:
        """See base class."""
        client = self._connect()
        if self._report.number == 0:
            self._send(client)
        while (answer := self._latest_answer()) is None:
            self._receive(client, None)
        return answer.closed

    def set_closed(self) -> None:
        """See base class."""
        client = self._connect()
        self._send(client, closing=Closing("closed the rendezvous", at_once=False))
        deadline = time.monotonic() + self._conf.close_timeout
        while self._answer is None:
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                limit = f"close_timeout={self._conf.close_timeout:g} s"
                raise RendezvousTimeoutError(f"{self._describe()}: not closed within {limit}")
            self._receive(client, remaining)

    def num_nodes_waiting(self) -> int:
        """Return 1 if the agent must re-form, else 0.

        torch's agent only checks whether it is 0. So 1 also means that a node was lost, even if no node is waiting.
        """
        before = self._answer
        answer = self._latest_answer()
        if answer is None or not answer.reform:
            return 0
        if before is None or not before.reform:
            logger.warning("rendezvous %s: re-forming: %s", self._conf.job, answer.reason)
        return 1

    def shutdown(self) -> bool:
        """Leave the rendezvous. An agent that has been in a round closes it, as with torch's own backends.

        After a failure, the round ends at once. Otherwise the other agents would wait until their collectives time out.
        """
        client, self._client = self._client, None
        if client is None:
            return True
        # torch 2.13 calls this in a `finally`: the current exception is the only sign of a failure.
        failed = sys.exc_info()[0] is not None
        how = "failed" if failed else "finished"
        closing = Closing(how, at_once=failed) if self._report.place is not None else None
        try:
            self._send(client, closing=closing, leaving=how)
            self._receive(client, self._conf.close_timeout)
        except RendezvousConnectionError as error:
            logger.warning("%s", error)
            client.end(0.0)
            return False
        return client.end(self._conf.close_timeout)

    # -- internals ---------------------------------------------------------------------------------------------------

    def _connect(self) -> RendezvousClient:
        """Return the connection to the rendezvous. The first call opens it."""
        if self._client is None:
            client = RendezvousClient(self._conf.address, self._conf.job)
            try:
                host = client.connected(self._conf.join_timeout)
            except RendezvousLostError as error:
                self._raise_lost(error)
            self._client, self._host = client, self._host or host
            # The ranks inherit this variable.
            nodes = self._conf.settings.max_agents
            os.environ.setdefault("GLOO_SOCKET_IFNAME", gloo_interface(self._host, nodes=nodes))
        return self._client

    def _send(self, client: RendezvousClient, **changes: Any) -> None:
        self._report = replace(self._report, number=self._report.number + 1, **changes)
        self._answer = None
        try:
            client.send(self._report)
        except RendezvousLostError as error:
            self._raise_lost(error)

    def _receive(self, client: RendezvousClient, timeout: float | None) -> bool:
        """Receive the next answer. Returns whether one came in time."""
        try:
            answer = client.answer(timeout)
        except RendezvousLostError as error:
            self._raise_lost(error)
        if answer is not None and answer.number == self._report.number:
            self._answer = answer
        return answer is not None

    def _latest_answer(self) -> Answer | None:
        """Return the newest answer that has arrived."""
        if self._client is not None:
            while self._receive(self._client, 0.0):
                pass
        return self._answer

    def _wait(self, client: RendezvousClient, condition: Callable[[Answer], object]) -> Answer:
        """Wait for an answer that meets `condition`. The rendezvous applies the timeouts and sends a refusal."""
        while True:
            answer = self._latest_answer()
            if answer is not None and answer.refusal is not None:
                raise _ERRORS[answer.refusal](f"{self._describe()}: {self._refusal_message(answer)}")
            if answer is not None and condition(answer):
                return answer
            self._receive(client, None)

    def _take_place(self, client: RendezvousClient, server: dist.TCPStore) -> tuple[GroupPlace, dist.Store]:
        """Wait for a place in a round, and connect to the round's store."""
        deadline: float | None = None
        while True:
            place = self._wait(client, lambda answer: answer.place).place
            assert place is not None
            if place.rank == 0:
                return place, server
            if deadline is None:
                deadline = time.monotonic() + self._conf.join_timeout
            try:
                attempt = timedelta(seconds=STORE_CONNECT_TIMEOUT)
                store = dist.TCPStore(place.host, place.port, is_master=False, timeout=attempt)
            except dist.DistError as error:
                if time.monotonic() >= deadline:
                    raise RendezvousConnectionError(
                        f"{self._describe()}: can't reach node 0's store at {place.host}:{place.port}, although Ray"
                        " can be reached: check the firewall between the nodes, and the interface of --local-addr."
                        f" {error}"
                    ) from error
                continue  # try again, perhaps with another place: node 0 may be gone
            store.set_timeout(timedelta(seconds=STORE_TIMEOUT))
            return place, store

    def _info(self, place: GroupPlace, store: dist.Store) -> RendezvousInfo:
        logger.info("rendezvous %s: rank %d of %d in round %d", self._conf.job, place.rank, place.size, place.round)
        store = dist.PrefixStore("torchrun-agents", store)  # the ranks use the store without this prefix
        info = RendezvousStoreInfo(place.host, place.port)
        if not self.use_agent_store:
            info = RendezvousStoreInfo.build(place.rank, store, local_addr=place.host)
        return RendezvousInfo(store, place.rank, place.size, info)

    def _refusal_message(self, answer: Answer) -> str:
        if answer.refusal is Refusal.TIMEOUT:
            return f"no round formed within join_timeout={self._conf.join_timeout:g} s: {answer.reason}"
        return f"it is closed: {answer.reason}" if answer.refusal is Refusal.CLOSED else answer.reason

    def _describe(self) -> str:
        return f"rendezvous {self._conf.job} (this node is {self._report.name})"

    def _raise_lost(self, error: RendezvousLostError) -> NoReturn:
        raise RendezvousConnectionError(f"{self._describe()}: no connection: {error}") from error
