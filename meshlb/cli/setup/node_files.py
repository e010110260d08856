"""Gives the files in a node's folder the owner and the mode that the node needs.

The node usually runs as another user than the commands. So a file that root writes to /etc/meshlb
gets that folder's owner and group, whatever the umask is.

This module imports little at the top, so that `meshlb reload` starts quickly.
"""

import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from meshlb.cli import json_result
from meshlb.cli.exit_codes import NodeRefusedError, echo, file_error
from meshlb.cli.own_node import ENVIRONMENT_FILE_META_KEY
lazy from meshlb.cli.client import AdminClient
lazy from meshlb.config import json_schema
lazy from meshlb.config.attached_files import files_needed_by
lazy from meshlb.config.drafts import NewFile, drafts

DEFAULT_FOLDER: Final = Path("/etc/meshlb")
CONFIG_FILE: Final = "node.toml"
"""The name of a node's configuration file in its folder."""

ENVIRONMENT_FILE: Final = "environment"
"""The name of the file with the variables that tell commands how to reach the node."""

PRIVATE_MODE: Final = 0o600
"""The mode of a secret that is not for the node."""
SECRET_MODE: Final = 0o640
"""The mode of a secret that the node reads by way of its group."""
PUBLIC_MODE: Final = 0o644
PUSHED_MODE: Final = 0o660
"""The mode of the configuration, which may hold secrets, and which a `meshlb push` overwrites."""

Files = Mapping[str, tuple[int, bytes]]
"""Files to write, by relative path: `{"token": (0o640, content)}`."""

GrantedFiles = dict[Path, os.stat_result]
"""The files to which the node was given access, each with its former owner and mode."""


def write_files(folder: Path, files: Files, *, is_for_node: bool = False) -> None:
    """Write all of `files` or none; see `writing_files`."""
    with writing_files(folder, files, is_for_node=is_for_node):
        pass


@contextmanager
def writing_files(folder: Path, files: Files, *, is_for_node: bool = False) -> Iterator[None]:
    """Write `files` as temporary drafts, and put them in place unless the block raises an error.

    In or below a node's folder, new files and folders get that folder's owner and group;
    `is_for_node` declares `folder` to be a node's folder. Elsewhere they belong to the caller, and
    the umask applies. An existing file keeps its owner and mode, unless it has to become private.

    Raises:
        NodeRefusedError: a file cannot be written, and none was.
    """
    folder = folder.absolute()
    node_folder = folder if is_for_node else node_folder_of(folder)
    # The umask can only be read by setting it, so set a strict one and restore the old at once.
    os.umask(umask := os.umask(0o077))
    try:
        if node_folder:
            owner = _settable_owner(node_folder.stat())
            allowed_bits = 0o777  # A node's folder ignores the umask.
        else:
            owner = None
            allowed_bits = 0o777 & ~umask
        new_files = {}
        for name, (mode, content) in files.items():
            new = NewFile(content, mode & allowed_bits, None if mode == PRIVATE_MODE else owner)
            old = NewFile.in_place_of(folder / name, content)
            if old.mode is not None:
                # If everybody could read the file, the node may be neither its owner nor its group.
                was_exposed = old.mode & ~mode & stat.S_IROTH
                # A folder of root's group tells nothing about the node's user.
                new_owner = new.owner if new.owner and new.owner[1] != 0 else old.owner
                new = new._replace(owner=new_owner) if was_exposed else old
            new_files[folder / name] = new
        with drafts((node_folder or folder) / CONFIG_FILE, new_files) as staged:
            yield
            staged.commit()
        if new_files:
            json_result.note_change()
    except OSError as error:
        reason = f"{error.filename or folder}: {error.strerror or error}"
        raise file_error(f"{reason}; nothing was written", error) from None


def _settable_owner(folder: os.stat_result) -> tuple[int, int]:
    """Return a folder's uid and gid for `chown`, with -1 for any that the caller may not set."""
    if os.geteuid() == 0:
        return folder.st_uid, folder.st_gid
    gid = folder.st_gid if folder.st_gid in os.getgroups() else -1
    return -1, gid


def node_folder_of(folder: Path) -> Path | None:
    """Return the node's folder that is or contains `folder`; None if there is none.

    A node's folder is `DEFAULT_FOLDER`, or one that `meshlb init` or `meshlb join` has set up.
    """
    folder = Path(os.path.abspath(folder))
    for candidate in (folder, *folder.parents):
        is_set_up = all(
            os.path.exists(candidate / name) for name in (CONFIG_FILE, ENVIRONMENT_FILE)
        )
        # Distrust a world-writable folder: anybody can put such files into /tmp.
        is_set_up = is_set_up and not candidate.stat().st_mode & stat.S_IWOTH
        if os.path.realpath(candidate) == os.path.realpath(DEFAULT_FOLDER) or is_set_up:
            return candidate
    return None


def local_folder() -> Path | None:
    """Return `DEFAULT_FOLDER` if the running command talks to the node that has its files there."""
    context = click.get_current_context()
    # The command talks to the local node unless `--admin` or the user's environment names one.
    # `meta` has the path of the local node's environment file, or None in the latter case.
    has_admin_option = context.get_parameter_source("admin") is ParameterSource.COMMANDLINE
    is_local = context.meta.get(ENVIRONMENT_FILE_META_KEY) and not has_admin_option
    # `own.toml` has the settings that differ from node to node.
    has_files = any(os.path.exists(DEFAULT_FOLDER / name) for name in (CONFIG_FILE, "own.toml"))
    return DEFAULT_FOLDER if is_local and has_files else None


@contextmanager
def letting_node_read(client: AdminClient, config: Path | None = None) -> Iterator[None]:
    """Let the local node read the files in its folder that its configuration or `config` names.

    Editors and `openssl` often make files that only root can read. Links are skipped, because the
    node's user may have made them; the node reports any file that it still cannot read. `config` is
    the file of a `meshlb push`. Only if it is given are read-only folders made writable.

    Even a dry run needs this access. It is revoked afterwards if `client` has changed nothing.
    """
    folder = (config and node_folder_of(config.parent)) or local_folder()
    if folder is None:
        yield
        return
    granted = grant_access_to_named_files(
        folder, config or folder / CONFIG_FILE, is_for_push=config is not None
    )
    try:
        yield
    finally:
        if client.may_have_changed:
            report_granted_access(granted)
        else:
            _revoke_access(folder, granted)


def report_granted_access(granted: GrantedFiles) -> None:
    """Print the files to which the node keeps its new access."""
    for path in granted:
        json_result.note_change()
        echo(f"{path}: gave the node access to it", err=True)


def refresh_schema() -> None:
    """Update the JSON Schema file in the local node's folder, if there is one."""
    if (folder := local_folder()) is not None and os.path.isfile(folder / json_schema.FILE_NAME):
        with suppress(NodeRefusedError, OSError):
            content = json_schema.render().encode()
            if (folder / json_schema.FILE_NAME).read_bytes() != content:
                write_files(folder, {json_schema.FILE_NAME: (PUBLIC_MODE, content)})


def grant_access_to_named_files(
    folder: Path, config: Path, *, is_for_push: bool = True
) -> GrantedFiles:
    """Give the node access to the files in `folder`, as `letting_node_read` describes."""
    granted: GrantedFiles = {}
    with suppress(OSError):
        folder_stat = folder.stat()
        if (folder_stat.st_uid, folder_stat.st_gid) == (os.geteuid(), os.getegid()):
            return granted  # The node runs as the caller.
        wanted_bits = 0o070 if is_for_push else 0o050  # The group's rwx, or r-x.
        granted |= _grant_access(folder, folder / CONFIG_FILE, wanted_bits)
        # Finding the files that the configuration names takes a slow import, so first check
        # whether any file lacks a permission at all.
        if any(
            _bits_to_grant(path.lstat(), folder_stat, wanted_bits) for path in folder.rglob("*")
        ):
            for name in dict.fromkeys(
                [*files_needed_by(folder / CONFIG_FILE), *files_needed_by(config)]
            ):
                # If a path occurs twice, keep its first entry, which has the original mode.
                granted = _grant_access(folder, folder / name, wanted_bits) | granted
    return granted


def _bits_to_grant(
    file_stat: os.stat_result,
    folder_stat: os.stat_result,
    wanted_bits: int,
    *,
    is_config: bool = False,
) -> int:
    """Return the group bits (like 0o040) that the node needs on a file or subfolder.

    Return 0 if the node lacks none of the needed bits in `wanted_bits`, or if the file is to be
    left alone. `folder_stat` describes the node's folder. All permissions are compared in the
    group's position: `>> 3` moves the owner's bits there, and `<< 3` those of others.
    """
    is_folder = stat.S_ISDIR(file_stat.st_mode)
    if not (is_folder or (stat.S_ISREG(file_stat.st_mode) and file_stat.st_nlink == 1)):
        return 0  # Leave symbolic links, hard links and special files alone.
    if file_stat.st_uid != os.geteuid():
        return 0  # Somebody has given it another owner on purpose.
    if file_stat.st_gid not in (folder_stat.st_gid, os.getegid()):
        return 0  # Or another group.

    # Grant no more than the node has on its folder. If root or the caller owns that, the node has
    # the group's rights; any other owner is taken to be the node's user.
    if folder_stat.st_uid in (0, file_stat.st_uid):
        folder_rights = folder_stat.st_mode
    else:
        folder_rights = folder_stat.st_mode >> 3
    is_writable_config = is_config and file_stat.st_mode & stat.S_IWUSR
    if is_folder:
        needed = folder_rights & 0o070
    elif is_writable_config:  # A push may overwrite it.
        needed = folder_rights & 0o060
    else:
        needed = folder_rights & 0o040

    # So far, the node has the group's rights if the file is in the folder's group, and otherwise
    # those of others.
    is_in_group = file_stat.st_gid == folder_stat.st_gid
    present = file_stat.st_mode if is_in_group else file_stat.st_mode << 3
    if is_config:
        # An operator makes the configuration read-only to refuse pushes, so a missing write bit is
        # no reason to change it.
        wanted_bits &= ~0o020
    return needed if needed & wanted_bits & ~present else 0


def _grant_access(folder: Path, path: Path, wanted_bits: int) -> GrantedFiles:
    """Give the node access to `path`, and to the folders on the way to it."""
    granted = {}
    folder_stat = folder.stat()
    with suppress(OSError):
        for step_path, descriptor in _open_each_component(path, folder):
            file_stat = os.fstat(descriptor)
            if needed_bits := _bits_to_grant(
                file_stat, folder_stat, wanted_bits, is_config=step_path == folder / CONFIG_FILE
            ):
                os.fchown(descriptor, *_settable_owner(folder_stat))
                granted[step_path] = file_stat
                os.fchmod(descriptor, file_stat.st_mode & ~stat.S_ISUID | needed_bits)
    return granted


def _revoke_access(folder: Path, granted: GrantedFiles) -> None:
    """Restore the former owners and modes, unless a file has been replaced meanwhile."""
    for path, before in granted.items():
        with suppress(OSError):
            for _, descriptor in _open_each_component(path, folder):
                if os.path.samestat(os.fstat(descriptor), before):
                    os.fchown(descriptor, before.st_uid, before.st_gid)
                    # The node may have written to a file, so it gets no setuid or setgid bit.
                    bits = 0o7777 if stat.S_ISDIR(before.st_mode) else 0o777
                    os.fchmod(descriptor, before.st_mode & bits)


def _open_each_component(path: Path, folder: Path) -> Iterator[tuple[Path, int]]:
    """Yield the path and an open descriptor for each component from `folder` down to `path`.

    Symbolic links are not followed: they raise `OSError`.
    """
    with ExitStack() as stack:
        stack.callback(os.close, descriptor := os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
        step_path = folder
        for part in path.relative_to(folder).parts:
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
            step_path = step_path / part
            stack.callback(os.close, descriptor := os.open(part, flags, dir_fd=descriptor))
            yield step_path, descriptor
