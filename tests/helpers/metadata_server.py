"""A stand-in for the metadata services of AWS, Google Cloud and Azure, on loopback.

The server enforces the protocol in each cloud's documentation: "Spot Instance interruption notices" and "Use the
Instance Metadata Service" for AWS, "Create and use Spot VMs" for Google Cloud, and "Scheduled Events" for Azure.
"""

from __future__ import annotations

import contextlib
import json
import secrets
import threading
import time
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

VM_NAME = "trainers_1"


def azure_event(kind: str, resources: list[str], not_before: float | None) -> dict:
    """Return a scheduled event. Without `not_before`, the event has started."""
    return {
        "EventId": secrets.token_hex(8),
        "EventType": kind,
        "ResourceType": "VirtualMachine",
        "Resources": resources,
        "EventStatus": "Started" if not_before is None else "Scheduled",
        "NotBefore": "" if not_before is None else formatdate(not_before, usegmt=True),
    }


class MetadataServer(ThreadingHTTPServer):
    """The metadata service of one machine. It serves requests within a `with` block."""

    def __init__(self, cloud: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.cloud = cloud
        self.address = f"127.0.0.1:{self.server_port}"
        self.deadline: float | None = None
        self.azure_events: list[dict] = []
        #: How long each request for Azure's events takes, in seconds.
        self.azure_delay = 0.0
        #: While this is false, every request is answered with status 503.
        self.is_available = True
        self.requests = 0
        self._tokens: set[str] = set()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def preempt(self, seconds: float) -> None:
        """Announce that the machine will stop in `seconds`."""
        self.deadline = int(time.time() + seconds)
        self.azure_events.append(azure_event("Preempt", [VM_NAME], self.deadline))

    def answer(self, request: BaseHTTPRequestHandler) -> tuple[int, str]:
        """Return the status and the text of the answer to a request."""
        self.requests += 1
        if not self.is_available:
            return 503, "Service Unavailable"
        return {"aws": self._aws, "gcp": self._gcp, "azure": self._azure}[self.cloud](request)

    def _aws(self, request: BaseHTTPRequestHandler) -> tuple[int, str]:
        if request.path == "/latest/api/token":
            if request.command != "PUT":
                return 405, "Method Not Allowed"
            if not 1 <= int(request.headers.get("X-aws-ec2-metadata-token-ttl-seconds", "0")) <= 21600:
                return 400, "Bad Request"
            token = secrets.token_urlsafe()
            self._tokens.add(token)
            return 200, token
        if request.headers.get("X-aws-ec2-metadata-token") not in self._tokens:
            return 401, "Unauthorized"
        if (request.command, request.path) != ("GET", "/latest/meta-data/spot/instance-action") or not self.deadline:
            return 404, "Not Found"
        stops_at = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(self.deadline))
        return 200, json.dumps({"action": "terminate", "time": stops_at})

    def _gcp(self, request: BaseHTTPRequestHandler) -> tuple[int, str]:
        if (request.command, request.path) != ("GET", "/computeMetadata/v1/instance/preempted"):
            return 404, "Not Found"
        if request.headers.get("Metadata-Flavor") != "Google":
            return 403, "Missing Metadata-Flavor:Google header"
        return 200, "TRUE" if self.deadline else "FALSE"

    def _azure(self, request: BaseHTTPRequestHandler) -> tuple[int, str]:
        url = urlsplit(request.path)
        query = dict(parse_qsl(url.query))
        if request.command != "GET" or request.headers.get("Metadata") != "true" or "api-version" not in query:
            return 400, "Bad Request"
        if url.path == "/metadata/instance/compute/name":
            return (200, VM_NAME) if query.get("format") == "text" else (400, "Bad Request")
        if url.path == "/metadata/scheduledevents" and query["api-version"] == "2020-07-01":
            time.sleep(self.azure_delay)
            return 200, json.dumps({"DocumentIncarnation": len(self.azure_events), "Events": self.azure_events})
        return 404, "Not Found"


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        status, text = self.server.answer(self)
        with contextlib.suppress(ConnectionError):  # The client may have timed out.
            self.send_response(status)
            self.send_header("Content-Length", str(len(text)))
            self.end_headers()
            self.wfile.write(text.encode())

    def do_PUT(self) -> None:
        self.do_GET()

    def log_message(self, *_: object) -> None:
        pass
