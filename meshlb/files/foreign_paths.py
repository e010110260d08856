"""Keeps a command from reading or writing a file on behalf of a user who may not do so.

Root runs commands in a folder that the node's user may write to. A compromised node could put a
link to /etc/shadow there, or name that file in its configuration. So a path that another user has
chosen is used only if that user has the same access. File modes decide that, not ACLs.

Imports no other module of meshlb: every command needs this.
"""

import errno
import grp
import os
import pwd
import stat
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

LINKS_MAX: Final = 40
"""The most symbolic links in one path, as in the kernel."""


class _Others(NamedTuple):
    """Another user, or all members of a group."""

    name: str
    uids: frozenset[int]
    gids: frozenset[int]
    reached: frozenset[tuple[int, int]]
    """The (device, inode) of each folder on the way to the file or link that they control."""

    def may(self, about: os.stat_result, access: int) -> bool:
        """Return whether they have this `access` to a file, such as `os.R_OK`."""
        mode = about.st_mode >> 3 if about.st_gid in self.gids else about.st_mode
        return about.st_uid in self.uids or mode & access == access

    def may_enter(self, folder: os.stat_result) -> bool:
        """Return whether they can pass through a folder."""
        return (folder.st_dev, folder.st_ino) in self.reached or self.may(folder, os.X_OK)


def open_to_read(path: Path, *, named_in: Path | None = None) -> BinaryIO:
    """Open a file, unless another user controls where `path` leads and may not read that file.

    Args:
        path: the owner of any link in it controls where it leads.
        named_in: the file that `path` comes from; its writers control `path`, too.

    Raises:
        OSError: it cannot be opened, or is refused; `strerror` says why.
    """
    with ExitStack() as stack:
        choosers = [] if named_in is None else _Walk(named_in, stack).writers
        walk = _Walk(path, stack)
        choosers += walk.link_owners
        if not (choosers or walk.writers):
            return path.open("rb")
        # Others can exchange the file at any time, so the one that was opened is checked.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
        descriptor = os.open(walk.name, flags, dir_fd=walk.folder)
        stack.callback(os.close, descriptor)
        about = os.fstat(descriptor)
        if not stat.S_ISREG(about.st_mode):
            raise OSError(errno.EINVAL, "expected a regular file", str(path))
        if about.st_nlink > 1:  # Nobody can tell who has made a hard link.
            choosers += walk.last_writers
        for others in choosers:
            if not (others.may(about, os.R_OK) and all(map(others.may_enter, walk.folders))):
                raise _refusal(path, others, "read")
        return os.fdopen(os.dup(descriptor), "rb")


def open_to_run(path: Path) -> BinaryIO:
    """Open a file that may contain commands, unless another user can change or replace it.

    Raises:
        OSError: it cannot be opened, or is refused; `strerror` says why.
    """
    with ExitStack() as stack:
        walk = _Walk(path, stack)
        if not (writers := walk.writers):
            descriptor = stack.enter_context(path.open("rb")).fileno()
            # Another user may have created the file since the walk, as /tmp allows that.
            writers = [*walk.writers_of(descriptor, os.fstat(descriptor))]
            if not writers:
                return os.fdopen(os.dup(descriptor), "rb")
    reason = (
        f"refusing to run it: {writers[0].name} can change this file or a folder above it, and so"
        " run commands as you; keep it where only you and root can write"
    )
    raise OSError(errno.EACCES, reason, str(path))


def target_to_write(path: Path) -> str:
    """Resolve `path`. As root, refuse a link to a folder that the link's owner may not write to.

    Raises:
        OSError: it is refused, or its folder does not exist.
    """
    if os.geteuid() != 0:
        return os.path.realpath(str(path))
    with ExitStack() as stack:
        walk = _Walk(Path(str(path)), stack)
    for others in walk.link_owners:
        folder = walk.folders[-1]
        if folder.st_mode & stat.S_ISVTX or not others.may(folder, os.W_OK):
            raise _refusal(path, others, "write")
    return walk.real_path


def is_trusted(uid: int) -> bool:
    """Return whether this is root or our own user; in a user namespace, root has another id."""
    return uid in (0, os.geteuid(), os.stat("/").st_uid)


def _refusal(path: Path, others: _Others, verb: str) -> OSError:
    reason = (
        f"refusing to {verb} it: {others.name} can choose this path, by a link or a setting, but"
        f" may not {verb} the file; name the file itself, or change its permissions"
    )
    return OSError(errno.EACCES, reason, str(path))


class _Walk:
    """Resolves a path through open descriptors, so that no checked component can be swapped.

    Attributes:
        folder, name: the descriptor of the last folder, and the name of the file in it.
        folders: all folders on the way.
        link_owners: the other users whose links were followed.
        writers: all others who can change the file, or where the path leads.
        last_writers: those who can put a file into the last folder.
    """

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.folders: list[os.stat_result] = []
        self.link_owners: list[_Others] = []
        self.writers: list[_Others] = []
        self.last_writers: list[_Others] = []
        self.folder = -1
        self.name = "."
        self._above = "/"
        self._stack = stack
        self._follow([*reversed(Path(os.fspath(path)).absolute().parts)])

    @property
    def real_path(self) -> str:
        """The path without links."""
        return os.path.normpath(os.path.join(self._above, self.name))

    def _follow(self, parts: list[str]) -> None:
        links = 0
        while parts:
            self.name = parts.pop()
            try:
                found = os.open(self.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=self.folder)
            except FileNotFoundError:
                if parts:
                    raise
                return
            self._stack.callback(os.close, found)
            about = os.fstat(found)
            if stat.S_ISLNK(about.st_mode):
                if (links := links + 1) > LINKS_MAX:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                self.link_owners += self._owner_of(about)
                self.writers += self._owner_of(about)
                parts += reversed(Path(os.readlink("", dir_fd=found)).parts)
                self.name = "."
            elif parts:
                self.folder = found
                self._above = self.real_path
                self.folders.append(about)
                self.last_writers = [*self.writers_of(found, about)]
                self.writers += self.last_writers
            elif stat.S_ISREG(about.st_mode):
                self.writers += self.writers_of(found, about)

    def writers_of(self, descriptor: int, about: os.stat_result) -> Iterator[_Others]:
        """Yield the others who can change an open file or folder."""
        if os.fstatvfs(descriptor).f_flag & os.ST_RDONLY:
            return
        yield from self._owner_of(about)
        if about.st_mode & stat.S_ISVTX and stat.S_ISDIR(about.st_mode):
            return  # As in /tmp, only the owner of a file can replace it.
        if about.st_mode & stat.S_IWOTH:
            yield self._others("every user", set(), set())
        elif about.st_mode & stat.S_IWGRP and about.st_gid != 0:
            name = str(about.st_gid)
            members = list[str]()
            with suppress(KeyError):
                name, _, _, members = grp.getgrgid(about.st_gid)
            users = [u for u in pwd.getpwall() if u.pw_gid == about.st_gid or u.pw_name in members]
            uids = {user.pw_uid for user in users}
            if uids != {os.geteuid()}:  # Many users have a group of their own.
                yield self._others(f"group {name}", uids - {0}, {about.st_gid})

    def _owner_of(self, about: os.stat_result) -> list[_Others]:
        if is_trusted(about.st_uid):
            return []
        name = str(about.st_uid)
        gids = {about.st_gid} - {0}
        with suppress(KeyError):
            name = pwd.getpwuid(about.st_uid).pw_name
        return [self._others(f"user {name}", {about.st_uid}, gids)]

    def _others(self, name: str, uids: set[int], gids: set[int]) -> _Others:
        for uid in uids:
            with suppress(KeyError):
                user = pwd.getpwuid(uid)
                gids.update(os.getgrouplist(user.pw_name, user.pw_gid))
        reached = frozenset((each.st_dev, each.st_ino) for each in self.folders)
        return _Others(name, frozenset(uids), frozenset(gids), reached)
