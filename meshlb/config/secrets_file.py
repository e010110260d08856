"""Writes a `secrets_file`: the copy of the keyring from which a node with an empty disk starts.

The keyring is the list of secrets with which the members of a cluster authenticate each other. The
file has one base64 secret on each line. While `meshlb keys rotate --stolen` is unfinished, a
comment in the file records that.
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

_THEFT_COMMENT: Final = re.compile(r"# Stolen, except for ([0-9a-f]{8})\. Waiting for:(.*)")


class Theft(NamedTuple):
    """The note of `meshlb keys rotate --stolen` that all secrets but one are stolen."""

    new_id: KeyId
    """The id of the new secret, which is the only one that is not stolen."""
    members: tuple[NodeName, ...] = ()
    """The members that must have the new secret before the stolen ones go; empty means all."""

    def __str__(self) -> str:
        return " ".join((f"# Stolen, except for {self.new_id.hex()}. Waiting for:", *self.members))


def comments_in(path: Path | None) -> list[str]:
    """Return the comment lines of a file; none if it is unreadable, which the loader reports."""
    with suppress(ValueError):
        text = text_of(path, read_content(path, open_to_read)) if path else ""
        return [line for line in text.splitlines() if line.startswith("#")]
    return []


def theft_note_in(path: Path | None) -> Theft | None:
    """Return the note that `keys rotate --stolen` has left in a file, or None."""
    for match in filter(None, map(_THEFT_COMMENT.fullmatch, comments_in(path))):
        return Theft(KeyId(bytes.fromhex(match[1])), tuple(map(NodeName, match[2].split())))
    return None


def with_secrets(path: Path, secrets: Sequence[bytes], theft: Theft | None = None) -> NewFile:
    """Return a new version of the file with these `secrets`, and with the note `theft` if given.

    The file's owner and mode stay, and so do the operator's comments.
    """
    operator_comments = [
        line for line in comments_in(path) if line != HEADER and not _THEFT_COMMENT.fullmatch(line)
    ]
    lines = [
        *(base64.b64encode(secret).decode() for secret in secrets),
        *operator_comments,
        HEADER,
        theft,
    ]
    return NewFile.in_place_of(path, "".join(f"{line}\n" for line in lines if line).encode())


def update(
    path: Path,
    change: Callable[[tuple[bytes, ...]], tuple[bytes, ...]],
    is_over: Callable[[Theft], bool],
    note_for: Callable[[tuple[bytes, ...]], Theft | None],
) -> tuple[bytes, ...]:
    """Replace the file's secrets with `change(secrets)`.

    The file may hold secrets that the node has not loaded yet. If it has a note from
    `keys rotate --stolen`, nothing is written until `is_over(note)` is true. Then
    `note_for(new_secrets)` returns the note to keep, or None to remove it.

    Returns:
        The secrets that the file has afterwards. It is not changed if its mode is read-only, or
        while the recovery from a theft is unfinished.

    Raises:
        OSError, ValueError: the file cannot be read or replaced.
    """
    old_secrets = tuple(read_secrets(path))
    theft = theft_note_in(path)
    new_secrets = change(old_secrets)
    status = path.stat()
    new_note = theft and note_for(new_secrets)
    should_write = (new_secrets, new_note) != (old_secrets, theft) and (
        theft is None or is_over(theft)
    )
    if not (should_write and status.st_mode & stat.S_IWUSR):
        return old_secrets

    new_file = with_secrets(path, new_secrets, new_note)
    try:
        _replace(path, new_file)
    except PermissionError:
        # Only root can give a file to another owner, so become its owner (-1). The group has to
        # stay, so that no other group gets to read the secrets.
        _replace(path, new_file._replace(owner=(-1, status.st_gid)))
    return new_secrets


def _replace(path: Path, new: NewFile) -> None:
    # Write a temporary file, and rename it to `path`.
    with drafts(path, {path: new}) as staged:
        staged.commit()
