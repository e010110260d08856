"""Keeps a command from reading or writing a file on behalf of a user who may not do so.

Root runs meshlb's commands in folders that the node's user may write to. A compromised node could
put a symbolic link to /etc/shadow there, or name that file in its configuration. So a path that
another user controls is used only if that user has the same access to the file. File modes decide
that; ACLs are ignored.

Every command needs this module, so it imports no other module of meshlb.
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
"""The number of symbolic links that are followed in one path, as in the kernel."""


class _OtherUsers(NamedTuple):
    """An untrusted user, or all members of a group, who can influence a path."""

    name: str
    """The description for error messages, such as "user www-data"."""
    uids: frozenset[int]
    gids: frozenset[int]
    passable_folders: frozenset[tuple[int, int]]
    """The (device, inode) of each folder on the way to the file or link that these users control.

    They are assumed to be able to pass through these folders, whatever the modes say.
    """

    def has_access(self, file_stat: os.stat_result, access: int) -> bool:
        """Return whether these users have `access`, such as `os.R_OK`, to a file."""
        # For a member of the file's group, shift the group's bits to where those of others are.
        mode = file_stat.st_mode >> 3 if file_stat.st_gid in self.gids else file_stat.st_mode
        is_owner = file_stat.st_uid in self.uids  # An owner can change the mode.
        return is_owner or (mode & access) == access

    def may_enter(self, folder: os.stat_result) -> bool:
        """Return whether these users can pass through a folder."""
        folder_id = folder.st_dev, folder.st_ino
        return folder_id in self.passable_folders or self.has_access(folder, os.X_OK)


def open_to_read(path: Path, *, named_in: Path | None = None) -> BinaryIO:
    """Open a file, unless another user controls where `path` leads and may not read that file.

    Args:
        path: the file to open. The owner of any link in the path controls where it leads.
        named_in: the file in which `path` was found, such as a configuration. Users who can write
            to that file control `path` too.

    Raises:
        OSError: the file cannot be opened, or is refused; `strerror` says why.
    """
    with ExitStack() as stack:
        path_controllers = [] if named_in is None else _PathWalk(named_in, stack).writers
        walk = _PathWalk(path, stack)
        path_controllers += walk.link_owners
        if not (path_controllers or walk.writers):  # Only trusted users have a say in this path.
            return path.open("rb")

        # Other users can swap the file at any time, so open it first and check what was opened.
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
        descriptor = os.open(walk.name, flags, dir_fd=walk.folder_fd)
        stack.callback(os.close, descriptor)
        file_stat = os.fstat(descriptor)
        if not stat.S_ISREG(file_stat.st_mode):
            raise OSError(errno.EINVAL, "expected a regular file", str(path))

        # A hard link does not show who made it, so suspect all who can write to the folder.
        if file_stat.st_nlink > 1:
            path_controllers += walk.last_folder_writers
        for other_users in path_controllers:
            if not (
                other_users.has_access(file_stat, os.R_OK)
                and all(map(other_users.may_enter, walk.folders))
            ):
                raise _permission_error(path, other_users, "read")
        return os.fdopen(os.dup(descriptor), "rb")


def open_to_run(path: Path) -> BinaryIO:
    """Open a file that may contain commands, unless another user can change or replace it.

    Raises:
        OSError: the file cannot be opened, or is refused; `strerror` says why.
    """
    with ExitStack() as stack:
        walk = _PathWalk(path, stack)
        if not (writers := walk.writers):
            descriptor = stack.enter_context(path.open("rb")).fileno()
            # Check again: in a folder such as /tmp, another user may have created the file just
            # now.
            writers = [*walk.writers_of(descriptor, os.fstat(descriptor))]
            if not writers:
                return os.fdopen(os.dup(descriptor), "rb")
    reason = (
        f"refusing to run it: {writers[0].name} can change this file or a folder above it, and so"
        " run commands as you; keep it where only you and root can write"
    )
    raise OSError(errno.EACCES, reason, str(path))


def target_to_write(path: Path) -> str:
    """Return `path` with its symbolic links resolved, for a file that is about to be written.

    When running as root, refuse a link that leads into a folder that the link's owner may not write
    to.

    Raises:
        OSError: the path is refused, or its folder does not exist.
    """
    if os.geteuid() != 0:
        return os.path.realpath(str(path))
    with ExitStack() as stack:
        walk = _PathWalk(Path(str(path)), stack)
    for other_users in walk.link_owners:
        folder = walk.folders[-1]
        # In a sticky folder such as /tmp, write access does not extend to other users' files.
        if folder.st_mode & stat.S_ISVTX or not other_users.has_access(folder, os.W_OK):
            raise _permission_error(path, other_users, "write")
    return walk.real_path


def is_trusted(uid: int) -> bool:
    """Return whether `uid` is root or our own user.

    The owner of `/` counts as root, because root has another id in a user namespace.
    """
    return uid in (0, os.geteuid(), os.stat("/").st_uid)


def _permission_error(path: Path, users: _OtherUsers, verb: str) -> OSError:
    reason = (
        f"refusing to {verb} it: {users.name} can choose this path, by a link or a setting, but"
        f" may not {verb} the file; name the file itself, or change its permissions"
    )
    return OSError(errno.EACCES, reason, str(path))


class _PathWalk:
    """Resolves a path one component at a time, and records which other users can influence it.

    It works through open descriptors, so that a component cannot be swapped after it was checked.
    They stay open until the `ExitStack` is closed.

    Attributes:
        folder_fd: the descriptor of the last folder.
        name: the name of the file in that folder.
        folders: the `stat` results of all folders on the way.
        link_owners: the other users whose symbolic links were followed.
        writers: all other users who can change the file, or where the path leads.
        last_folder_writers: the other users who can put a file into the last folder.
    """

    def __init__(self, path: Path, stack: ExitStack) -> None:
        self.folders: list[os.stat_result] = []
        self.link_owners: list[_OtherUsers] = []
        self.writers: list[_OtherUsers] = []
        self.last_folder_writers: list[_OtherUsers] = []
        self.folder_fd = -1
        self.name = "."
        self._folder_path = "/"
        """The path of the last folder, without links."""
        self._stack = stack
        self._follow([*reversed(Path(os.fspath(path)).absolute().parts)])

    @property
    def real_path(self) -> str:
        """The path without links."""
        return os.path.normpath(os.path.join(self._folder_path, self.name))

    def _follow(self, parts: list[str]) -> None:
        """Walk the components in `parts`, a stack whose last item is the next component."""
        link_count = 0
        while parts:
            self.name = parts.pop()
            try:
                component_fd = os.open(self.name, os.O_PATH | os.O_NOFOLLOW, dir_fd=self.folder_fd)
            except FileNotFoundError:
                if parts:
                    raise
                return  # The file itself need not exist yet.
            self._stack.callback(os.close, component_fd)
            file_stat = os.fstat(component_fd)

            if stat.S_ISLNK(file_stat.st_mode):
                link_count += 1
                if link_count > LINKS_MAX:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
                self.link_owners += self._untrusted_owner(file_stat)
                self.writers += self._untrusted_owner(file_stat)
                # Continue with the link's target. The empty name reads the link that is open.
                parts += reversed(Path(os.readlink("", dir_fd=component_fd)).parts)
                self.name = "."
            elif parts:  # This is a folder on the way.
                self.folder_fd = component_fd
                self._folder_path = self.real_path
                self.folders.append(file_stat)
                self.last_folder_writers = [*self.writers_of(component_fd, file_stat)]
                self.writers += self.last_folder_writers
            elif stat.S_ISREG(file_stat.st_mode):
                self.writers += self.writers_of(component_fd, file_stat)

    def writers_of(self, descriptor: int, file_stat: os.stat_result) -> Iterator[_OtherUsers]:
        """Yield the untrusted users and groups who can change an open file or folder."""
        if os.fstatvfs(descriptor).f_flag & os.ST_RDONLY:
            return
        yield from self._untrusted_owner(file_stat)
        if file_stat.st_mode & stat.S_ISVTX and stat.S_ISDIR(file_stat.st_mode):
            return  # In a sticky folder such as /tmp, users cannot replace each other's files.
        if file_stat.st_mode & stat.S_IWOTH:
            yield self._describe_users("every user", set(), set())
        elif file_stat.st_mode & stat.S_IWGRP and file_stat.st_gid != 0:
            name = str(file_stat.st_gid)
            members = list[str]()
            with suppress(KeyError):
                name, _, _, members = grp.getgrgid(file_stat.st_gid)
            users = [
                user
                for user in pwd.getpwall()
                if user.pw_gid == file_stat.st_gid or user.pw_name in members
            ]
            uids = {user.pw_uid for user in users}
            # Many users have a private group. If we are its only member, it adds no writer.
            if uids != {os.geteuid()}:
                yield self._describe_users(f"group {name}", uids - {0}, {file_stat.st_gid})

    def _untrusted_owner(self, file_stat: os.stat_result) -> list[_OtherUsers]:
        """Return a list with the owner of a file, or an empty list if the owner is trusted."""
        if is_trusted(file_stat.st_uid):
            return []
        name = str(file_stat.st_uid)
        gids = {file_stat.st_gid} - {0}
        with suppress(KeyError):
            name = pwd.getpwuid(file_stat.st_uid).pw_name
        return [self._describe_users(f"user {name}", {file_stat.st_uid}, gids)]

    def _describe_users(self, name: str, uids: set[int], gids: set[int]) -> _OtherUsers:
        """Describe the users `uids`, adding all of their groups to `gids`."""
        for uid in uids:
            with suppress(KeyError):
                user = pwd.getpwuid(uid)
                gids.update(os.getgrouplist(user.pw_name, user.pw_gid))
        reached = frozenset((folder.st_dev, folder.st_ino) for folder in self.folders)
        return _OtherUsers(name, frozenset(uids), frozenset(gids), reached)
