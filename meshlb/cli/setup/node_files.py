"""Gives the files in a node's folder the owner and the mode that the node needs.

The node usually runs as another user than the commands. So a file that root writes to /etc/meshlb
gets that folder's owner and group, whatever the umask is. Imports are few, for `meshlb reload`.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click
from click.core import ParameterSource

from meshlb.cli.exit_codes import NodeRefusedError, echo
from meshlb.cli.own_node import NAMED_IN

if TYPE_CHECKING:
    from meshlb.cli.client import AdminClient

HOME: Final = Path("/etc/meshlb")
CONFIG: Final = "node.toml"
"""The name of a node's configuration file in its folder."""

ENVIRONMENT: Final = "environment"

PRIVATE: Final = 0o600
"""The mode of a secret that is not for the node."""
SECRET: Final = 0o640
PUBLIC: Final = 0o644
PUSHED: Final = 0o660
"""The mode of the configuration, which the node overwrites at a push."""

Files = Mapping[str, tuple[int, bytes]]
"""Files to write, by relative path: `{"token": (0o640, content)}`."""

SharedFiles = dict[Path, os.stat_result]
"""The files to which the node was given access, each with its former owner and mode."""


def write_files(folder: Path, files: Files, *, is_for_node: bool = False) -> None:
    """Write all of `files` or none; see `writing_files`."""
    with writing_files(folder, files, is_for_node=is_for_node):
        pass


@contextmanager
def writing_files(folder: Path, files: Files, *, is_for_node: bool = False) -> Iterator[None]:
    """Write drafts of `files`, and put them in place unless the block raises an error.

    An existing file keeps its owner and mode. In or below a node's folder, new files and folders
    get that folder's owner and group; `is_for_node` declares `folder` to be one. Elsewhere they
    belong to the caller, and the umask applies.

    Raises:
        NodeRefusedError: a file cannot be written, and none was.
    """
    from meshlb.config.drafts import NewFile, drafts

    folder = folder.absolute()
    home = folder if is_for_node else node_folder_of(folder)
    # The umask can only be read by setting it, so set a strict one and restore the old at once.
    os.umask(umask := os.umask(0o077))
    try:
        # `allowed` masks the modes of new files: a node's folder ignores the umask.
        owner, allowed = (_owner_in(home.stat()), 0o777) if home else (None, 0o777 & ~umask)
        new = {
            folder / name: NewFile.in_place_of(folder / name, content)
            if os.path.exists(folder / name)
            else NewFile(content, mode & allowed, None if mode == PRIVATE else owner)
            for name, (mode, content) in files.items()
        }
        with drafts((home or folder) / CONFIG, new) as made:
            yield
            made.commit()
    except OSError as error:
        reason = f"{error.filename or folder}: {error.strerror or error}"
        raise NodeRefusedError(f"{reason}; nothing was written") from None


def _owner_in(folder: os.stat_result) -> tuple[int, int]:
    """Return a folder's uid and gid for `chown`, with -1 for any that the caller may not set."""
    if os.geteuid() == 0:
        return folder.st_uid, folder.st_gid
    return -1, folder.st_gid if folder.st_gid in os.getgroups() else -1


def node_folder_of(folder: Path) -> Path | None:
    """Return the node folder (`HOME`, or one made by `init` or `join`) that contains `folder`."""
    folder = Path(os.path.abspath(folder))
    for each in (folder, *folder.parents):
        is_made = all(os.path.exists(each / name) for name in (CONFIG, ENVIRONMENT))
        is_made = is_made and not each.stat().st_mode & stat.S_IWOTH  # Anybody can fill /tmp.
        if os.path.realpath(each) == os.path.realpath(HOME) or is_made:
            return each
    return None


def local_folder() -> Path | None:
    """Return `HOME` if the running command talks to the node that has its files there."""
    context = click.get_current_context()
    # The command talks to the local node unless `--admin` or the user's environment names one.
    # In the latter case `NAMED_IN` is None; see `find_own_node`.
    is_typed = context.get_parameter_source("admin") is ParameterSource.COMMANDLINE
    is_local = context.meta.get(NAMED_IN) and not is_typed
    # `own.toml` has the settings that differ from node to node.
    has_files = any(os.path.exists(HOME / name) for name in (CONFIG, "own.toml"))
    return HOME if is_local and has_files else None


@contextmanager
def letting_node_read(client: "AdminClient", config: Path | None = None) -> Iterator[None]:
    """Let the local node read the files in its folder that its configuration or `config` names.

    Editors and `openssl` often make files that only root can read. Links are skipped, because the
    node's user may have made them; the node reports any file that it still cannot read. Read-only
    folders are made writable only for a push, that is, if `config` is given.

    Even a dry run needs this access, so it is revoked if `client` changes nothing in the block.
    """
    folder = (config and node_folder_of(config.parent)) or local_folder()
    if folder is None:
        yield
        return
    shared = share_named_files(folder, config or folder / CONFIG, is_for_push=config is not None)
    try:
        yield
    finally:
        if client.may_have_changed:
            report_shared(shared)
        else:
            _unshare(folder, shared)


def report_shared(shared: SharedFiles) -> None:
    """Print the files to which the node keeps its new access."""
    for path in shared:
        echo(f"{path}: gave the node access to it", err=True)


def refresh_schema() -> None:
    """Update the JSON Schema file in the local node's folder, if there is one."""
    if (folder := local_folder()) is not None:
        from meshlb.config import json_schema  # Slow.

        if os.path.isfile(folder / json_schema.FILE_NAME):
            with suppress(NodeRefusedError):
                content = json_schema.render().encode()
                write_files(folder, {json_schema.FILE_NAME: (PUBLIC, content)})


def share_named_files(folder: Path, config: Path, *, is_for_push: bool = True) -> SharedFiles:
    """Give the node access to the files in `folder`, as `letting_node_read` describes."""
    shared: SharedFiles = {}
    with suppress(OSError):
        about = folder.stat()
        if (about.st_uid, about.st_gid) == (os.geteuid(), os.getegid()):
            return shared  # The node runs as the caller.
        wanted = 0o070 if is_for_push else 0o050
        shared |= _share(folder, folder / CONFIG, wanted)
        if any(_lacking(each.lstat(), about, wanted) for each in folder.rglob("*")):
            from meshlb.config.attached_files import needed_by  # Slow.

            for name in dict.fromkeys([*needed_by(folder / CONFIG), *needed_by(config)]):
                shared = _share(folder, folder / name, wanted) | shared
    return shared


def _lacking(
    about: os.stat_result, folder: os.stat_result, wanted: int, *, is_config: bool = False
) -> int:
    """Return the group bits (like 0o040) that the node needs; 0 if it lacks none in `wanted`.

    `about` describes a file or subfolder in the node's `folder`. All permissions are compared in
    the group's position: `>> 3` moves the owner's bits there, and `<< 3` those of others.
    """
    is_folder = stat.S_ISDIR(about.st_mode)
    if not (is_folder or (stat.S_ISREG(about.st_mode) and about.st_nlink == 1)):
        return 0
    if about.st_uid != os.geteuid() or about.st_gid not in (folder.st_gid, os.getegid()):
        return 0  # Somebody has chosen its owner.
    # Grant no more than the node has on its folder. If root or the caller owns that, the node has
    # the group's rights; any other owner is taken to be the node's user.
    granted = folder.st_mode if folder.st_uid in (0, about.st_uid) else folder.st_mode >> 3
    is_pushed = is_config and about.st_mode & stat.S_IWUSR
    # It needs rwx on a folder, rw on a configuration that a push may overwrite, and otherwise r.
    needed = granted & (0o070 if is_folder else 0o060 if is_pushed else 0o040)
    # It now has the group's rights if the file is in the folder's group, else those of others.
    present = about.st_mode if about.st_gid == folder.st_gid else about.st_mode << 3
    if is_config:  # Making it read-only is the way to refuse pushes.
        wanted &= ~0o020
    return needed if needed & wanted & ~present else 0


def _share(folder: Path, path: Path, wanted: int) -> SharedFiles:
    """Give the node access to `path`, and to the folders on the way to it."""
    shared = {}
    top = folder.stat()
    with suppress(OSError):
        for reached, descriptor in _way_to(path, folder):
            about = os.fstat(descriptor)
            if needed := _lacking(about, top, wanted, is_config=reached == folder / CONFIG):
                os.fchown(descriptor, *_owner_in(top))
                shared[reached] = about
                os.fchmod(descriptor, about.st_mode & ~stat.S_ISUID | needed)
    return shared


def _unshare(folder: Path, shared: SharedFiles) -> None:
    for path, before in shared.items():
        with suppress(OSError):
            for _, descriptor in _way_to(path, folder):
                if os.path.samestat(os.fstat(descriptor), before):
                    os.fchown(descriptor, before.st_uid, before.st_gid)
                    # The node may have written to a file, so it gets no setuid or setgid bit.
                    bits = 0o7777 if stat.S_ISDIR(before.st_mode) else 0o777
                    os.fchmod(descriptor, before.st_mode & bits)


def _way_to(path: Path, folder: Path) -> Iterator[tuple[Path, int]]:
    """Yield each step from `folder` to `path`, with an open descriptor; follow no link."""
    with ExitStack() as stack:
        stack.callback(os.close, descriptor := os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
        reached = folder
        for part in path.relative_to(folder).parts:
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
            reached = reached / part
            stack.callback(os.close, descriptor := os.open(part, flags, dir_fd=descriptor))
            yield reached, descriptor
