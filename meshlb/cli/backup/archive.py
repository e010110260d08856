"""The backup file: its format, its encryption, and how it replaces an earlier one.

    header   `MAGIC`, the version (2 bytes), a random salt (32), and a check of the key (8)
    frames   each a length (4 bytes), and so many bytes of AES-256-GCM

The cipher's key is derived from the operator's key and the salt. The nonce is the frame's number,
and the header is associated data, so frames cannot be dropped, moved or taken from another file. A
frame holds the letter of its `Section` and a record of `meshlb.wire.backup`. The last one is `END`,
so a cut is noticed too. Numbers are big-endian.
"""

import enum
import glob
import os
import re
import struct
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from itertools import chain, count, islice, takewhile
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

import click
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.cli.exit_codes import CommandUsageError
from meshlb.errors import WireError
from meshlb.wire import backup
from meshlb.wire.codec import decode

if TYPE_CHECKING:
    from meshlb.admin.commands.invitations import InvitationFiles

MAGIC: Final = b"meshlb backup\n"
VERSION: Final = 1

_HEADER: Final = struct.Struct(f">{len(MAGIC)}sH32s8s")
_LENGTH_BYTES: Final = 4
_NONCE_BYTES: Final = 12

_date = re.compile(r"(?:\d\d[-_.]\d\d[-_.]20\d\d|20\d\d[-_./]?[01]\d)[-_./:T\d]*")


class Section(bytes, enum.Enum):
    """The kind of a frame's record. The first frame, and no other, is `CLUSTER`."""

    CLUSTER = b"c"
    PINS = b"p"
    VALUES = b"v"
    FILES = b"f"
    """A part of the node's files, encoded as in an invitation."""
    END = b"e"


class ArchiveError(click.ClickException):
    """A file is not a whole backup that this release can read with this key; exit code 1."""


def _cipher(key: bytes, salt: bytes) -> tuple[AESGCM, bytes]:
    """Return the cipher of one file, and the 8 header bytes that detect a wrong key."""
    derived = blake2b(salt, key=key, person=b"meshlb-backup", digest_size=40).digest()
    return AESGCM(derived[:32]), derived[32:]


def write_frames(file: IO[bytes], key: bytes, frames: Iterable[tuple[bytes, bytes]]) -> None:
    """Write a whole backup."""
    salt = os.urandom(32)
    cipher, check = _cipher(key, salt)
    file.write(header := _HEADER.pack(MAGIC, VERSION, salt, check))
    for number, (section, record) in enumerate(chain(frames, [(Section.END, b"")])):
        sealed = cipher.encrypt(number.to_bytes(_NONCE_BYTES), section + record, header)
        file.writelines((len(sealed).to_bytes(_LENGTH_BYTES), sealed))
    file.flush()


def read_frames(file: IO[bytes], key: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the section and the record of each frame; raise `ArchiveError` at the first fault."""
    file.seek(0)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size or not header.startswith(MAGIC):
        raise ArchiveError("not a file of `meshlb backup`")
    _, version, salt, check = _HEADER.unpack(header)
    if version != VERSION:
        raise ArchiveError(f"expected format {VERSION}, found {version}; use a later meshlb")
    cipher, expected = _cipher(key, salt)
    if check != expected:
        raise ArchiveError("the backup was made with another key, or its first bytes are damaged")
    for number in count():
        damaged = ArchiveError(f"the backup is damaged or cut short after {file.tell():,} bytes")
        size_bytes = int.from_bytes(file.read(_LENGTH_BYTES))
        if size_bytes > backup.PAGE_BYTES_MAX or len(sealed := file.read(size_bytes)) < size_bytes:
            raise damaged
        try:
            frame = cipher.decrypt(number.to_bytes(_NONCE_BYTES), sealed, header)
        except InvalidTag:
            raise damaged from None
        if (frame[:1] == Section.CLUSTER) != (number == 0):
            raise damaged
        if frame == Section.END:
            break
        yield frame[:1], frame[1:]
    if file.read(1):
        raise ArchiveError("the backup is followed by other data")


def verify(file: IO[bytes], key: bytes) -> Counter[str]:
    """Count a whole backup's overrides, pins, values and files; or raise `ArchiveError`."""
    counts = Counter(orders=0, pins=0, values=0)
    try:
        for section, record in read_frames(file, key):
            if section == Section.CLUSTER:
                counts["orders"] = len(decode(backup.CLUSTER.unpack(record).orders))
            elif section == Section.PINS:
                counts["pins"] += len(backup.PINS.unpack(record))
            elif section == Section.VALUES:
                for value in backup.VALUES.unpack(record).values:
                    backup.unpack_content(value.content)
                    counts["values"] += 1
            elif section != Section.FILES:
                raise ValueError("it has an unknown section")
        if files := saved_files(file, key):
            counts["files"] = len(files.content)
    except (ValueError, WireError) as error:
        raise ArchiveError(f"this release cannot read the backup: {error}") from None
    return counts


def saved_files(file: IO[bytes], key: bytes) -> "InvitationFiles | None":
    """Return the node's files, if the backup has them; they follow its first frame."""
    frames = islice(read_frames(file, key), 1, None)
    parts = [part for _, part in takewhile(lambda frame: frame[0] == Section.FILES, frames)]
    if not parts:
        return None
    from meshlb.admin.commands.invitations import unpack_files  # It is slow to import.

    return unpack_files(b"".join(parts))


def earlier_backup(path: Path) -> str | None:
    """Find a backup in the folder of `path`, or in a folder that differs only by its date."""
    folders = glob.escape(str(path.absolute().parent))
    folders = _date.sub(lambda date: re.sub(r"\d", "[0-9]", date[0]), folders)
    for other in filter(os.path.isfile, glob.iglob(f"{folders}/*")):
        with suppress(OSError), open(other, "rb") as file:
            if file.read(len(MAGIC)) == MAGIC:
                return other
    return None


def check_has_no_files(path: Path, key: bytes) -> None:
    """Refuse to let a backup without the configuration replace one that has it."""
    if path.is_file():
        with path.open("rb") as file, suppress(ArchiveError):
            if any(section == Section.FILES for section, _ in islice(read_frames(file, key), 2)):
                raise click.ClickException(
                    f"this backup would lack the configuration, so the earlier one, {path}, was"
                    " kept; add --folder, or choose another name"
                )


def check_is_empty(path: Path, key: bytes) -> None:
    """Refuse to let a cluster that has lost all sessions replace the backup that still has them."""
    if not path.exists() or not path.stat().st_size:
        return
    with path.open("rb") as file, suppress(ArchiveError):
        counts = verify(file, key)
        if not counts["pins"] + counts["values"]:
            return
    raise click.ClickException(
        f"the cluster has no sessions, so the earlier backup {path} was kept; load it with"
        " `meshlb restore`, remove it, or choose another name"
    )


@contextmanager
def replacing(path: Path) -> Iterator[IO[bytes]]:
    """Yield a temporary file of mode 600; after the block, flush it and rename it to `path`."""
    if os.path.lexists(path) and not _is_replaceable(path):
        raise CommandUsageError(f"{path} exists, and is not an earlier backup; choose another name")
    descriptor, partial = tempfile.mkstemp(".partial", f".{path.name}.", path.parent)
    try:
        with open(descriptor, "wb") as file:
            yield file
            file.flush()
            os.fsync(descriptor)
        os.replace(partial, path)
    finally:
        Path(partial).unlink(missing_ok=True)
    with suppress(OSError):  # Not every folder can be read or flushed.
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)


def _is_replaceable(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(MAGIC)) in (MAGIC, b"")
