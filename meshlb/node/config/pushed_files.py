"""Decides which attachments of a push, such as certificates, a node writes to its disk.

A push gives all nodes the same configuration; its attachments are the files that come with it.

Files that the push does not change stay as they are on this node, whoever wrote them. A file that
was edited by hand since the previous push is overwritten only with `--force`, and only by a file
that the operator has sent, not by one that is carried over from that push. A credential that
`meshlb keys rotate` has replaced never comes back, not even with `--force`. The files are moved
into place by `meshlb.node.config.common_file`.
"""

import glob
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.config import includes
from meshlb.config.attached_files import path_inside
from meshlb.config.credential_files import digest_of, read_history, was_replaced
from meshlb.config.drafts import NewFile
from meshlb.config.file import BACKUP_INFIX, unused_backup_path
from meshlb.config.loader import read_content
from meshlb.core.configuration.common_file import AttachedFile, PushedFile
from meshlb.errors import ConfigError
from meshlb.files.existence import file_exists
lazy from meshlb.config.certificates.loading import names_in

NEW_FILE_MODE: Final = 0o640
"""The mode of a new file: as it may contain a secret, only the node and its group can read it."""

FORCE_HINT: Final = "--force replaces it and keeps a copy"


class _DifferingFile(NamedTuple):
    """A file whose content on this node differs from the pushed one."""

    name: str
    """The name by which the configuration refers to the file."""
    path: Path
    pushed_content: bytes
    """The content in the push."""
    since_ms: int
    """Since when the pushes have had that content, in milliseconds since 1970."""
    local_content: bytes | None
    """The content on this node; None if the file does not exist."""


def with_current_credentials(
    config_path: Path, attachments: Mapping[str, bytes]
) -> dict[str, bytes]:
    """Return the attachments, with the current credential in place of each rotated-out one.

    If the current credential has been edited on this node, the file is left out.
    """
    files = dict(attachments)
    for name, content in attachments.items():
        path = path_inside(name, config_path.absolute().parent)
        if path is not None and was_replaced(path, content):
            del files[name]
            with suppress(ValueError):
                if _is_from_rotation(path, local_content := read_content(path)):
                    files[name] = local_content
    return files


def attachment_writes(
    config_path: Path,
    file: PushedFile,
    number: int,
    *,
    previous_attachments: Mapping[str, AttachedFile],
    is_forced: bool,
    lacks_previous_push: bool = False,
) -> dict[Path, NewFile]:
    """Return the files to write for the push `file`, plus backups of content that would be lost.

    Args:
        config_path: the configuration file of this node.
        file: the pushed configuration.
        number: the number of this push, for the names of backups.
        previous_attachments: the attachments of the previous push.
        is_forced: whether to replace files that were changed by hand since then.
        lacks_previous_push: whether this node has not applied the previous push.

    Raises:
        ConfigError: lists each file that was changed by hand, or that cannot be placed here.
    """
    to_write: dict[Path, NewFile] = {}
    faults = []
    for item in _differing_attachments(config_path, file):
        if item.name in file.carried_over:
            continue  # The local file may be newer, and lack a user who has been removed since.
        # Three contents are compared: the pushed one, the local one, and that of the previous push.
        previous = previous_attachments.get(item.name)
        previous_content = None if previous is None else previous.content
        if item.pushed_content != previous_content != item.local_content and _is_from_rotation(
            item.path, item.local_content
        ):
            previous_content = None  # A rotation wrote the file, so it is not a manual edit.
        if (
            not is_forced
            and item.pushed_content != previous_content
            and (backup := _backup_with_pushed_content(item))
        ):
            faults.append(
                f"{item.name} is outdated: a push has replaced this content, see {backup}. Update"
                " your copy, or use --force to go back to it"
            )
        elif item.local_content is None or is_forced or item.local_content == previous_content:
            to_write |= _writes_for(
                item, number, skips_backup=item.local_content == previous_content
            )
        elif previous_content is None:
            # No push wrote the local file. It is backed up and replaced, unless it is a certificate
            # for names that the pushed one lacks.
            lost = names_in(item.local_content) - names_in(item.pushed_content)
            if lost:
                faults.append(
                    f"{item.path} is a certificate for {', '.join(sorted(lost))}, but the pushed"
                    " one is not. If each node has its own certificate, name it in the"
                    f" `own_file`; otherwise {FORCE_HINT}"
                )
            to_write |= _writes_for(item, number, skips_backup=False)
        elif lacks_previous_push and previous and not _is_newer(item.path, previous.since_ms):
            # The file differs because this node has missed a push, not because of an edit.
            to_write |= _writes_for(item, number, skips_backup=False)
        elif item.pushed_content != previous_content:
            faults.append(
                f"{item.path} was edited on that node after push {number - 1}; {FORCE_HINT}"
            )
        # Otherwise the push does not change this file, and the local edit stays.
    if faults:
        raise ConfigError(faults)
    return to_write


def _is_from_rotation(path: Path, content: bytes | None) -> bool:
    """Return whether the last rotation of `path` has written `content`."""
    return any(
        digest_of(content or b"") == replacement.new for replacement in read_history(path)[-1:]
    )


def _backup_with_pushed_content(differing: _DifferingFile) -> Path | None:
    """Return a backup that has the pushed content, which proves that content outdated."""
    for backup in differing.path.parent.glob(f"{glob.escape(differing.path.name)}{BACKUP_INFIX}*"):
        with suppress(ValueError):
            if read_content(backup) == differing.pushed_content:
                return backup
    return None


def missed_attachment_writes(
    config_path: Path, file: PushedFile, number: int, *, has_previous_push: bool
) -> dict[Path, NewFile]:
    """Return the files to write on a node that missed the push; later manual changes are kept.

    Args:
        has_previous_push: whether this is the only push that the node has missed.
    """
    to_write: dict[Path, NewFile] = {}
    for differing in _differing_attachments(config_path, file):
        if has_previous_push and differing.name in file.carried_over:
            continue  # The node has had this content, so its own is newer, whatever its date.
        # A file that was modified after the push that brought this content is kept.
        if differing.local_content is None or not _is_newer(differing.path, differing.since_ms):
            to_write |= _writes_for(differing, number, skips_backup=differing.local_content is None)
    return to_write


def _is_newer(path: Path, since_ms: int) -> bool:
    """Return whether the file was modified after `since_ms`."""
    return path.stat().st_mtime > since_ms / 1_000


def _differing_attachments(config_path: Path, file: PushedFile) -> Iterator[_DifferingFile]:
    """Yield the attachments whose content differs from that on this node's disk.

    Raises:
        ConfigError: a file is outside the configuration's folder, or cannot be read.
    """
    folder = config_path.absolute().parent
    included = set(
        includes.matching_names(file.attachments, includes.pushed_patterns(file.content))
    )
    for name, (content, since_ms) in file.attachments.items():
        path = path_inside(name, folder)
        if path is None:
            raise ConfigError(
                [f"{name} is not in {folder}: a push writes files only to that folder or below it"]
            )
        try:
            local_content = read_content(path) if file_exists(path) else None
        except ValueError as error:
            raise ConfigError([str(error)]) from None
        except OSError as error:  # The node may not enter a folder on the way.
            raise ConfigError([f"{path}: {error.strerror}"]) from None
        if local_content is not None and was_replaced(path, content):
            continue  # The push has a credential that a rotation has replaced.
        # `pushed_includes` handles the included files.
        if local_content != content and name not in included:
            yield _DifferingFile(name, path, content, since_ms, local_content)


def _writes_for(
    differing: _DifferingFile, number: int, *, skips_backup: bool
) -> dict[Path, NewFile]:
    """Return the writes for one file: its pushed content, and a backup unless `skips_backup`."""
    if differing.local_content is None:
        return {differing.path: NewFile(differing.pushed_content, NEW_FILE_MODE)}
    mode = differing.path.stat().st_mode & 0o777
    backup = (
        {}
        if skips_backup
        else {unused_backup_path(differing.path, number): NewFile(differing.local_content, mode)}
    )
    return {differing.path: NewFile(differing.pushed_content, mode), **backup}
