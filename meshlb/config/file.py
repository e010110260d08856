"""The configuration file of a node: which content is in force, and how it is replaced.

A push replaces the file by a rename if possible. A bind-mounted file must be overwritten in place,
so a *spare* copy of the new content is written first, which `recover` applies after a crash.
"""

import errno
import itertools
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.config.drafts import JOURNAL, DraftPath, NewFile, drafts, recover, write_new
from meshlb.config.includes import document_of, find, read_shared, shared_patterns
from meshlb.config.loader import load, read_content
from meshlb.config.schema import Settings
from meshlb.config.table_digests import table_digests
from meshlb.config.values.include_patterns import is_shared
from meshlb.core.configuration.common_file import digest_of
from meshlb.errors import ConfigError
from meshlb.files.foreign_paths import is_trusted, open_to_read

COPY: Final = ".before-push-"
"""The part between the file's name and the number of the push in the name of a backup copy."""


class ConfigFile:
    """The configuration file of this process.

    Attributes:
        path: the path of the file, which may be a symbolic link.
        digest: the digest of the content in force, with the included files that a push carries;
            the files may have changed since.
        texts: for backups of a cluster, the content in force of this file, its included files and
            the `own_file`, by their paths; empty if one could not be read.
        tables: the digests of the tables in that content; empty if the node compares none.
    """

    def __init__(self, path: Path) -> None:
        """Remember `path`; `load` reads it."""
        self.path = path
        self.digest = self._read = b""
        self.tables = self._tables_read = dict[str, bytes]()
        self.texts = self._texts_read = dict[Path, bytes]()
        self._pending = path.absolute().parent / f".{path.name}.next{JOURNAL}"

    def recover(self) -> None:
        """Complete an interrupted change of files, as far as this process may."""
        with suppress(OSError):
            recover(self.path)
            with open_to_read(self._pending) as file:
                # Another user could have made the configuration a link to one of root's files.
                if os.geteuid() != 0 or is_trusted(self._pending.lstat().st_uid):
                    self._keep_repair(content := file.read())
                    self.replace(content)

    def _keep_repair(self, spare: bytes) -> None:
        """Back up the file if an operator may have repaired it after the spare copy was written."""
        with suppress(OSError, ValueError):
            is_newer = self.path.stat().st_mtime > self._pending.stat().st_mtime
            if is_newer and not self.has(spare) and document_of(read_content(self.path)):
                self.back_up(0, self._pending.parent)

    def pending(self, content: bytes) -> dict[Path, NewFile]:
        """Return the spare copy to commit with the included files, before `replace(content)`.

        It lets `recover` finish the replacement. Otherwise a power cut could leave files that do
        not fit together. The file itself cannot be among the drafts, as it may be a mount.
        """
        if self.has(content) or not shared_patterns(content):
            return {}
        return {self._pending: NewFile(content, 0o600)}

    def load(self, content: bytes | None = None, *, has_drafts: bool = False) -> Settings:
        """Return the settings in the file, or in `content` as if that were in it.

        With `has_drafts`, the drafts of the files that it names are read instead of these.

        Raises:
            ConfigError: the file has faults; the error has all of them.
        """
        if content is None:
            try:
                content = read_content(self.path.absolute())
            except ValueError as error:
                raise ConfigError([str(error)]) from None
        path = DraftPath(self.path) if has_drafts else self.path
        digest, included = _digest(content, path)  # First, so an edit meanwhile is a change.
        settings = load(path, content)
        tables = table_digests(content, included) if _is_compared(settings) else {}
        texts = _texts(path.absolute(), content, included, settings) if settings.cluster else {}
        if self.digest and os.path.exists(self._pending) and self.has(content):
            self._drop_spare()  # The file was repaired, and the next start must not undo that.
        self._read = digest
        self._tables_read = tables
        self._texts_read = texts
        return settings

    def mark_applied(self) -> None:
        """Record that the node now uses the settings that were loaded last."""
        self.digest = self._read
        self.tables = self._tables_read
        self.texts = self._texts_read

    def has(self, content: bytes) -> bool:
        """Return whether the file has this content now."""
        with suppress(ValueError):
            return read_content(self.path) == content
        return False

    def digest_now(self) -> bytes:
        """Return the digest of the file's current content; empty if it cannot be read."""
        with suppress(ValueError):
            return _digest(read_content(self.path), self.path)[0]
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

        This is done in one step if the folder allows it, and otherwise by overwriting the file. The
        file keeps its mode and owner, and a link its target.

        Raises:
            OSError: this has failed.
        """
        target = Path(os.path.realpath(self.path))
        try:
            with drafts(target, {target: NewFile.in_place_of(target, content)}) as made:
                made.commit()
        except OSError:  # The folder is read-only, the owner would change, or it is a mount.
            self._replace_in_place(target, content)
        self._drop_spare()

    def _replace_in_place(self, target: Path, content: bytes) -> None:
        """Overwrite the file. If a failure leaves it damaged, a spare copy stays for `recover`."""
        was_whole = not self._pending.exists()
        before = target.read_bytes()
        spare = {self._pending: NewFile(content, 0o600)}
        with suppress(OSError), drafts(self._pending, spare) as made:
            made.commit()
        try:
            _overwrite(target, content, or_else=before)
        except OSError as error:
            if not (was_whole and self.has(before)):
                raise
            self._drop_spare()
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            _overwrite(target, content, or_else=before)  # The spare may have had the last blocks.

    def _drop_spare(self) -> None:
        with suppress(OSError):
            self._pending.unlink()

    def back_up(self, number: int, other_folder: Path) -> Path:
        """Copy the file, which push `number` replaces, to a name next to it or in `other_folder`.

        Raises:
            OSError: neither copy can be written.
        """
        content = self.path.read_bytes()
        mode = self.path.stat().st_mode & 0o777
        beside = copy_of(self.path.absolute(), number)
        try:
            write_new(beside, NewFile(content, mode))
        except OSError:
            beside = copy_of(other_folder / self.path.name, number)
            write_new(beside, NewFile(content, mode))
        return beside


def _overwrite(path: Path, content: bytes, *, or_else: bytes | None = None) -> None:
    """Write `content` in place; if that fails, write `or_else` before the error is raised."""
    try:
        with os.fdopen(os.open(path, os.O_WRONLY), "wb") as file:
            file.write(content)
            file.truncate()
            file.flush()
            os.fsync(file.fileno())
    except OSError:
        if or_else is not None:
            _overwrite(path, or_else)
        raise


def _digest(content: bytes, path: Path) -> tuple[bytes, dict[str, bytes]]:
    """Return the digest of the file at `path` with `content`, and the included files in it.

    Both are empty if a part is unreadable.
    """
    with suppress(ValueError):
        included = read_shared(content, path.absolute().parent, read_content)
        return digest_of(content, included), included
    return b"", {}


def _texts(
    path: Path, content: bytes, shared: dict[str, bytes], settings: Settings
) -> dict[Path, bytes]:
    """Return `ConfigFile.texts`; the main file and the `shared` includes are already read."""
    folder = path.parent
    own = settings.node.own_file
    with suppress(ValueError):
        names = find([each for each in settings.include if not is_shared(each)], folder)
        names += [] if own is None else [str(own)]
        unshared = {name: read_content(folder / name) for name in names}
        texts = {path.name: content, **shared, **unshared}
        return {Path(str(folder / name)): text for name, text in texts.items()}
    return {}


def _is_compared(settings: Settings) -> bool:
    """Return whether the node compares its tables with those of other nodes.

    Pods get their files from one template, and differ for as long as a rolling update takes.
    """
    is_pod = settings.kubernetes is not None and settings.kubernetes.api is None
    return settings.cluster is not None and not settings.cluster.witness and not is_pod


def copy_of(path: Path, number: int) -> Path:
    """Return an unused path for the copy of the file that push `number` replaces."""
    place = first = path.with_name(f"{path.name}{COPY}{number}")
    for count in itertools.count(1):
        if not os.path.lexists(place):
            return place
        place = first.with_name(f"{first.name}-{count}")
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
