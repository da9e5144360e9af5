"""Opens files and folders in places to which other users of the machine can write.

Ray's session folder and /tmp are such places, and a `log_dir` may be one. Another user can create a link, a FIFO, a
file or a folder there under a name that raylaunch is going to use. All access to these places follows one rule:

- A file or folder is used only if it belongs to a trusted user: this user, root, or a user passed to `trust`.
- A link that another user may have planted is never followed, wherever it is in the path. The user's own links work.
- A run's folders are created with mode 700.

The folders above may belong to anyone, as /tmp/ray belongs to the first user who has started Ray. Their owners can
rename entries at any moment. Therefore a path is resolved one name at a time, relative to the descriptor of the folder
before it, and the checks apply to the descriptor that is then used.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import pwd
import re
import stat
from collections.abc import Collection, Iterator
from pathlib import Path

StrPath = str | os.PathLike[str]

#: The mode of a folder that only its owner can enter.
PRIVATE = 0o700
#: Some builds of Python lack this constant.
_O_PATH = getattr(os, "O_PATH", 0o10000000)
#: Linux follows at most this many links in a path.
_MAX_LINKS = 40
_WRITABLE_BY_OTHERS = stat.S_IWGRP | stat.S_IWOTH
#: Terminals, /dev/null, /dev/stdout and descriptors. Only root and the kernel can create these names.
_DEVICE = re.compile(r"/dev/[\w-]+|/dev/(pts|fd)/\d+|/proc/(self|\d+)/fd/\d+")

_partners: set[int] = set()


class UntrustedPathError(PermissionError):
    """Another user may have planted a part of a path. `strerror` names the part and the problem."""

    def __str__(self) -> str:
        return str(self.strerror)


def trust(user: int) -> None:
    """Trust a user's files and links from now on, in this process.

    A driver and the workers of another user's Ray share the run's folder. They already execute each other's code.
    """
    _partners.add(user)


def is_trusted(user: int) -> bool:
    """Return whether a user is this process's user, root, or a user that was passed to `trust`."""
    return user in (0, os.geteuid()) or user in _partners


def opener(path: StrPath, flags: int, *, owners: Collection[int] = (), named_by_user: bool = False) -> int:
    """Open a regular file of a trusted user, or create a file. This is an `opener` for the built-in `open`.

    Args:
        path: the file.
        flags: the flags of `os.open`.
        owners: further users whose files are accepted. Their links are not.
        named_by_user: whether the user has chosen the file's name. Otherwise nothing is written through a link with
            that name, even if the link is the user's.

    Raises:
        UntrustedPathError: the path violates the rule of this module.
        OSError: the file can't be opened.
    """
    if _DEVICE.fullmatch(os.fspath(path)):
        return os.open(path, flags, 0o666)
    writes = flags & os.O_ACCMODE != os.O_RDONLY
    with _Walk(path) as walk:
        name = walk.enter_folder_of_file(follow=named_by_user or not writes)
        if flags & os.O_CREAT:
            try:
                return os.open(name, flags | os.O_EXCL, 0o666, dir_fd=walk.folder)
            except FileExistsError:
                if flags & os.O_EXCL:
                    raise
        # The first check gives a better message than a failure to open. Only the second check is free of races.
        walk.check_file(name, os.lstat(name, dir_fd=walk.folder), owners, writes=writes)
        harmless = flags & ~(os.O_CREAT | os.O_TRUNC) | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY
        descriptor = os.open(name, harmless, dir_fd=walk.folder)
        try:
            walk.check_file(name, os.fstat(descriptor), owners, writes=writes)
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


def write_text(path: StrPath, text: str, *, named_by_user: bool = False) -> None:
    """Create a file, or overwrite a trusted user's file. See `opener`."""
    with open(path, "w", encoding="utf-8", opener=functools.partial(opener, named_by_user=named_by_user)) as file:
        file.write(text)


@contextlib.contextmanager
def own_folder(path: StrPath, *, create: int | None = None) -> Iterator[Path]:
    """Check that a folder belongs to a trusted user, and provide a path to it that no other user can redirect.

    Args:
        path: the folder.
        create: the mode with which a missing folder is created. Missing parents get ordinary permissions, and an
            existing folder keeps its mode. None: nothing is created.

    Raises:
        UntrustedPathError: the path violates the rule of this module.
        OSError: the folder can't be opened or created.
    """
    with _Walk(path) as walk:
        walk.enter_all(create)
        walk.check_owner("", os.fstat(walk.folder))
        yield Path(f"/proc/self/fd/{walk.folder}")


def make_folder(path: StrPath, mode: int = PRIVATE) -> None:
    """Create a folder and its parents, or check an existing folder. Raises `UntrustedPathError`, OSError."""
    with own_folder(path, create=mode):
        pass


def make_log_folder(path: StrPath) -> None:
    """Create the folder with a run's journal and logs, or check the existing folder. See `make_folder`.

    If this process works with another user who isn't root, both need access, so the umask decides the mode.
    """
    has_partner = bool(_partners - {0, os.geteuid()})
    make_folder(path, mode=0o777 if has_partner else PRIVATE)


def is_own_folder(path: StrPath) -> bool:
    """Return whether a folder exists, and `own_folder` accepts it."""
    with contextlib.suppress(OSError), own_folder(path):
        return True
    return False


class _Walk:
    """Resolves a path as Linux does, but refuses planted links. A context manager, which closes `folder`."""

    def __init__(self, path: StrPath) -> None:
        self._path = os.fspath(path)
        #: The names that are still to be resolved.
        self._names = list(Path(path).parts)
        #: The descriptor of the current folder.
        self.folder = os.open("/" if os.path.isabs(path) else ".", _O_PATH | os.O_DIRECTORY)
        #: The path of the current folder, for messages.
        self._location = ""
        #: Whether another user may have planted the current folder.
        self._planted = False
        self._links = 0

    def __enter__(self) -> _Walk:  # noqa: PYI034 - Self needs Python 3.11
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        os.close(self.folder)
        if isinstance(error, OSError) and error.filename is not None:
            error.filename = self._path  # instead of a single name

    def enter_all(self, create: int | None) -> None:
        """Enter the folder at the end of the path. `create`: see `own_folder`."""
        while self._names:
            name = self._names.pop(0)
            try:
                self._enter(name)
            except FileNotFoundError:
                if create is None:
                    raise
                with contextlib.suppress(FileExistsError):  # several ranks create their folders at once
                    os.mkdir(name, 0o777 if self._names else create, dir_fd=self.folder)
                self._enter(name)

    def enter_folder_of_file(self, *, follow: bool) -> str:
        """Enter the folder of the file at the end of the path, and return the file's name.

        `follow`: whether the file may be a link.
        """
        while self._names:
            name = self._names.pop(0)
            if self._names:
                self._enter(name)
                continue
            try:
                is_link = stat.S_ISLNK(os.lstat(name, dir_fd=self.folder).st_mode)
            except FileNotFoundError:
                is_link = False
            if not (is_link and follow):
                return name
            self._follow(name, is_file=True)
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), self._path)

    def check_file(self, name: str, found: os.stat_result, owners: Collection[int], *, writes: bool) -> None:
        """Raise `UntrustedPathError` unless an entry of the current folder is a regular file of a trusted user."""
        if stat.S_ISLNK(found.st_mode):
            raise self._refusal(name, f"is a link (of user {_user_name(found.st_uid)})")
        if found.st_uid not in owners:
            self.check_owner(name, found)
        if not stat.S_ISREG(found.st_mode):
            raise self._refusal(name, "is not a regular file")
        if writes and found.st_nlink > 1:  # without fs.protected_hardlinks, any user can create a hard link
            folder = os.fstat(self.folder)
            if folder.st_mode & _WRITABLE_BY_OTHERS or not self._is_own(folder):
                raise self._refusal(name, "is a hard link in a folder to which other users can write")

    def check_owner(self, name: str, found: os.stat_result) -> None:
        """Raise `UntrustedPathError` unless an entry belongs to a trusted user. "" names the current folder."""
        if not self._is_own(found):
            raise self._refusal(name, f"belongs to another user ({_user_name(found.st_uid)})")

    def _enter(self, name: str) -> None:
        """Enter a subfolder, or follow a link. The name "/" starts again at the root."""
        try:
            entered = os.open(name, _O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.folder)
        except NotADirectoryError:
            self._follow(name, is_file=False)
            return
        self._planted = name != "/" and self._may_be_planted(os.fstat(entered))
        os.close(self.folder)
        self.folder = entered
        self._location = os.path.join(self._location, name)

    def _follow(self, name: str, *, is_file: bool) -> None:
        """Continue with a link's target. A link to a folder may be an administrator's, but a link to a file may not."""
        link = os.open(name, _O_PATH | os.O_NOFOLLOW, dir_fd=self.folder)
        try:
            found = os.fstat(link)
            if not stat.S_ISLNK(found.st_mode):
                self.check_owner(name, found)
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), name)
            if (is_file or self._may_be_planted(found)) and not self._is_own(found):
                raise self._refusal(name, f"is a link of another user ({_user_name(found.st_uid)})")
            self._names[:0] = Path(os.readlink("", dir_fd=link)).parts
        finally:
            os.close(link)
        self._links += 1
        if self._links > _MAX_LINKS:
            raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), name)

    def _may_be_planted(self, found: os.stat_result) -> bool:
        """Return whether an attacker may have created an entry of the current folder.

        Entries of trusted users are safe. Entries of the folder's owner, such as the administrator of /data, are safe
        too, unless the folder itself may have been planted.
        """
        if is_trusted(found.st_uid):
            return False
        folder = os.fstat(self.folder)
        is_from_folders_owner = found.st_uid == folder.st_uid or not folder.st_mode & _WRITABLE_BY_OTHERS
        return self._planted or not is_from_folders_owner

    def _is_own(self, found: os.stat_result) -> bool:
        """Return whether the current folder or one of its entries belongs to a trusted user.

        Some file systems show another owner for this user's files: NFS with root_squash, SMB, and mounted buckets. A
        new file reveals that owner.
        """
        if is_trusted(found.st_uid):
            return True
        name = f".raylaunch-{os.urandom(8).hex()}"
        try:
            probe = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=self.folder)
        except OSError:
            return False
        try:
            return os.fstat(probe).st_uid == found.st_uid
        finally:
            os.close(probe)
            with contextlib.suppress(OSError):
                os.unlink(name, dir_fd=self.folder)

    def _refusal(self, name: str, problem: str) -> UntrustedPathError:
        return UntrustedPathError(errno.EACCES, f"{Path(self._location, name)} {problem}")


def _user_name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return f"id {user}"
