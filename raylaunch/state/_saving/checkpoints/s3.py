"""Adapts s3fs to checkpoints. `root.py` imports this module only for an s3:// URL, because s3fs is optional."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from s3fs import S3FileSystem

#: An upload counts as unanswered if it is slower than this many bytes per second.
SLOWEST_UPLOAD = 100_000


class S3Files(S3FileSystem):  # type: ignore[misc]
    """An S3 file system that leaves all retries to its owner.

    By default, s3fs makes five attempts, and botocore makes five within each of them. A silent store would thus block
    one request for over six minutes. botocore's pauses would also draw from the program's `random`.

    Args:
        request: A function that calls its first argument with the other arguments, and repeats that call in an outage.
        options: The arguments of `S3FileSystem`.
    """

    #: Despite its name, this is the number of attempts.
    retries = 1
    cachable = False  # codespell:ignore cachable

    def __init__(self, request: Callable[..., Any], **options: Any) -> None:
        super().__init__(**options)
        self._request = request
        self.fixed_upload_size = True  # Cloudflare R2 refuses an upload whose parts differ in size.
        self.config_kwargs: dict[str, Any] = {**self.config_kwargs, "retries": {"total_max_attempts": 1}}

    def call_s3(self, *args: Any, **kwargs: Any) -> Any:
        """Send one request. A file sends each part through this method, so an error repeats only that part."""
        if "Body" in kwargs:  # The read timeout only begins when the server has taken the whole body.
            seconds = self.config_kwargs.get("read_timeout") or self.read_timeout
            kwargs["timeout"] = seconds + len(kwargs["Body"]) / SLOWEST_UPLOAD
        return self._request(super().call_s3, *args, **kwargs)

    def touch(self, *args: Any, **kwargs: Any) -> Any:
        """Write an empty file, whose request doesn't pass through `call_s3` (s3fs 2026.9)."""
        return self._request(super().touch, *args, **kwargs)

    def abort_uploads(self, directory: str) -> None:
        """Abort the unfinished uploads into a directory. S3 bills for their parts, which are not objects yet."""
        bucket, _, prefix = f"{directory}/".partition("/")
        # MinIO accepts only a whole key as `Prefix`, and a directory bucket accepts no key as `KeyMarker`.
        for selection in ({"KeyMarker": prefix}, {"Prefix": prefix}):
            with contextlib.suppress(Exception):  # The credentials or the server may not allow these requests.
                for upload in self.call_s3("list_multipart_uploads", Bucket=bucket, **selection).get("Uploads", []):
                    if upload["Key"].startswith(prefix):
                        self.call_s3(
                            "abort_multipart_upload", Bucket=bucket, Key=upload["Key"], UploadId=upload["UploadId"]
                        )
