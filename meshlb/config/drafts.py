"""Replaces several files atomically: all of them, or none.

A crash must not leave a new certificate with the old key. So each new content is first written to a
draft, a hidden temporary file next to its target. That proves that the disk has enough space, and
lets the caller validate the new files through a `DraftPath`. `commit` then writes a journal and
renames the drafts. After a crash, `recover` finishes the renames that the journal lists.

For example, the draft of `key.pem` is `.key.pem.1a2b3c4d.meshlb-new`.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from glob import escape, glob
from pathlib import Path, PosixPath
from typing import Final, NamedTuple

from meshlb.files.foreign_paths import is_trusted, open_to_read, target_to_write

DRAFT_SUFFIX: Final = ".meshlb-new"
"""The ending of every draft's name."""
OWN_DRAFT_SUFFIX: Final = f".{os.urandom(4).hex()}{DRAFT_SUFFIX}"
"""The ending of this process's drafts. Its random part tells them from leftovers of others."""

SET_ASIDE_SUFFIX: Final = f".gone{OWN_DRAFT_SUFFIX}"
"""The ending of an empty marker file, which says that a file will be renamed (`SetAside`)."""

JOURNAL_SUFFIX: Final = ".meshlb-files"
"""The ending of the journal's name; it lists which drafts are about to replace which files."""


TEMPORARY_SUFFIXES: Final = (DRAFT_SUFFIX, JOURNAL_SUFFIX)
"""The endings of files that an interruption may leave behind, and that nothing else uses."""

FOLDER_MODE: Final = 0o770
"""The mode of the folders that are created for drafts."""


class NewFile(NamedTuple):
    """The new content and attributes of a file."""

    content: bytes
    mode: int | None = None
    owner: tuple[int, int] | None = None
    """The user and group ids. For this and for `mode`, None means the system's default."""

    @classmethod
    def in_place_of(cls, path: Path, content: bytes, *, mode: int | None = None) -> NewFile:
        """Return a `NewFile` with the mode and owner of `path`.

        If `path` does not exist, the new file gets `mode` and the default owner.
        """
        try:
            status = path.stat()
        except FileNotFoundError:
            return cls(content, mode)
        # The setuid bit is dropped: when it was examined, `path` may have been another user's link
        # to a setuid program.
        return cls(content, status.st_mode & 0o777, (status.st_uid, status.st_gid))


class SetAside(NamedTuple):
    """A change that renames a file within its folder, instead of giving it new content.

    A symbolic link is renamed itself, and its target stays.
    """

    new_path: Path


FileChange = NewFile | SetAside


class DraftPath(PosixPath):
    """A path that shows its file as it will be after the commit: it opens the draft, if any.

    Paths that are derived from it, such as its parent and the files below, behave in the same way.
    """

    __slots__ = ()

    def __fspath__(self) -> str:
        """Return the path of the file's draft if it has one, and otherwise its own path."""
        plain_path = str(self)
        target = os.path.realpath(plain_path)
        draft = _hidden_sibling(target, OWN_DRAFT_SUFFIX)
        # For a file that will be set aside, this returns a draft that does not exist. So the file
        # already seems to be missing.
        return (
            draft
            if os.path.lexists(draft) or os.path.lexists(_hidden_sibling(target, SET_ASIDE_SUFFIX))
            else plain_path
        )


def names_in_folder(folder: Path) -> set[str]:
    """Return the names in a folder, or raise `OSError`.

    For a `DraftPath`, files that only have a draft are added, and files that will be set aside are
    left out.
    """
    names = set(os.listdir(folder))
    if not isinstance(folder, DraftPath):
        return names
    markers = {name for name in names if name.endswith(SET_ASIDE_SUFFIX)}
    # `name[1:]` removes the dot that hides a draft or a marker.
    drafted = {
        name[1:].removesuffix(OWN_DRAFT_SUFFIX)
        for name in names - markers
        if name.endswith(OWN_DRAFT_SUFFIX)
    }
    return (names | drafted) - {name[1:].removesuffix(SET_ASIDE_SUFFIX) for name in markers}


class Drafts:
    """A set of file changes that are staged as drafts and committed together; see `drafts`."""

    def __init__(self, journal_anchor: Path, files: Mapping[Path, FileChange]) -> None:
        """Prepare to change `files`; the journal will be next to the file `journal_anchor`."""
        self._journal_anchor = journal_anchor.absolute()
        self.files = files
        self._created_folders: list[Path] = []
        """The folders that were created for the drafts, the innermost last."""
        self._target_by_draft: dict[str, str] = {}
        """The file that each draft replaces. Links are followed only once, as they may change."""
        self._new_name_by_path: dict[str, str] = {}
        """The new path of each file that will be set aside."""

    def __bool__(self) -> bool:
        return bool(self.files)

    def write(self) -> None:
        """Write all drafts. Missing folders are created, if they are below the journal's folder.

        Raises:
            OSError: a draft cannot be written; the error has the path of its target.
        """
        for path, change in self.files.items():
            try:
                if isinstance(change, SetAside):
                    self._new_name_by_path[str(path)] = str(change.new_path)
                    write_new(Path(_hidden_sibling(str(path), SET_ASIDE_SUFFIX)), NewFile(b""))
                    continue

                self._make_folder(path.parent, change.owner)
                # This resolves links; as root, it refuses one into a folder that the link's owner
                # may not write to.
                target = target_to_write(path)
                draft = Path(_hidden_sibling(target, OWN_DRAFT_SUFFIX))
                self._target_by_draft[str(draft)] = target
                # Remove the drafts of this file that other processes have left behind. Spare our
                # own: the glob for `token` also finds the draft of `token.old`.
                for leftover in draft.parent.glob(
                    f"{escape(draft.name.removesuffix(OWN_DRAFT_SUFFIX))}.*{DRAFT_SUFFIX}"
                ):
                    if str(leftover) not in self._target_by_draft:
                        leftover.unlink(missing_ok=True)
                write_new(draft, change)
            except OSError as error:
                error.filename = str(path)
                raise

    def _make_folder(self, folder: Path, owner: tuple[int, int] | None) -> None:
        """Create `folder` and its missing parents, if it is below the journal's folder."""
        if self._journal_anchor.parent in folder.parents and not folder.exists():
            self._make_folder(folder.parent, owner)
            target_to_write(folder)  # Called for its check: it raises if a link is not safe.
            folder.mkdir(mode=FOLDER_MODE)
            self._created_folders.append(folder)
            if owner is not None:  # Root creates it for a node, which has to write pushes there.
                descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    if not os.listdir(descriptor):  # If not empty, it was swapped for another.
                        os.fchown(descriptor, *owner)
                        os.fchmod(descriptor, os.fstat(descriptor).st_mode | FOLDER_MODE)
                finally:
                    os.close(descriptor)

    def commit(self) -> None:
        """Replace the files with their drafts.

        Raises:
            OSError: the commit has failed. Either nothing has changed, or `recover` has to finish
                it.
        """
        renames = self._target_by_draft | self._new_name_by_path
        if len(renames) > 1:  # A single rename is atomic, and needs no journal.
            journal = _hidden_sibling(target_to_write(self._journal_anchor), JOURNAL_SUFFIX)
            journal_draft = _hidden_sibling(journal, OWN_DRAFT_SUFFIX)
            write_new(Path(journal_draft), NewFile(json.dumps(renames).encode(), 0o600))
            _rename_and_sync({journal_draft: journal})
        _rename_and_sync(renames)
        recover(self._journal_anchor)  # All renames are done, so this only removes the journal.

    def clean_up(self) -> None:
        """Finish a commit that has begun, then remove the remaining drafts and empty folders."""
        with suppress(OSError):
            recover(self._journal_anchor)
        for draft in (
            *self._target_by_draft,
            *(_hidden_sibling(path, SET_ASIDE_SUFFIX) for path in self._new_name_by_path),
        ):
            with suppress(OSError):
                os.unlink(draft)
        for folder in reversed(self._created_folders):
            with suppress(OSError):  # It is no longer empty.
                folder.rmdir()


@contextmanager
def drafts(journal_anchor: Path, files: Mapping[Path, NewFile]) -> Iterator[Drafts]:
    """Write and yield drafts of `files`, which are removed at the end unless `commit` was called.

    The journal is written next to the file `journal_anchor`, where `recover` finds it if given that
    path.

    Raises:
        OSError: a draft cannot be written; then none is left.
    """
    staged = Drafts(journal_anchor, files)
    try:
        staged.write()
        yield staged
    finally:
        staged.clean_up()


def recover(journal_anchor: Path) -> None:
    """Complete an interrupted `commit`, if there is a journal next to the file `journal_anchor`.

    Root ignores another user's journal, which could name any files. That user could also rename one
    of root's files to the journal, so only files with a draft are touched.

    Raises:
        OSError: the commit cannot be completed.
    """
    journal = Path(_hidden_sibling(os.path.realpath(str(journal_anchor)), JOURNAL_SUFFIX))
    with suppress(FileNotFoundError), open_to_read(journal) as file:
        # `is_trusted` accepts only root and this process's own user.
        if os.geteuid() != 0 or is_trusted(os.fstat(file.fileno()).st_uid):
            _rename_and_sync(
                {old: new for old, new in json.load(file).items() if _is_valid_rename(old, new)}
            )
            journal.unlink()


def _is_valid_rename(old: str, new: str) -> bool:
    """Return whether a journal's rename from `old` to `new` is one that `commit` could have listed.

    Both must be in one folder, and `old` must be a draft of `new` or have a marker to be set aside.
    """
    if os.path.dirname(old) != os.path.dirname(new):
        return False
    is_draft = old.startswith(_hidden_sibling(new, ".")) and old.endswith(DRAFT_SUFFIX)
    return is_draft or (
        new.startswith(old) and any(glob(f"{escape(_hidden_sibling(old, '.'))}*{DRAFT_SUFFIX}"))
    )


def write_new(path: Path, new_file: NewFile) -> None:
    """Write a file in place of any existing one, and sync it to the disk.

    Raises:
        OSError: the file cannot be written.
    """
    with suppress(FileNotFoundError):
        path.unlink()
    # A file that is to get a certain mode stays private until it has its owner and that mode.
    mode = 0o666 if new_file.mode is None else 0o600
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(new_file.content)
        file.flush()
        status = os.fstat(descriptor)
        if new_file.owner is not None and new_file.owner != (status.st_uid, status.st_gid):
            os.fchown(descriptor, *new_file.owner)
        if new_file.mode is not None:
            os.fchmod(descriptor, new_file.mode)
        os.fsync(descriptor)


def _hidden_sibling(path: str, ending: str) -> str:
    """Return the path of a hidden file next to `path`: `dir/name` gives `dir/.name` + `ending`."""
    folder, name = os.path.split(path)
    return os.path.join(folder, f".{name}{ending}")


def _rename_and_sync(renames: Mapping[str, str]) -> None:
    """Rename each key of `renames` to its value, within one folder, and sync the folders."""
    for folder in dict.fromkeys(map(os.path.dirname, renames.values())):
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for source, target in renames.items():
                if os.path.dirname(target) == folder:
                    source_name = os.path.basename(source)
                    target_name = os.path.basename(target)
                    with suppress(FileNotFoundError):  # An earlier attempt has renamed it.
                        os.replace(
                            source_name, target_name, src_dir_fd=descriptor, dst_dir_fd=descriptor
                        )
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
