"""The configuration file of a node: which content is in force, and how it is replaced.

`meshlb push` makes each node replace its file, atomically by a rename if possible. A bind-mounted
file must be overwritten in place, which a crash could leave half done. So the new content is first
written to a recovery copy next to the file, from which `recover` finishes the job.

A draft is a hidden temporary file with a file's new content; a `DraftPath` reads drafts in place of
their files. The `own_file` has the options of this node alone, and no push replaces it.
"""

import errno
import itertools
import os
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.config.drafts import JOURNAL_SUFFIX, DraftPath, NewFile, drafts, recover, write_new
from meshlb.config.includes import find, parse_or_empty, pushed_patterns, read_pushed_includes
from meshlb.config.loader import load, read_content
from meshlb.config.schema import Settings
from meshlb.config.table_digests import table_digests
from meshlb.config.values.include_patterns import is_pushed
from meshlb.core.configuration.common_file import digest_of
from meshlb.errors import ConfigError
from meshlb.files.existence import file_exists
from meshlb.files.foreign_paths import is_trusted, open_to_read

BACKUP_INFIX: Final = ".before-push-"
"""The text between the file's name and the push's number in the name of a backup copy."""


class ConfigFile:
    """The configuration file of this process.

    `load` reads the file, and `mark_applied` records that the result is in force. The attributes
    other than `path` describe the content in force, although the files may have changed since.

    Attributes:
        path: the path of the file, which may be a symbolic link.
        digest: the digest of the content, together with the included files that a push carries.
        contents: the content of this file, its included files and the `own_file`, by their paths,
            for backups of a cluster. It is empty if one of the files could not be read.
        table_digests: a digest of each TOML table, with which nodes detect configuration drift. It
            is empty if this node does not take part in that.
    """

    def __init__(self, path: Path) -> None:
        """Remember `path`; `load` reads it."""
        self.path = path
        # The private attributes hold what `load` has read, until `mark_applied` publishes it.
        self.digest = self._loaded_digest = b""
        self.table_digests = self._loaded_table_digests = dict[str, bytes]()
        self.contents = self._loaded_contents = dict[Path, bytes]()
        self._recovery_path = path.absolute().parent / f".{path.name}.next{JOURNAL_SUFFIX}"

    def recover(self) -> None:
        """Complete a replacement of files that a crash has interrupted, if this process may."""
        with suppress(OSError):
            # First finish the interrupted renames of drafts, if any.
            recover(self.path)
            with open_to_read(self._recovery_path) as file:
                # Root does not apply another user's recovery copy: that user could have made the
                # configuration a link to one of root's files.
                if os.geteuid() != 0 or is_trusted(self._recovery_path.lstat().st_uid):
                    content = file.read()
                    self._back_up_if_repaired(content)
                    self.replace(content)

    def _back_up_if_repaired(self, recovery_content: bytes) -> None:
        """Back up the file if an operator may have repaired it since the recovery copy was made."""
        with suppress(OSError, ValueError):
            is_newer = self.path.stat().st_mtime > self._recovery_path.stat().st_mtime
            # A file that cannot be parsed is not a repair.
            if (
                is_newer
                and not self.has_content(recovery_content)
                and parse_or_empty(read_content(self.path))
            ):
                # No push is involved, so the copy gets the number 0.
                self.back_up(number=0, other_folder=self._recovery_path.parent)

    def recovery_copy_for(self, content: bytes) -> dict[Path, NewFile]:
        """Return the recovery copy to commit with the included files, before `replace(content)`.

        It lets `recover` finish the replacement. Otherwise a power cut could leave new included
        files with the old main file. The main file itself cannot be part of that commit, as it may
        be a mount. The result is empty if the content is unchanged, or includes no files that a
        push carries.
        """
        if self.has_content(content) or not pushed_patterns(content):
            return {}
        return {self._recovery_path: NewFile(content, 0o600)}

    def load(self, content: bytes | None = None, *, has_drafts: bool = False) -> Settings:
        """Return the settings in the file, or in `content` as if that were in it.

        With `has_drafts`, the files that it names are read with their new content, which has been
        staged but not committed yet (see `drafts`).

        Raises:
            ConfigError: the file has faults; the error has all of them.
        """
        if content is None:
            try:
                content = read_content(self.path.absolute())
            except ValueError as error:
                raise ConfigError([str(error)]) from None

        path = DraftPath(self.path) if has_drafts else self.path
        # The digest is taken first, so that a file which is edited meanwhile counts as changed.
        digest, included = _digest_and_includes(content, path)
        settings = load(path, content)
        tables = table_digests(content, included) if _compares_tables(settings) else {}
        texts = (
            _contents_by_path(path.absolute(), content, included, settings)
            if settings.cluster
            else {}
        )

        # If a running node loads a valid file although a recovery copy is left, the file was
        # repaired. The next start must not undo that.
        if self.digest and os.path.exists(self._recovery_path) and self.has_content(content):
            self._remove_recovery_copy()
        self._loaded_digest = digest
        self._loaded_table_digests = tables
        self._loaded_contents = texts
        return settings

    def mark_applied(self) -> None:
        """Record that the node now uses the settings that were loaded last."""
        self.digest = self._loaded_digest
        self.table_digests = self._loaded_table_digests
        self.contents = self._loaded_contents

    def has_content(self, content: bytes) -> bool:
        """Return whether the file has this content now."""
        with suppress(ValueError):
            return read_content(self.path) == content
        return False

    def digest_on_disk(self) -> bytes:
        """Return the digest of the file's current content; empty if it cannot be read."""
        with suppress(ValueError):
            return _digest_and_includes(read_content(self.path), self.path)[0]
        return b""

    @property
    def why_unwritable(self) -> str:
        """Why this process may not replace the content, and what to do; empty if it may."""
        try:
            os.close(os.open(self.path, os.O_WRONLY))
        except OSError as error:
            return why_not_written(self.path, error)
        return ""

    def replace(self, content: bytes) -> None:
        """Replace the content of the file, and sync it to the disk.

        This is done by an atomic rename if the folder allows it, and otherwise by overwriting the
        file. The file keeps its mode and owner, and a symbolic link keeps its target.

        Raises:
            OSError: the file cannot be written.
        """
        target = Path(os.path.realpath(self.path))
        try:
            with drafts(target, {target: NewFile.in_place_of(target, content)}) as staged:
                staged.commit()
        except OSError:  # The folder is read-only, the owner would change, or it is a mount.
            self._replace_in_place(target, content)
        self._remove_recovery_copy()

    def _replace_in_place(self, target: Path, content: bytes) -> None:
        """Overwrite the file. If a failure damages it, a recovery copy stays for `recover`."""
        # An existing recovery copy means that an earlier replacement has not finished.
        was_intact = not file_exists(self._recovery_path)
        old_content = target.read_bytes()
        recovery_copy = {self._recovery_path: NewFile(content, 0o600)}
        with suppress(OSError), drafts(self._recovery_path, recovery_copy) as staged:
            staged.commit()

        try:
            _overwrite(target, content, restore_on_error=old_content)
        except OSError as error:
            if not (was_intact and self.has_content(old_content)):
                raise  # The file may be damaged, so the recovery copy stays.
            self._remove_recovery_copy()
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            # The recovery copy may have taken the last free blocks, so try again without it.
            _overwrite(target, content, restore_on_error=old_content)

    def _remove_recovery_copy(self) -> None:
        with suppress(OSError):
            self._recovery_path.unlink()

    def back_up(self, number: int, other_folder: Path) -> Path:
        """Copy the file before push `number` replaces it, and return the path of the copy.

        The copy is written next to the file, or into `other_folder` if that fails.

        Raises:
            OSError: neither copy can be written.
        """
        content = self.path.read_bytes()
        mode = self.path.stat().st_mode & 0o777
        backup_path = unused_backup_path(self.path.absolute(), number)
        try:
            write_new(backup_path, NewFile(content, mode))
        except OSError:
            backup_path = unused_backup_path(other_folder / self.path.name, number)
            write_new(backup_path, NewFile(content, mode))
        return backup_path


def _overwrite(path: Path, content: bytes, *, restore_on_error: bytes | None = None) -> None:
    """Write `content` in place; if that fails, write `restore_on_error`, and raise the error."""
    try:
        with os.fdopen(os.open(path, os.O_WRONLY), "wb") as file:
            file.write(content)
            file.truncate()
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        if restore_on_error is not None:
            _overwrite(path, restore_on_error)
        raise


def _digest_and_includes(content: bytes, path: Path) -> tuple[bytes, dict[str, bytes]]:
    """Return the digest of the main file `content` at `path`, and the included files by name.

    Only included files that a push carries count. Both results are empty if one is unreadable.
    """
    with suppress(ValueError):
        included = read_pushed_includes(content, path.absolute().parent, read_content)
        return digest_of(content, included), included
    return b"", {}


def _contents_by_path(
    path: Path, content: bytes, pushed_includes: dict[str, bytes], settings: Settings
) -> dict[Path, bytes]:
    """Return the content of the main file, the included files and the `own_file`, by their paths.

    `pushed_includes` holds the included files that a push carries; the other files are read here.
    The result is empty if one of them is unreadable.
    """
    folder = path.parent
    own_file = settings.node.own_file
    with suppress(ValueError):
        names = find([pattern for pattern in settings.include if not is_pushed(pattern)], folder)
        names += [] if own_file is None else [str(own_file)]
        local_files = {name: read_content(folder / name) for name in names}
        contents = {path.name: content, **pushed_includes, **local_files}
        # `Path(str(…))` turns a `DraftPath` into a plain path.
        return {Path(str(folder / name)): file_content for name, file_content in contents.items()}
    return {}


def _compares_tables(settings: Settings) -> bool:
    """Return whether the node compares its tables with those of other nodes, to detect drift.

    Kubernetes pods do not: they get their files from one template, and differ for as long as a
    rolling update takes.
    """
    # `[kubernetes]` without `api` means running in a pod.
    is_pod = settings.kubernetes is not None and settings.kubernetes.api is None
    return settings.cluster is not None and not settings.cluster.witness and not is_pod


def unused_backup_path(path: Path, number: int, *, reserved: Container[Path] = ()) -> Path:
    """Return an unused path for the copy of the file that push `number` replaces."""
    candidate = base = path.with_name(f"{path.name}{BACKUP_INFIX}{number}")
    for count in itertools.count(1):
        if not (os.path.lexists(candidate) or candidate in reserved):
            return candidate
        candidate = base.with_name(f"{base.name}-{count}")
    raise AssertionError


def why_not_written(path: Path, error: OSError) -> str:
    """Return why the node may not write `path`, a file or a folder, and what to do."""
    remedy = "move it to a place where the node can write"
    if error.errno == errno.EROFS:
        folder = path if path.is_dir() else path.absolute().parent
        remedy = f"add `ReadWritePaths={folder}` to the systemd unit, and restart the node"
    elif error.errno == errno.EACCES:
        remedy = f"run `chgrp {os.getegid()} {path} && chmod g+w {path}`"
    elif error.errno in (errno.ENOSPC, errno.EDQUOT):
        remedy = "free some disk space"
    return f"the node cannot write {path} ({error.strerror}): {remedy}"
