"""Remembers in `data_dir` which push a node has applied last, and which files that has brought.

A push is recognised by its random id, and not by its number. So what a node remembers from a former
cluster says nothing about the pushes of its present one.

The file `pushed` has the number and the digest, as release 0.10.0 reads and writes it. The file
`pushed-files` has all of `AppliedPush`, and is valid only while it agrees with `pushed`.
"""

import hashlib
import threading
from pathlib import Path
from typing import Final, NamedTuple, Self

import structlog

from meshlb.core.configuration.common_file import (
    MAIN_FILE_LABEL,
    AgreedFile,
    AttachedFile,
    PushedFile,
)
from meshlb.errors import StoreError
from meshlb.store.files import ClusterFile
from meshlb.wire.seal import ClusterLabel
from meshlb.wire.topics import PayloadCodec

_UNVERIFIED_PREFIX: Final = b"doubted "
"""The prefix of the saved digest while the last push is unverified."""

_REMEDY: Final = "remove it: the node then fetches the most recently pushed configuration"

_log = structlog.get_logger("meshlb.configuration")


class FileVersion(NamedTuple):
    """An attachment as one push has brought it."""

    digest: bytes
    """The SHA-256 of the content."""
    since_ms: int
    """See `AttachedFile.since_ms`."""

    @classmethod
    def of(cls, attached: AttachedFile) -> Self:
        """Return the version of an attachment."""
        return cls(hashlib.sha256(attached.content).digest(), attached.since_ms)


class AppliedPush(NamedTuple):
    """The last push that a node has written to its disk."""

    number: int
    digest: bytes
    idents: tuple[bytes, ...]
    """The id of the push, and then those of its ancestors; empty if 0.10.0 has applied it.

    A cluster that has lost most of its voters may have an ancestor in force again. That must not
    undo the later pushes.
    """
    attachments: dict[str, FileVersion]
    """The version of each attachment that this node got last, by its name.

    It also has `MAIN_FILE_LABEL` if the node has kept its main file when it applied the push.
    """

    @property
    def received_digest(self) -> bytes:
        """The digest of the last push whose main file this node has got; empty if there is none."""
        kept = self.attachments.get(MAIN_FILE_LABEL)
        return self.digest if kept is None else kept.digest


_NUMBER_CODEC: Final = PayloadCodec(tuple[int, bytes])
_APPLIED_CODEC: Final = PayloadCodec(AppliedPush)


def push_record_file(folder: Path, label: ClusterLabel) -> ClusterFile[tuple[int, bytes]]:
    """Return the file that holds the number and digest of the last applied push."""
    return ClusterFile(
        folder,
        "pushed",
        label,
        pack=_NUMBER_CODEC.pack,
        unpack=_NUMBER_CODEC.unpack,
        remedy=_REMEDY,
    )


def push_details_file(folder: Path, label: ClusterLabel) -> ClusterFile[AppliedPush]:
    """Return the file that also holds the id and the attachments of the last applied push."""
    return ClusterFile(
        folder,
        "pushed-files",
        label,
        pack=_APPLIED_CODEC.pack,
        unpack=_APPLIED_CODEC.unpack,
        remedy=_REMEDY,
    )


class PushRecord:
    """A node's record of the last push that it has applied.

    Attributes:
        applied: that push; its number is 0 if there was none.
        is_unverified: whether the cluster's last push may have been made with a stolen secret.
    """

    def __init__(self, folder: Path, label: ClusterLabel) -> None:
        """Keep the record in `folder`, for the cluster `label`; `load` reads it."""
        self._number_file = push_record_file(folder, label)
        self._details_file = push_details_file(folder, label)
        self._save_lock = threading.Lock()
        self.applied = AppliedPush(0, b"", (), {})
        self.is_unverified = False

    def load(self) -> bool:
        """Read the record, and return whether there is a usable one."""
        if (saved := _load_or_warn(self._number_file)) is None:
            return False
        number, digest = saved
        self.is_unverified = digest.startswith(_UNVERIFIED_PREFIX)
        self.applied = AppliedPush(number, digest.removeprefix(_UNVERIFIED_PREFIX), (), {})
        details = _load_or_warn(self._details_file)
        if details is not None and (details.number, details.digest) == self.applied[:2]:
            self.applied = details
        return True

    def mark_applied(self, agreed: AgreedFile, file: PushedFile) -> None:
        """Save that the node has applied `file`, the push in force in `agreed`. This blocks.

        Raises:
            StoreError: the record cannot be saved.
        """
        before = self.applied.attachments
        superseded = dict(file.superseded)
        # The node has not been given the superseded files, and keeps the versions that it had.
        attachments = {
            name: before[name] if name in superseded else FileVersion.of(attached)
            for name, attached in file.attachments.items()
            if name in before or name not in superseded
        }
        if MAIN_FILE_LABEL in superseded:
            attachments[MAIN_FILE_LABEL] = FileVersion(self.applied.received_digest, since_ms=0)
        idents = tuple(push.ident for push in agreed.lineage)
        self.applied = AppliedPush(agreed.number, file.digest, idents, attachments)
        self.save()

    def save(self) -> None:
        """Write the record, or raise `StoreError`. This blocks."""
        with self._save_lock:  # A push and a lockdown save in different threads.
            applied = self.applied
            prefix = _UNVERIFIED_PREFIX if self.is_unverified else b""
            self._number_file.save((applied.number, prefix + applied.digest))
            self._details_file.save(applied)


def _load_or_warn[T](file: ClusterFile[T]) -> T | None:
    """Return the saved value; None if the file is damaged, as the push is then fetched again."""
    try:
        return file.load()
    except StoreError as error:
        _log.warning(
            "cannot read the record of the last push; fetching the pushed configuration again",
            reason=str(error),
        )
        return None
