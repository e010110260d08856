"""Decides which attachments of a push, such as certificates, a node writes to its disk.

A push gives all nodes the same configuration; its attachments are the files that come with it.

Three contents decide: the pushed one, the one on disk, and the one that the node's last applied
push has brought. A file that no push has changed since then stays as it is, whoever wrote it, and
so does one that a reload has superseded. A file that was edited by hand is overwritten only with
`--force`, or when the node catches up with a push that it has missed; a copy is kept. A credential
that `meshlb keys rotate` has replaced never comes back, not even with `--force`. The files are
moved into place by `meshlb.node.config.applying`.
"""

import glob
import hashlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.config import includes
from meshlb.config.attached_files import path_inside
from meshlb.config.credential_files import digest_of, read_history, was_replaced
from meshlb.config.drafts import FileChange, NewFile, write_new
from meshlb.config.file import BACKUP_INFIX, unused_backup_path
from meshlb.config.loader import read_content
from meshlb.core.configuration.common_file import AgreedFile, PushedFile, fingerprint_of
from meshlb.errors import ConfigError
from meshlb.files.existence import file_exists
from meshlb.node.config.applied_push import FileVersion
from meshlb.node.config.earlier_states import error_pages_of, only_removes_users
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
    local_content: bytes | None
    """The content on this node; None if the file does not exist."""
    applied: FileVersion | None
    """The version from the node's last applied push; None if no push has brought it the file."""
    is_changed: bool
    """Whether a push has changed the file since then, or has sent it with `--force`."""

    @property
    def is_as_applied(self) -> bool:
        """Whether the local content is that from the node's last applied push."""
        return (
            self.applied is not None
            and self.local_content is not None
            and hashlib.sha256(self.local_content).digest() == self.applied.digest
        )

    def is_known_outdated(self, agreed: AgreedFile) -> bool:
        """Return whether the local file is missing, or has content that a push has replaced."""
        return (
            self.local_content is None
            or self.is_as_applied
            or fingerprint_of(self.name, self.local_content) in agreed.replaced
        )

    def has_later_content(self, agreed: AgreedFile) -> bool:
        """Return whether the pushed content is an earlier one, and the local one is not older."""
        pushed = fingerprint_of(self.name, self.pushed_content)
        if self.local_content is None or pushed not in agreed.replaced:
            return False
        older = agreed.replaced[agreed.replaced.index(pushed) :]
        return fingerprint_of(self.name, self.local_content) not in older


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
    agreed: AgreedFile,
    applied: Mapping[str, FileVersion],
    *,
    is_forced: bool,
) -> dict[Path, NewFile]:
    """Return the files to write for the proposed `file`, with backups of what would be lost.

    Args:
        config_path: the configuration file of this node.
        agreed: the record of the pushes before this one.
        applied: the attachments from the last push that this node has applied.
        is_forced: whether to replace files that were changed by hand since then.

    Raises:
        ConfigError: lists each file that was changed by hand, or that cannot be placed here.
    """
    previous = {} if agreed.file is None else agreed.file.attachments
    was_superseded = {} if agreed.file is None else dict(agreed.file.superseded)
    to_write: dict[Path, NewFile] = {}
    faults: list[str] = []
    for item in _differing_attachments(config_path, file, applied):
        previous_content = previous[item.name].content if item.name in previous else None
        is_from_push = item.is_as_applied or item.local_content == previous_content
        if item.name in file.carried_over:
            # The file is only for a node that has missed it. A coordinator of 0.10.0 also carries
            # over files that a tool has replaced since.
            if not (item.is_changed and (file.is_tracked or item.is_known_outdated(agreed))):
                continue
        elif not is_forced:
            if not item.is_changed and item.local_content is not None:
                continue
            if item.pushed_content != previous_content:
                faults += _outdated_faults(item, file, agreed)
            elif item.name in was_superseded and not item.is_known_outdated(agreed):
                continue  # The node has kept its own file when it caught up.
            if not is_from_push:
                faults += _edit_faults(item, agreed.number)
        to_write |= _writes_for(item, agreed.number + 1, skips_backup=is_from_push)
    if faults:
        raise ConfigError(faults)
    return to_write


def _outdated_faults(item: _DifferingFile, file: PushedFile, agreed: AgreedFile) -> Iterator[str]:
    """Yield an error if the pushed content is what an earlier push has replaced on this node."""
    backup = _backup_with_pushed_content(item)
    is_outdated = backup or (
        item.has_later_content(agreed) and item.name not in error_pages_of(file)
    )
    if is_outdated and not only_removes_users(item.local_content or b"", item.pushed_content):
        see_backup = f", see {backup}" if backup else ""
        yield (
            f"{item.name} is outdated: a push has replaced this content{see_backup}. Update"
            " your copy, or use --force to go back to it"
        )


def _edit_faults(item: _DifferingFile, last_number: int) -> Iterator[str]:
    """Yield an error if local content that no push has written must not be replaced."""
    if item.local_content is None:
        return
    if item.applied is not None and not _is_from_rotation(item.path, item.local_content):
        yield f"{item.path} was edited on that node after push {last_number}; {FORCE_HINT}"
    elif lost := names_in(item.local_content) - names_in(item.pushed_content):
        yield (
            f"{item.path} is a certificate for {', '.join(sorted(lost))}, but the pushed"
            " one is not. If each node has its own certificate, name it in the"
            f" `own_file`; otherwise {FORCE_HINT}"
        )


def _is_from_rotation(path: Path, content: bytes) -> bool:
    """Return whether the last rotation of `path` has written `content`."""
    return any(digest_of(content) == replacement.new for replacement in read_history(path)[-1:])


def _backup_with_pushed_content(differing: _DifferingFile) -> Path | None:
    """Return a backup that has the pushed content, which proves that content outdated."""
    for backup in differing.path.parent.glob(f"{glob.escape(differing.path.name)}{BACKUP_INFIX}*"):
        with suppress(ValueError):
            if read_content(backup) == differing.pushed_content:
                return backup
    return None


def missed_attachment_writes(
    config_path: Path,
    file: PushedFile,
    agreed: AgreedFile,
    applied: Mapping[str, FileVersion],
    *,
    is_confirmed: bool,
) -> dict[Path, NewFile]:
    """Return the files to write on a node that has missed `file`, the push in force.

    Args:
        is_confirmed: whether `file.superseded` is known to list all that reloads have replaced.
            Otherwise a local file of unknown origin may be newer than the pushed one.

    Raises:
        ConfigError: a file may be newer, or cannot be placed here.
    """
    to_write: dict[Path, NewFile] = {}
    for item in _differing_attachments(config_path, file, applied):
        is_missing = item.local_content is None and item.name not in file.carried_over
        if not (item.is_changed or is_missing):
            continue
        if not (is_confirmed or item.is_known_outdated(agreed)):
            raise ConfigError(
                [f"{item.path} may be newer than the file that meshlb 0.10.0 has pushed"]
            )
        to_write |= _writes_for(item, agreed.number, skips_backup=item.is_as_applied)
    return to_write


def keep_unpushed_contents(
    config_path: Path,
    file: PushedFile,
    agreed: AgreedFile,
    applied: Mapping[str, FileVersion],
    changes: Mapping[Path, FileChange],
) -> list[Path]:
    """Return the copies of the files that `changes` overwrite, and no push has written.

    `changes` were planned before the trial, which may take a minute. A file that a tool has written
    since then has no copy among them, and gets one now. This blocks.

    Raises:
        OSError: a copy cannot be written.
    """
    planned = {
        change.content: path for path, change in changes.items() if isinstance(change, NewFile)
    }
    copies: dict[Path, Path] = {}
    for name, attached in file.attachments.items():
        path = path_inside(name, config_path.absolute().parent)
        if path is None or path not in changes or path in copies:
            continue
        try:
            content = read_content(path)
        except ValueError:
            continue  # The file is new.
        item = _DifferingFile(
            name, path, attached.content, content, applied.get(name), is_changed=True
        )
        if content == attached.content or item.is_known_outdated(agreed):
            continue
        if content in planned:
            copies[path] = planned[content]
        else:
            copies[path] = unused_backup_path(path, agreed.number, reserved=changes)
            write_new(copies[path], NewFile(content, path.stat().st_mode & 0o777))
    return [*copies.values()]


def _differing_attachments(
    config_path: Path, file: PushedFile, applied: Mapping[str, FileVersion]
) -> Iterator[_DifferingFile]:
    """Yield the attachments whose content differs from that on disk, except superseded ones.

    Raises:
        ConfigError: a file is outside the configuration's folder, or cannot be read.
    """
    folder = config_path.absolute().parent
    included = set(
        includes.matching_names(file.attachments, includes.pushed_patterns(file.content))
    )
    superseded = dict(file.superseded)
    for name, attached in file.attachments.items():
        content = attached.content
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
        if local_content != content and name not in included and name not in superseded:
            version = applied.get(name)
            is_changed = version != FileVersion.of(attached)
            yield _DifferingFile(name, path, content, local_content, version, is_changed)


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
