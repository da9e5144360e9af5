"""Opens the file system for a checkpoint path or URL, and keeps a URL's password out of messages.

`files.py` and `storage.py` use these functions. fsspec treats `::`, `?` and `#` as special, although they are valid in
a directory name. This module therefore lets fsspec parse only the protocol and the host, and uses the rest of the URL
literally. Only a `file://` URL has escapes such as `%20`.
"""

from __future__ import annotations

import glob
import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import fsspec

from raylaunch._internal.failures.errors import StateError
from raylaunch._user_paths import LOCAL_PROTOCOL, local_path

_PROTOCOL = r"(?:\w+::)*[A-Za-z][\w+.-]*://"
#: Splits a URL. The password may contain "@" or "/", but digits between ":" and "/" are interpreted as a port.
_URL = re.compile(
    rf"(?P<protocol>{_PROTOCOL})"
    r"(?:(?P<user>[^/:]*):(?P<password>[^/]*|(?!\d+/).*?)@)?"
    r"(?P<host>[^/]*)"
    r"(?P<directory>.*)",
    re.DOTALL,
)
#: A chain of several URLs, such as "dir://run::s3://bucket".
_CHAIN = re.compile(rf"://.*::{_PROTOCOL}")
#: The end of a password can be ambiguous. These patterns match each interpretation, so that all of them are hidden.
_PASSWORDS = [re.compile(rf"://[^/:]*:({password})@", re.DOTALL) for password in (".+", ".+?", "[^/]+")]
_PLACEHOLDER = "raylaunch-directory"
HIDDEN = "***"
#: What State and the fallback for Lightning write directly into their directory.
_CHECKPOINT_PATTERNS = ("step-*/", "lightning/index.json")


def absolute_path(path: str | os.PathLike[str]) -> str:
    """Return the spelling of a directory or URL that identifies a training run in any working directory."""
    url = os.fspath(path)
    local_protocol = LOCAL_PROTOCOL.match(url)
    if not local_protocol and _URL.fullmatch(url):
        return url.rstrip("/")
    directory = Path(local_path(url))
    if local_protocol:
        _refuse_ambiguous_url(url, decoded=directory, literal=Path(os.path.expanduser(url[local_protocol.end() :])))
    # Only the file system knows the parent of a symbolic link.
    return str(directory.resolve() if ".." in directory.parts else directory.absolute())


def _refuse_ambiguous_url(url: str, *, decoded: Path, literal: Path) -> None:
    """Raise `StateError` if the URL's undecoded text names a directory with checkpoints, which would be ignored."""
    if literal != decoded and any(glob.glob(pattern, root_dir=literal) for pattern in _CHECKPOINT_PATTERNS):
        raise StateError(
            f"path={url!r} means the directory {str(decoded)!r}, but there are checkpoints in {str(literal)!r}. To"
            f" use those checkpoints, pass path={str(literal)!r}. Otherwise, pass path={str(decoded)!r}"
        )


def open_file_system(url: str) -> tuple[Any, str]:
    """Return the fsspec file system for a directory or URL, and the directory's path within that file system."""
    local_protocol = LOCAL_PROTOCOL.match(url)
    parts = _URL.fullmatch(url)
    if local_protocol or parts is None:
        return fsspec.filesystem("file"), absolute_path(url)

    # Don't use fsspec's instance cache. A forked DataLoader worker that uses fsspec would close the cached instances,
    # and with them the rank's connections.
    options: dict[str, Any] = {"use_listings_cache": False, "skip_instance_cache": True}
    if _CHAIN.search(url):
        file_system, root = fsspec.url_to_fs(url, **options)
        return file_system, root.rstrip("/")

    server = url[: parts.start("directory")]
    if re.search(r"[/?#\[\]]|::", parts["password"] or ""):  # A parser of URLs would split this password.
        server = f"{parts['protocol']}{parts['user']}@{parts['host']}"
        options["password"] = parts["password"]

    file_system, root = fsspec.url_to_fs(f"{server}/{_PLACEHOLDER}", **options)
    root = root.removesuffix(_PLACEHOLDER) + parts["directory"].lstrip("/")
    return file_system, root.rstrip("/")


def without_password(url: str) -> str:
    for password in _passwords(url):
        url = url.replace(f":{password}@", f":{HIDDEN}@")
    return url


def describe_error(error: BaseException, url: str) -> str:
    """Return the type and the text of a library's error, with the password in `url` replaced by asterisks.

    The caller must raise its own error outside of the `except` block, so that the library's error isn't chained to it.
    """
    text = f"{type(error).__name__}: {error}"
    for password in _passwords(url):
        for spelling in (password, repr(password)[1:-1], unquote(password), quote(password, safe="")):
            text = text.replace(spelling, HIDDEN)
    return text


def _passwords(url: str) -> list[str]:
    """Return every substring of a URL that could be its password, longest first."""
    passwords = {password for pattern in _PASSWORDS for password in pattern.findall(url)}
    return sorted(passwords, key=len, reverse=True)
