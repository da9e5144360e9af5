"""moto's S3 server in a process of its own. It accepts one access key, and files in a folder make it fail or lag."""

from __future__ import annotations

import logging
import re
import secrets
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from dataclasses import dataclass
from pathlib import Path

KEY = "the-key"


@dataclass
class Bucket:
    name: str
    endpoint: str
    #: While this file exists, all requests fail.
    outage: Path
    #: If this file exists, the upload of rank 1's data takes as many seconds as it says.
    delay: Path
    #: While this file exists, the first attempt of each request fails. If the file says "after", it has its effect.
    flaky: Path
    #: While this file exists, the server has the limits of Amazon's directory buckets.
    directory_rules: Path
    #: The server appends a line for each request.
    log: Path

    @property
    def path(self) -> str:
        return f"s3://{self.name}/run"

    @property
    def env(self) -> dict[str, str]:
        """What a client needs."""
        keys = {"AWS_ACCESS_KEY_ID": KEY, "AWS_SECRET_ACCESS_KEY": "secret"}
        return keys | {"AWS_ENDPOINT_URL": self.endpoint, "AWS_MAX_ATTEMPTS": "1", "AWS_EC2_METADATA_DISABLED": "true"}

    def request(self, method: str, path: str) -> str:
        request = urllib.request.Request(f"{self.endpoint}/{path}", method=method, headers={"Authorization": KEY})
        with urllib.request.urlopen(request) as response:
            return response.read().decode()

    def steps(self, marker: str = ".committed") -> list[int]:
        """Return the steps of the folders that have a file whose name begins like this."""
        folders = re.findall(rf"<Key>run/step-(\d+)-(\w+)/{re.escape(marker)}", self.request("GET", self.name))
        return sorted(int(step) for step, _ in set(folders))


class S3Server:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        with socket.create_server(("127.0.0.1", 0)) as listener:  # requests wait there until the server has started
            self._endpoint = f"http://127.0.0.1:{listener.getsockname()[1]}"
            line = [sys.executable, __file__, folder, str(listener.fileno())]
            self._process = subprocess.Popen(line, stdin=subprocess.PIPE, pass_fds=[listener.fileno()])

    def __enter__(self):
        return self

    def __exit__(self, *_) -> None:
        self._process.kill()
        self._process.communicate()

    def new_bucket(self) -> Bucket:
        files = {name: self._folder / name for name in ("outage", "delay", "flaky", "directory_rules", "log")}
        bucket = Bucket(f"b-{secrets.token_hex(4)}", self._endpoint, **files)
        for switch in (bucket.outage, bucket.delay, bucket.flaky, bucket.directory_rules):
            switch.unlink(missing_ok=True)
        bucket.request("PUT", bucket.name)
        return bucket


def serve(folder: Path, descriptor: int) -> None:
    from moto.moto_server.werkzeug_app import create_backend_app
    from werkzeug import Request, Response
    from werkzeug.serving import make_server

    moto = create_backend_app("s3")
    failed_requests = set()

    def error(status: int, code: str) -> Response:
        return Response(f"<Error><Code>{code}</Code><Message>{code}</Message></Error>", status)

    @Request.application
    def application(request: Request):
        with (folder / "log").open("a") as log:
            print(request.method, request.full_path, file=log)
        if (folder / "outage").exists():
            return error(503, "ServiceUnavailable")
        if KEY not in request.headers.get("Authorization", ""):
            return error(403, "InvalidAccessKeyId")
        if (folder / "delay").exists() and request.method == "PUT" and "/__1_" in request.path:
            time.sleep(float((folder / "delay").read_text()))
        if (folder / "flaky").exists():
            identity = (request.method, request.full_path, request.headers.get("Range"))
            failed_requests.symmetric_difference_update([identity])
            if identity in failed_requests:
                if (folder / "flaky").read_text() == "after":
                    Response.from_app(moto, request.environ, buffered=True)
                return error(503, "ServiceUnavailable")
        if (folder / "directory_rules").exists():
            prefix = request.args.get("prefix") or "/"
            if not prefix.endswith("/") or "key-marker" in request.args:
                return error(400, "InvalidRequest")
            if request.method == "GET" and "list-type" in request.args:
                response = Response.from_app(moto, request.environ, buffered=True)
                response.data = re.sub(rb"<ETag>.*?</ETag>", b'<ETag>"no-digest"</ETag>', response.data)
                return response
        return moto

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = make_server("127.0.0.1", 0, application, threaded=True, fd=descriptor)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    sys.stdin.read()  # it ends with the tests, even if they are killed


if __name__ == "__main__":
    serve(Path(sys.argv[1]), int(sys.argv[2]))
