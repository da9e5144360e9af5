"""Opens the file system of a path or a URL, and keeps the password of a URL out of messages.

fsspec gives a meaning to `::`, `?` and `#`, which are ordinary characters in the name of a folder. So fsspec parses
only the protocol and the host of a URL, and the rest is used literally.
"""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import fsspec

_LOCAL_PROTOCOL = re.compile(r"(file|local):(//)?")
_PROTOCOL = r"(?:\w+::)*[A-Za-z][\w+.-]*://"
#: A password may contain "@" or "/". Digits before a "/" are a port.
_URL = re.compile(
    rf"(?P<protocol>{_PROTOCOL})(?:(?P<user>[^/:]*):(?P<password>[^/]*|(?!\d+/).*?)@)?(?P<host>[^/]*)(?P<folder>.*)",
    re.DOTALL,
)
#: A chain of several URLs, such as "dir://run::s3://bucket".
_CHAIN = re.compile(rf"://.*::{_PROTOCOL}")
#: If a URL can be read in several ways, each possible password is hidden.
_PASSWORDS = [re.compile(rf"://[^/:]*:({password})@", re.DOTALL) for password in (".+", ".+?", "[^/]+")]
_PLACEHOLDER = "raylaunch-folder"
HIDDEN = "***"


def open_file_system(url: str) -> tuple[Any, str]:
    """Return the fsspec file system of a folder or a URL, and the path of the folder in that file system."""
    local_protocol = _LOCAL_PROTOCOL.match(url)
    parts = _URL.fullmatch(url)
    if local_protocol or parts is None:
        folder = url[local_protocol.end() :] if local_protocol else url
        # The path is absolute, in case the program changes its working directory.
        return fsspec.filesystem("file"), str(Path(os.path.expanduser(folder)).absolute())

    # A forked loader worker that uses fsspec would close cached instances, and with them the rank's connections.
    options: dict[str, Any] = {"use_listings_cache": False, "skip_instance_cache": True}
    if _CHAIN.search(url):
        file_system, root = fsspec.url_to_fs(url, **options)
        return file_system, root.rstrip("/")
    server = url[: parts.start("folder")]
    if re.search(r"[/?#\[\]]|::", parts["password"] or ""):  # A parser of URLs would split this password.
        server = f"{parts['protocol']}{parts['user']}@{parts['host']}"
        options["password"] = parts["password"]
    file_system, root = fsspec.url_to_fs(f"{server}/{_PLACEHOLDER}", **options)
    return file_system, (root.removesuffix(_PLACEHOLDER) + parts["folder"].lstrip("/")).rstrip("/")


def without_password(url: str) -> str:
    """Return a URL in a form that may be printed."""
    for password in _passwords(url):
        url = url.replace(f":{password}@", f":{HIDDEN}@")
    return url


def describe_error(error: BaseException, url: str) -> str:
    """Return the type and the text of a library's error, without the password of a URL.

    The caller must raise its own error outside of the `except` block, so that the library's error isn't chained to it.
    """
    text = f"{type(error).__name__}: {error}"
    for password in _passwords(url):
        for spelling in (password, repr(password)[1:-1], unquote(password), quote(password, safe="")):
            text = text.replace(spelling, HIDDEN)
    return text


def _passwords(url: str) -> list[str]:
    passwords = {password for pattern in _PASSWORDS for password in pattern.findall(url)}
    return sorted(passwords, key=len, reverse=True)
