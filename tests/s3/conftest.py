"""A MinIO server on loopback. `make test-s3` installs MinIO and runs these tests."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import urllib.request

import boto3
import pytest

from tests.helpers.harness import eventually


class Minio:
    """A server with one bucket, which keeps its address and its data when it is started again."""

    path = "s3://bucket/run"

    def __init__(self, folder):
        self._folder = folder
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.address = f"127.0.0.1:{listener.getsockname()[1]}"

    def start(self):
        env = {"PATH": os.environ["PATH"], "HOME": str(self._folder)}
        env |= {"MINIO_ROOT_USER": "the-key", "MINIO_ROOT_PASSWORD": "the-secret"}
        env |= {"MINIO_UPDATE": "off", "MINIO_CALLHOME_ENABLE": "off", "MINIO_BROWSER": "off"}
        line = ["minio", "server", "--quiet", "--address", self.address, self._folder / "data"]
        self.process = subprocess.Popen(line, env=env)
        eventually(self._is_ready, "the start of MinIO")

    def _is_ready(self):
        with contextlib.suppress(OSError), urllib.request.urlopen(f"http://{self.address}/minio/health/cluster"):
            return True
        return False

    def kill(self):
        self.process.kill()
        self.process.wait()

    def steps(self, marker="/.committed"):
        """Return the steps of the directories that have an object whose key contains the marker."""
        keys = [item["Key"] for item in self.client.list_objects_v2(Bucket="bucket").get("Contents", [])]
        return sorted({int(key.split("-")[1]) for key in keys if key.startswith("run/step-") and marker in key})

    def uploads(self):
        return [item["Key"] for item in self.client.list_multipart_uploads(Bucket="bucket").get("Uploads", [])]


@pytest.fixture
def minio(tmp_path, monkeypatch):
    server = Minio(tmp_path)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{server.address}")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "the-key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "the-secret")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    try:
        server.start()
        with contextlib.closing(boto3.Session().client("s3")) as server.client:
            server.client.create_bucket(Bucket="bucket")
            yield server
    finally:
        server.kill()
