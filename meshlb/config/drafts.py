"""Replaces several files together: all of them, or none.

A crash must not leave a new certificate with the old key. So each new content is first written to a
hidden *draft* next to its file, which proves that the disk has room, and can be checked through a
`DraftPath`. `commit` then writes a journal and renames the drafts; `recover` finishes after a
crash.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from glob import escape, glob
from pathlib import Path, PosixPath
from typing import Final, NamedTuple

from meshlb.files.foreign_paths import is_trusted, open_to_read, target_to_write

NEW: Final = ".meshlb-new"
DRAFT: Final = f".{os.urandom(4).hex()}{NEW}"
"""All drafts end in `NEW`. This process's end in `DRAFT`, which tells them from leftovers."""

GONE: Final = f".gone{DRAFT}"
"""The suffix of an empty marker, which says that its file will be renamed (see `SetAside`)."""

JOURNAL: Final = ".meshlb-files"
"""The ending of the journal's name; it lists which drafts are about to replace which files."""


LEFT_OVER: Final = (NEW, JOURNAL)
"""The endings of files that an interruption may leave behind, and that nothing else uses."""

FOLDER_MODE: Final = 0o770


class NewFile(NamedTuple):
    """The new content and attributes of a file."""

    content: bytes
    mode: int | None = None
    owner: tuple[int, int] | None = None
    """The user and the group; None: the system's defaults, as for the mode."""

    @classmethod
    def in_place_of(cls, path: Path, content: bytes, *, mode: int | None = None) -> "NewFile":
        """Return a `NewFile` with the mode and owner of `path`, or with `mode` if it is missing."""
        try:
            about = path.stat()
        except FileNotFoundError:
            return cls(content, mode)
        # No setuid bit: for a moment, `path` may have been another user's link to a program.
        return cls(content, about.st_mode & 0o777, (about.st_uid, about.st_gid))


class SetAside(NamedTuple):
    """A new name for a file in its folder. A link is renamed itself, and its target stays."""

    to: Path


FileChange = NewFile | SetAside


class DraftPath(PosixPath):
    """A path that is read as its draft, while there is one.

    Paths that are derived from it, such as its parent and the files below, behave in the same way.
    """

    __slots__ = ()

    def __fspath__(self) -> str:
        """Return the path of the content."""
        place = str(self)
        target = os.path.realpath(place)
        draft = _beside(target, DRAFT)
        # A file that will be set aside has no draft, so it already seems to be missing.
        return draft if os.path.lexists(draft) or os.path.lexists(_beside(target, GONE)) else place


def names_in_folder(folder: Path) -> set[str]:
    """Return the names in a folder, or raise `OSError`; for a `DraftPath`, its future names."""
    names = set(os.listdir(folder))
    if not isinstance(folder, DraftPath):
        return names
    marks = {name for name in names if name.endswith(GONE)}
    new = {name[1:].removesuffix(DRAFT) for name in names - marks if name.endswith(DRAFT)}
    return (names | new) - {name[1:].removesuffix(GONE) for name in marks}


class Drafts:
    """The drafts of some files; see `drafts`."""

    def __init__(self, first: Path, files: Mapping[Path, FileChange]) -> None:
        """Prepare to change `files`; the journal will be written next to `first`."""
        self._first = first.absolute()
        self._files = files
        self._folders: list[Path] = []
        """The folders that were created for the drafts, the innermost last."""
        self._places: dict[str, str] = {}
        """The file that each draft replaces. Links are followed only once, as they may change."""
        self._set_aside: dict[str, str] = {}

    def __bool__(self) -> bool:
        return bool(self._files)

    def write(self) -> None:
        """Write all drafts, and create missing folders below that of the first file.

        Raises:
            OSError: one of them cannot be written; the error has its path.
        """
        for path, new in self._files.items():
            try:
                if isinstance(new, SetAside):
                    self._set_aside[str(path)] = str(new.to)
                    write_new(Path(_beside(str(path), GONE)), NewFile(b""))
                    continue
                self._make_folder(path.parent, new.owner)
                place = target_to_write(path)
                draft = Path(_beside(place, DRAFT))
                self._places[str(draft)] = place
                for left in draft.parent.glob(f"{escape(draft.name.removesuffix(DRAFT))}.*{NEW}"):
                    if str(left) not in self._places:  # The glob for `token` finds `token.old` too.
                        left.unlink(missing_ok=True)
                write_new(draft, new)
            except OSError as error:
                error.filename = str(path)
                raise

    def _make_folder(self, folder: Path, owner: tuple[int, int] | None) -> None:
        if self._first.parent in folder.parents and not folder.exists():
            self._make_folder(folder.parent, owner)
            target_to_write(folder)
            folder.mkdir(mode=FOLDER_MODE)
            self._folders.append(folder)
            if owner is not None:  # Root creates it for a node, which has to write pushes there.
                descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
                try:
                    if not os.listdir(descriptor):  # Otherwise somebody has exchanged it.
                        os.fchown(descriptor, *owner)
                        os.fchmod(descriptor, os.fstat(descriptor).st_mode | FOLDER_MODE)
                finally:
                    os.close(descriptor)

    def commit(self) -> None:
        """Replace the files with their drafts.

        Raises:
            OSError: this has failed; nothing has changed, or `recover` has to be called.
        """
        places = self._places | self._set_aside
        if len(places) > 1:
            journal = _beside(target_to_write(self._first), JOURNAL)
            draft = _beside(journal, DRAFT)
            write_new(Path(draft), NewFile(json.dumps(places).encode(), 0o600))
            _take_places({draft: journal})
        _take_places(places)
        recover(self._first)

    def clean_up(self) -> None:
        """Finish a commit that has begun, then remove the remaining drafts and empty folders."""
        with suppress(OSError):
            recover(self._first)
        for draft in (*self._places, *(_beside(each, GONE) for each in self._set_aside)):
            with suppress(OSError):
                os.unlink(draft)
        for folder in reversed(self._folders):
            with suppress(OSError):  # It is no longer empty.
                folder.rmdir()


@contextmanager
def drafts(first: Path, files: Mapping[Path, NewFile]) -> Iterator[Drafts]:
    """Yield drafts of `files`, which are removed at the end unless `commit` was called.

    The journal is written next to `first`, where `recover(first)` finds it.

    Raises:
        OSError: one of them cannot be written; then there are none.
    """
    made = Drafts(first, files)
    try:
        made.write()
        yield made
    finally:
        made.clean_up()


def recover(first: Path) -> None:
    """Complete a `commit` that was interrupted, if there was one.

    Root ignores another user's journal, which could name any files. That user could also rename one
    of root's files to the journal, so only files with a draft are touched.

    Raises:
        OSError: this has failed.
    """
    journal = Path(_beside(os.path.realpath(str(first)), JOURNAL))
    with suppress(FileNotFoundError), open_to_read(journal) as file:
        if os.geteuid() != 0 or is_trusted(os.fstat(file.fileno()).st_uid):
            _take_places({old: new for old, new in json.load(file).items() if _is_due(old, new)})
            journal.unlink()


def _is_due(old: str, new: str) -> bool:
    """Return whether `old` is a draft of `new`, or is marked to be set aside in its folder."""
    if os.path.dirname(old) != os.path.dirname(new):
        return False
    is_draft = old.startswith(_beside(new, ".")) and old.endswith(NEW)
    return is_draft or (new.startswith(old) and any(glob(f"{escape(_beside(old, '.'))}*{NEW}")))


def write_new(path: Path, new: NewFile) -> None:
    """Write a file in place of any existing one, and sync it to the disk.

    Raises:
        OSError: this has failed.
    """
    with suppress(FileNotFoundError):
        path.unlink()
    mode = 0o666 if new.mode is None else 0o600
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    with os.fdopen(descriptor, "wb") as file:
        file.write(new.content)
        file.flush()
        about = os.fstat(descriptor)
        if new.owner is not None and new.owner != (about.st_uid, about.st_gid):
            os.fchown(descriptor, *new.owner)
        if new.mode is not None:
            os.fchmod(descriptor, new.mode)
        os.fsync(descriptor)


def _beside(place: str, ending: str) -> str:
    folder, name = os.path.split(place)
    return os.path.join(folder, f".{name}{ending}")


def _take_places(places: Mapping[str, str]) -> None:
    """Rename drafts, each within its folder, and sync that to the disk."""
    for folder in dict.fromkeys(map(os.path.dirname, places.values())):
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for draft, place in places.items():
                if os.path.dirname(place) == folder:
                    old = os.path.basename(draft)
                    new = os.path.basename(place)
                    with suppress(FileNotFoundError):  # It was renamed before.
                        os.replace(old, new, src_dir_fd=descriptor, dst_dir_fd=descriptor)
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
