"""Keeps the last ten pushed configurations, for `meshlb history` and `meshlb push --back-to`.

Each has a replicated value of its own, which a later push reuses. It holds the main file and the
included ones, but no certificates, user lists or credentials. An entry is valid only if the record
of pushes lists it as an ancestor; so after a theft, the history begins again.

Spec: protocol/spec/broadcast.md, B173.
"""

import zlib
from contextlib import suppress
from typing import Final, NamedTuple

from meshlb.cluster.values.replicated_values import ReplicatedValues
from meshlb.core.configuration.common_file import (
    AgreedFile,
    AttachedFile,
    EarlierPush,
    PushedFile,
    digest_of,
)
from meshlb.core.consensus.value import OWN_KEYS, Value
from meshlb.files.disk_threads import in_own_thread
from meshlb.model import NodeName
from meshlb.node.config.pushed_includes import included_in
from meshlb.wire.topics import PayloadCodec

KEY_PREFIX: Final = OWN_KEYS + b"earlier configuration "

PUSHES_MAX: Final = 10
"""How many configurations are kept, including the one in force. Each may have half a megabyte."""


class HistoryEntry(NamedTuple):
    """One pushed configuration."""

    number: int
    ident: bytes
    by: str
    at_ms: int
    goes_back_to: int
    packed: bytes
    """The main file and the included ones, as in `PushedFile.packed`."""
    is_compared: bool
    """Whether `changes` is known; it is not for a push of 0.10.0, or if the coordinator died."""
    changes: tuple[str, ...]
    """What the push has changed at the members, without secrets."""

    def files(self) -> tuple[bytes, dict[str, bytes]]:
        """Return the main file, and the included files by their names."""
        file = PushedFile(self.ident, self.packed, b"", self.by, NodeName(""))
        return file.content, included_in(file)


_CODEC: Final = PayloadCodec(HistoryEntry)


def _entry_for(agreed: AgreedFile, changes: tuple[str, ...] | None) -> HistoryEntry:
    """Return the entry for the push in force."""
    file = agreed.file
    assert file is not None
    included = {name: AttachedFile(content, 0) for name, content in included_in(file).items()}
    packed = PushedFile.of(
        file.ident, file.content, by=file.by, asked=file.asked, attachments=included
    ).packed
    return HistoryEntry(
        agreed.number,
        file.ident,
        file.by,
        agreed.at_ms,
        file.goes_back_to,
        packed,
        is_compared=changes is not None,
        changes=changes or (),
    )


def _entry_in(stored: Value | None, push: EarlierPush) -> HistoryEntry | None:
    """Return the entry in a value, if it is that of `push`."""
    with suppress(ValueError):
        if stored is not None and (entry := _CODEC.unpack(stored.data)).ident == push.ident:
            return entry
    return None


def _key_of(number: int) -> bytes:
    return KEY_PREFIX + b"%d" % (number % PUSHES_MAX)


class PushHistory:
    """Reads and writes the history. All methods raise `ValuesError` without a majority."""

    def __init__(self, values: ReplicatedValues) -> None:
        self._values = values

    async def add(self, agreed: AgreedFile, changes: tuple[str, ...] | None = None) -> None:
        """Store the push in force, if there is one; without `changes`, an existing entry stays."""
        if not agreed.lineage:
            return
        entry = await in_own_thread(_entry_for, agreed, changes)

        def store(stored: Value | None) -> tuple[Value | None, None]:
            if changes is None and _entry_in(stored, agreed.lineage[0]):
                return stored, None
            return Value(_CODEC.pack(entry), 0), None

        await self._values.change(_key_of(entry.number), store)

    async def entries(self, agreed: AgreedFile) -> list[HistoryEntry]:
        """Return the push in force and those before it, the latest first."""
        found = [await self._entry_of(push, agreed) for push in agreed.lineage[:PUSHES_MAX]]
        return [entry for entry in found if entry is not None]

    async def files_of(
        self, number: int, agreed: AgreedFile
    ) -> tuple[bytes, dict[str, bytes]] | None:
        """Return the main file and the included files of a push; None if they are not kept."""
        for push in agreed.lineage[:PUSHES_MAX]:
            if push.number == number and (entry := await self._entry_of(push, agreed)):
                with suppress(ValueError, zlib.error):
                    content, included = await in_own_thread(entry.files)
                    if digest_of(content, included) == push.digest:
                        return content, included
        return None

    async def _entry_of(self, push: EarlierPush, agreed: AgreedFile) -> HistoryEntry | None:
        value = await self._values.change(_key_of(push.number), lambda stored: (stored, stored))
        entry = _entry_in(value, push)
        if entry is None and push.number == agreed.number:
            return await in_own_thread(_entry_for, agreed, None)
        return entry
