"""Safely opens files and directories in locations to which other users of the host can write.

Ray's session directory and /tmp are such locations, and `log_dir` may be another. An attacker can plant an entry there,
that is, create a link, FIFO, file or directory under a name that raylaunch is about to use. A planted link could make a
rank overwrite one of the user's files, for example. All processes of raylaunch therefore follow these rules:

- A file or directory is used only if it belongs to a trusted user: this user, root, or a user passed to `trust`.
- A link that another user may have planted is never followed, wherever it is in the path. The user's own links work.
- A run's directories are created with mode 700.

Parent directories may belong to anyone. For example, /tmp/ray belongs to the first user who started Ray. Their owners
can rename entries at any moment, so checking a path and then opening it would be a race. Instead, `_PathResolver` opens
one component at a time, relative to the descriptor of its parent, and checks the same descriptor that is then used.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import re
import stat
from collections.abc import Collection, Iterator
from pathlib import Path

StrPath = str | os.PathLike[str]

#: The mode of a directory that only its owner can enter.
PRIVATE = 0o700
#: Some builds of Python lack this constant.
_O_PATH = getattr(os, "O_PATH", 0o10000000)
#: Linux follows at most this many links in a path.
_MAX_LINKS = 40
_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
#: Matches terminals, /dev/null, /dev/stdout and file descriptors. Only root and the kernel can create these paths.
_DEVICE = re.compile(r"/dev/[\w-]+|/dev/(pts|fd)/\d+|/proc/(self|\d+)/fd/\d+")

#: The user ids that were passed to `trust`.
_trusted_users: set[int] = set()


class UntrustedPathError(PermissionError):
    """Another user may have planted a component of a path. `strerror` names the component and the problem."""

    def __str__(self) -> str:
        return str(self.strerror)


def trust(user: int) -> None:
    """Trust a user's files and links from now on, in this process.

    This is needed if the driver and the Ray cluster run as different users, because they share the log directory. It
    adds no risk, since the two users already execute each other's code.
    """
    _trusted_users.add(user)


def is_trusted(user: int) -> bool:
    return user in (0, os.geteuid()) or user in _trusted_users


def opener(path: StrPath, flags: int, *, owners: Collection[int] = (), named_by_user: bool = False) -> int:
    """Open a regular file of a trusted user, or create a file. This is an `opener` for the built-in `open`.

    Args:
        path: The path of the file.
        flags: The flags for `os.open`.
        owners: The ids of additional users whose files are accepted. Links of these users are still rejected.
        named_by_user: Whether the user chose the file name. If False, opening a symbolic link for writing is
            an error, even if the link belongs to this user.

    Raises:
        UntrustedPathError: The path violates the rules in this module's docstring.
        OSError: The file can't be opened.
    """
    if _DEVICE.fullmatch(os.fspath(path)):
        return os.open(path, flags, 0o666)

    writes = flags & os.O_ACCMODE != os.O_RDONLY
    with _PathResolver(path) as resolver:
        name = resolver.resolve_parent(follow=named_by_user or not writes)
        if flags & os.O_CREAT:
            try:
                return os.open(name, flags | os.O_EXCL, 0o666, dir_fd=resolver.directory_fd)
            except FileExistsError:
                if flags & os.O_EXCL:
                    raise

        # The first check gives a better message than a failure to open. Only the second check is free of races.
        resolver.check_file(name, os.lstat(name, dir_fd=resolver.directory_fd), owners, writes=writes)
        # Until the second check has passed, opening must not truncate a file, follow a link, or block on a FIFO.
        safe_flags = flags & ~(os.O_CREAT | os.O_TRUNC) | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
        descriptor = os.open(name, safe_flags, dir_fd=resolver.directory_fd)
        try:
            resolver.check_file(name, os.fstat(descriptor), owners, writes=writes)
            os.set_blocking(descriptor, True)
            if flags & os.O_TRUNC:
                os.ftruncate(descriptor, 0)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor


def read_bytes(path: StrPath, *, owners: Collection[int] = ()) -> bytes:
    """Return the content of a trusted user's file. See `opener`."""
    with open(path, "rb", opener=functools.partial(opener, owners=owners)) as file:
        return file.read()


def read_tail(path: StrPath, *, max_bytes: int, owners: Collection[int] = ()) -> str:
    """Return the end of a trusted user's log file, or "" if the file can't be read. See `opener`."""
    with contextlib.suppress(OSError), open(path, "rb", opener=functools.partial(opener, owners=owners)) as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - max_bytes))
        return file.read(max_bytes).decode(errors="replace")
    return ""


def write_text(path: StrPath, text: str, *, named_by_user: bool = False) -> None:
    """Create a file, or overwrite a trusted user's file. See `opener`."""
    with open(path, "wb", opener=functools.partial(opener, named_by_user=named_by_user)) as file:
        file.write(text.encode(errors="backslashreplace"))  # The text may quote a path that isn't valid UTF-8.


def write_if_possible(path: StrPath, text: str) -> None:
    """Call `write_text` for a file that only helps a diagnosis. A full disk, for example, must not fail the caller."""
    with contextlib.suppress(OSError):
        write_text(path, text)


@contextlib.contextmanager
def own_folder(path: StrPath, *, create: int | None = None) -> Iterator[Path]:
    """Check that a directory belongs to a trusted user, and yield a path to it that no other user can redirect.

    The yielded path refers to an open file descriptor, so it is valid only inside the `with` block.

    Args:
        path: The path of the directory.
        create: The mode with which to create the directory if it is missing, or None to create nothing. Missing parents
            are created with default permissions. An existing directory keeps its mode.

    Raises:
        UntrustedPathError: The path violates the rules in this module's docstring.
        OSError: The directory can't be opened or created.
    """
    with _PathResolver(path) as resolver:
        resolver.resolve_directory(create)
        resolver.check_owner("", os.fstat(resolver.directory_fd))
        yield Path(f"/proc/self/fd/{resolver.directory_fd}")


def make_folder(path: StrPath, mode: int = PRIVATE) -> None:
    """Create a directory and its parents, or check an existing directory. See `own_folder` for the errors."""
    with own_folder(path, create=mode):
        pass


def make_private(path: str) -> str:
    """Create a directory that only this user can enter, or verify an existing one. Return `path`, or raise OSError."""
    make_folder(path)
    if os.path.islink(path) or not is_private(path):
        raise PermissionError(f"{path}: must be a directory that only user {os.geteuid()} can enter; remove it")
    return path


def is_private(path: str) -> bool:
    """Return whether a path leads to a directory that only this user can enter."""
    if not os.path.isdir(path):
        return False
    status = os.stat(path)
    # Ignore the set-group-ID bit, which a directory may inherit, for example on a Kubernetes volume with an fsGroup.
    return status.st_uid == os.geteuid() and status.st_mode & 0o777 == PRIVATE


def make_log_folder(path: StrPath) -> None:
    """Create the directory for a run's journal and logs, or check the existing directory.

    The directory is normally private. If the driver and Ray run as two different users other than root, both need
    access, so the umask determines the mode.
    """
    is_shared_with_other_user = bool(_trusted_users - {0, os.geteuid()})
    make_folder(path, mode=0o777 if is_shared_with_other_user else PRIVATE)


def is_own_folder(path: StrPath) -> bool:
    with contextlib.suppress(OSError), own_folder(path):
        return True
    return False


class _PathResolver(contextlib.AbstractContextManager["_PathResolver"]):
    """Resolves a path one component at a time, as Linux does, but refuses to follow planted links.

    The "current directory" is the directory that the resolver has reached. Use the resolver as a context manager, which
    closes the descriptor of that directory.
    """

    def __init__(self, path: StrPath) -> None:
        self._path = os.fspath(path)
        #: The path components that are still to be resolved.
        self._remaining_names = list(Path(path).parts)
        #: The descriptor of the current directory.
        self.directory_fd = os.open("/" if os.path.isabs(path) else ".", _O_PATH | os.O_DIRECTORY)
        #: The path of the current directory, for messages.
        self._location = ""
        #: Whether another user may have planted the current directory.
        self._directory_may_be_planted = False
        self._links_followed = 0

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        os.close(self.directory_fd)
        if isinstance(error, OSError) and error.filename is not None:
            error.filename = self._path  # The error would otherwise name only a single component.

    def resolve_directory(self, create: int | None) -> None:
        """Resolve the whole path as a directory. `create` is the mode for a missing directory, as in `own_folder`."""
        while self._remaining_names:
            name = self._remaining_names.pop(0)
            try:
                self._enter(name)
            except FileNotFoundError:
                if create is None:
                    raise
                is_parent = bool(self._remaining_names)
                with contextlib.suppress(FileExistsError):  # Several ranks may create the directory at the same time.
                    os.mkdir(name, 0o777 if is_parent else create, dir_fd=self.directory_fd)
                self._enter(name)

    def resolve_parent(self, *, follow: bool) -> str:
        """Resolve the path up to its last component, and return that component, which is the name of a file.

        If `follow` is set and the last component is a symbolic link, resolution continues with the link's target.
        """
        while self._remaining_names:
            name = self._remaining_names.pop(0)
            if self._remaining_names:
                self._enter(name)
                continue
            try:
                is_link = stat.S_ISLNK(os.lstat(name, dir_fd=self.directory_fd).st_mode)
            except FileNotFoundError:
                is_link = False
            if not (is_link and follow):
                return name
            self._follow_link(name, is_file=True)
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), self._path)

    def check_file(self, name: str, status: os.stat_result, owners: Collection[int], *, writes: bool) -> None:
        """Raise `UntrustedPathError` unless a directory entry is a regular file of a trusted user or of `owners`."""
        if stat.S_ISLNK(status.st_mode):
            raise self._untrusted_error(name, f"is a link (of user {_user_name(status.st_uid)})")
        if status.st_uid not in owners:
            self.check_owner(name, status)
        if not stat.S_ISREG(status.st_mode):
            raise self._untrusted_error(name, "is not a regular file")
        if writes and status.st_nlink > 1:  # Without fs.protected_hardlinks, any user can create a hard link.
            directory_status = os.fstat(self.directory_fd)
            if directory_status.st_mode & _WRITABLE_BY_OTHERS or not self._has_trusted_owner(directory_status):
                raise self._untrusted_error(name, "is a hard link in a directory to which other users can write")

    def check_owner(self, name: str, status: os.stat_result) -> None:
        """Raise `UntrustedPathError` unless an entry has a trusted owner. The name "" means the current directory."""
        if not self._has_trusted_owner(status):
            raise self._untrusted_error(name, f"belongs to another user ({_user_name(status.st_uid)})")

    def _enter(self, name: str) -> None:
        """Enter a subdirectory, or follow a link. The name "/" restarts at the root directory."""
        try:
            subdirectory_fd = os.open(name, _O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.directory_fd)
        except NotADirectoryError:
            self._follow_link(name, is_file=False)
            return
        self._directory_may_be_planted = name != "/" and self._may_be_planted(os.fstat(subdirectory_fd))
        os.close(self.directory_fd)
        self.directory_fd = subdirectory_fd
        self._location = os.path.join(self._location, name)

    def _follow_link(self, name: str, *, is_file: bool) -> None:
        """Check a symbolic link, and continue the resolution with its target.

        A link to a file must belong to a trusted user. A link to a directory is also accepted if it can't have been
        planted, such as a link that an administrator has created in /data.
        """
        link = os.open(name, _O_PATH | os.O_NOFOLLOW, dir_fd=self.directory_fd)
        try:
            status = os.fstat(link)
            if not stat.S_ISLNK(status.st_mode):
                self.check_owner(name, status)
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
            needs_trusted_owner = is_file or self._may_be_planted(status)
            if needs_trusted_owner and not self._has_trusted_owner(status):
                raise self._untrusted_error(name, f"is a link of another user ({_user_name(status.st_uid)})")
            target = Path(os.readlink("", dir_fd=link))
            self._remaining_names = [*target.parts, *self._remaining_names]
        finally:
            os.close(link)
        self._links_followed += 1
        if self._links_followed > _MAX_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), name)

    def _may_be_planted(self, status: os.stat_result) -> bool:
        """Return whether an attacker may have created an entry of the current directory.

        Entries of trusted users are safe. An entry is also safe if the directory's owner (for example, the
        administrator of /data) created it, unless the directory itself may have been planted.
        """
        if is_trusted(status.st_uid):
            return False
        directory_status = os.fstat(self.directory_fd)
        only_owner_can_write = not directory_status.st_mode & _WRITABLE_BY_OTHERS
        created_by_directory_owner = status.st_uid == directory_status.st_uid or only_owner_can_write
        return self._directory_may_be_planted or not created_by_directory_owner

    def _has_trusted_owner(self, status: os.stat_result) -> bool:
        """Return whether the current directory or one of its entries belongs to a trusted user.

        Some file systems report a different owner for this user's files, such as NFS with root_squash, SMB and mounted
        buckets. To find out which owner they report, this method creates a temporary file.
        """
        if is_trusted(status.st_uid):
            return True

        name = f".raylaunch-{os.urandom(8).hex()}"
        try:
            probe = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self.directory_fd)
        except OSError:
            return False
        try:
            return os.fstat(probe).st_uid == status.st_uid
        finally:
            os.close(probe)
            with contextlib.suppress(OSError):
                os.unlink(name, dir_fd=self.directory_fd)

    def _untrusted_error(self, name: str, problem: str) -> UntrustedPathError:
        return UntrustedPathError(errno.EACCES, f"{Path(self._location, name)} {problem}")


def _user_name(user: int) -> str:
    import pwd  # Windows lacks this module, and must get as far as `require_linux`.

    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return f"id {user}"
