"""The backup file: its format, its encryption, and how it replaces an earlier backup.

    header   `MAGIC`, the version (2 bytes), a random salt (32), and a key check value (8)
    frames   each has a length (4 bytes), and that many bytes of AES-256-GCM

The cipher's key is derived from the operator's key and the salt. The nonce is the frame's number,
and the header is associated data, so frames cannot be dropped, moved or taken from another file. A
frame holds the letter of its `Section` and a record of `meshlb.wire.backup`. The last frame is
`END`, so truncation is noticed too. Numbers are big-endian.
"""

__lazy_modules__ = ["meshlb.admin.commands.invitations", "meshlb.config.stored_files"]

import enum
import glob
import os
import re
import secrets
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from hashlib import blake2b
from itertools import chain, count, islice, takewhile
from pathlib import Path
from typing import IO, Final

import click
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.admin.commands.invitations import InvitationFiles, unpack_files
from meshlb.cli.exit_codes import CommandUsageError
from meshlb.config.stored_files import migrated_files
from meshlb.errors import WireError
from meshlb.files.atomic_writes import fsync_directory, replacing
from meshlb.files.existence import file_exists
from meshlb.wire import backup
from meshlb.wire.codec import decode

MAGIC: Final = b"meshlb backup\n"
VERSION: Final = 1

_HEADER: Final = struct.Struct(f">{len(MAGIC)}sH32s8s")
_LENGTH_BYTES: Final = 4
_NONCE_BYTES: Final = 12

_DATE_IN_PATH = re.compile(r"(?:\d\d[-_.]\d\d[-_.]20\d\d|20\d\d[-_./]?[01]\d)[-_./:T\d]*")
"""Matches a date in a path, such as `31.01.2025` or `2025-01-31`, and any time after it."""


class Section(bytes, enum.Enum):
    """The kind of a frame's record. The first frame, and no other, is `CLUSTER`."""

    CLUSTER = b"c"
    """The keys for hashing session keys and for cookies, and the overrides, such as drains."""
    PINS = b"p"
    """A page of the stick table."""
    VALUES = b"v"
    """A page of the data of Redis clients."""
    FILES = b"f"
    """A chunk of the node's configuration files, packed as for `meshlb join`."""
    END = b"e"


class ArchiveError(click.ClickException):
    """A file is not a complete backup that this release can read with this key; exit code 1."""


def _derive_cipher(key: bytes, salt: bytes) -> tuple[AESGCM, bytes]:
    """Return the cipher of one file, and the 8 header bytes that detect a wrong key."""
    derived = blake2b(salt, key=key, person=b"meshlb-backup", digest_size=40).digest()
    return AESGCM(derived[:32]), derived[32:]


def write_frames(file: IO[bytes], key: bytes, frames: Iterable[tuple[bytes, bytes]]) -> None:
    """Write a complete backup; each of `frames` is a section and its record."""
    salt = os.urandom(32)
    cipher, key_check = _derive_cipher(key, salt)
    file.write(header := _HEADER.pack(MAGIC, VERSION, salt, key_check))
    for number, (section, record) in enumerate(chain(frames, [(Section.END, b"")])):
        ciphertext = cipher.encrypt(number.to_bytes(_NONCE_BYTES), section + record, header)
        file.writelines((len(ciphertext).to_bytes(_LENGTH_BYTES), ciphertext))
    file.flush()


def read_frames(file: IO[bytes], key: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the section and the record of each frame; raise `ArchiveError` at the first fault."""
    file.seek(0)
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size or not header.startswith(MAGIC):
        raise ArchiveError("not a file of `meshlb backup`")
    _, version, salt, key_check = _HEADER.unpack(header)
    if version != VERSION:
        raise ArchiveError(f"expected format {VERSION}, found {version}; use a later meshlb")
    cipher, expected_key_check = _derive_cipher(key, salt)
    if key_check != expected_key_check:
        raise ArchiveError("the backup was made with another key, or its first bytes are damaged")

    for number in count():
        damaged_error = ArchiveError(
            f"the backup is damaged or cut short after {file.tell():,} bytes"
        )
        size_bytes = int.from_bytes(file.read(_LENGTH_BYTES))
        if size_bytes > backup.PAGE_BYTES_MAX:
            raise damaged_error
        ciphertext = file.read(size_bytes)
        if len(ciphertext) < size_bytes:
            raise damaged_error
        try:
            frame = cipher.decrypt(number.to_bytes(_NONCE_BYTES), ciphertext, header)
        except InvalidTag:
            raise damaged_error from None
        # The first frame must be `CLUSTER`, and no other may be.
        if (frame[:1] == Section.CLUSTER) != (number == 0):
            raise damaged_error
        if frame == Section.END:
            break
        yield frame[:1], frame[1:]
    if file.read(1):
        raise ArchiveError("the backup is followed by other data")


def verify(file: IO[bytes], key: bytes) -> Counter[str]:
    """Read and check the whole backup, and raise `ArchiveError` if anything is wrong.

    Return the numbers of its overrides (under the key "orders"), pins, values (Redis keys) and
    files.
    """
    counts = Counter(orders=0, pins=0, values=0)
    try:
        for section, record in read_frames(file, key):
            if section == Section.CLUSTER:
                counts["orders"] = len(decode(backup.CLUSTER_CODEC.unpack(record).orders))
            elif section == Section.PINS:
                counts["pins"] += len(backup.PINS_CODEC.unpack(record))
            elif section == Section.VALUES:
                for value in backup.VALUES_CODEC.unpack(record).values:
                    backup.unpack_content(value.content)  # This raises if it is malformed.
                    counts["values"] += 1
            elif section != Section.FILES:
                raise ValueError("it has an unknown section")
        if files := read_config_files(file, key):
            counts["files"] = len(files.content)
    except (ValueError, WireError) as error:
        raise ArchiveError(f"this release cannot read the backup: {error}") from None
    return counts


def read_config_files(file: IO[bytes], key: bytes) -> InvitationFiles | None:
    """Return the node's configuration files, migrated to this release; None if there are none."""
    # The frames with the files directly follow the first frame.
    frames = islice(read_frames(file, key), 1, None)
    parts = [part for _, part in takewhile(lambda frame: frame[0] == Section.FILES, frames)]
    if not parts:
        return None
    files = unpack_files(b"".join(parts))
    contents = {name: content for name, (_, content) in files.content.items()}
    migrated = migrated_files(contents, main=files.config)
    return files._replace(
        content={name: (mode, migrated[name]) for name, (mode, _) in files.content.items()}
    )


def find_earlier_backup(path: Path) -> str | None:
    """Find a backup in the folder of `path`, or in a folder whose name differs only by a date."""
    folder_pattern = glob.escape(str(path.absolute().parent))
    folder_pattern = _DATE_IN_PATH.sub(lambda date: re.sub(r"\d", "[0-9]", date[0]), folder_pattern)
    for candidate in filter(os.path.isfile, glob.iglob(f"{folder_pattern}/*")):
        with suppress(OSError), open(candidate, "rb") as file:
            if file.read(len(MAGIC)) == MAGIC:
                return candidate
    return None


def refuse_to_overwrite_config(path: Path, key: bytes) -> None:
    """Raise an error if `path` is a backup with the configuration, which the new one lacks."""
    if path.is_file():
        with path.open("rb") as file, suppress(ArchiveError):
            if any(section == Section.FILES for section, _ in islice(read_frames(file, key), 2)):
                raise click.ClickException(
                    f"this backup would lack the configuration, so the earlier one, {path}, was"
                    " kept; add --folder, or choose another name"
                )


def refuse_to_overwrite_sessions(path: Path, key: bytes) -> None:
    """Raise an error unless the file at `path` is missing, empty, or a backup without sessions.

    Call this if the new backup has no sessions: neither pins nor Redis data. A cluster that has
    lost them all should not replace the backup that still has them.
    """
    if not file_exists(path) or not path.stat().st_size:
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
def atomic_replace(path: Path) -> Iterator[IO[bytes]]:
    """Yield a temporary file of mode 600; after the block, flush it and rename it to `path`."""
    if os.path.lexists(path) and not _is_replaceable(path):
        raise CommandUsageError(f"{path} exists, and is not an earlier backup; choose another name")
    # Other users may write to the folder, so they must not be able to guess this name.
    with replacing(path, path.with_name(f".{path.name}.{secrets.token_hex(8)}.partial")) as file:
        yield file
    with suppress(OSError):  # Not every folder can be read or flushed.
        fsync_directory(path.parent)


def _is_replaceable(path: Path) -> bool:
    """Return whether `path` is a regular file that is an earlier backup, or is empty."""
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(len(MAGIC)) in (MAGIC, b"")
