"""Writes a `secrets_file`: the copy of the keyring from which a node with an empty disk starts.

It has one base64 secret on each line. A comment records a pending `keys rotate --stolen`; releases
up to 0.4.1 skip it like any other comment.
"""

import base64
import re
import stat
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from meshlb.config.drafts import NewFile, drafts
from meshlb.config.loader import read_content, read_secrets
from meshlb.files.foreign_paths import open_to_read
from meshlb.model import KeyId, NodeName
from meshlb.text.saved_files import text_of

HEADER: Final = "# `meshlb keys rotate` updates this file."

_THEFT: Final = re.compile(r"# Stolen, except for ([0-9a-f]{8})\. Waiting for:(.*)")


class Theft(NamedTuple):
    """The note of `meshlb keys rotate --stolen` that all secrets but one are stolen."""

    new_id: KeyId
    members: tuple[NodeName, ...] = ()
    """The members that must have the new secret before the stolen ones are dropped; () is all."""

    def __str__(self) -> str:
        return " ".join((f"# Stolen, except for {self.new_id.hex()}. Waiting for:", *self.members))


def comments_in(path: Path | None) -> list[str]:
    """Return the comments in a file; the loader reports if it cannot be read."""
    with suppress(ValueError):
        text = text_of(path, read_content(path, open_to_read)) if path else ""
        return [line for line in text.splitlines() if line.startswith("#")]
    return []


def theft_in(path: Path | None) -> Theft | None:
    """Return the note that `keys rotate --stolen` has left in a file, or None."""
    for found in filter(None, map(_THEFT.fullmatch, comments_in(path))):
        return Theft(KeyId(bytes.fromhex(found[1])), tuple(map(NodeName, found[2].split())))
    return None


def with_secrets(path: Path, secrets: Sequence[bytes], theft: Theft | None = None) -> NewFile:
    """Return the file with other secrets; its owner, its mode and the operator's comments stay."""
    kept = [line for line in comments_in(path) if line != HEADER and not _THEFT.fullmatch(line)]
    lines = [*(base64.b64encode(each).decode() for each in secrets), *kept, HEADER, theft]
    return NewFile.in_place_of(path, "".join(f"{line}\n" for line in lines if line).encode())


def update(
    path: Path,
    change: Callable[[tuple[bytes, ...]], tuple[bytes, ...]],
    is_over: Callable[[Theft], bool],
    note_for: Callable[[tuple[bytes, ...]], Theft | None],
) -> tuple[bytes, ...]:
    """Replace the file's secrets, some of which may await a reload, with `change(secrets)`.

    If the file has a note from `keys rotate --stolen`, write nothing until `is_over(note)` is true.
    Then `note_for(new_secrets)` returns the note to keep, or None to remove it.

    Returns:
        The secrets in the file. It stays as it is if its mode is read-only, or during a theft.

    Raises:
        OSError, ValueError: the file cannot be read or replaced.
    """
    listed = tuple(read_secrets(path))
    theft = theft_in(path)
    wanted = change(listed)
    about = path.stat()
    note = theft and note_for(wanted)
    is_due = (wanted, note) != (listed, theft) and (theft is None or is_over(theft))
    if not (is_due and about.st_mode & stat.S_IWUSR):
        return listed
    new = with_secrets(path, wanted, note)
    try:
        _replace(path, new)
    except PermissionError:  # Only root can give a file away. No other group may get to read it.
        _replace(path, new._replace(owner=(-1, about.st_gid)))
    return wanted


def _replace(path: Path, new: NewFile) -> None:
    with drafts(path, {path: new}) as made:
        made.commit()
