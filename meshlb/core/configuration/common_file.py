"""The configuration file that all nodes share, and how they agree on it.

Suppose an operator pushes a new file to one node. The file is first `proposed` in `AgreedFile`, a
replicated value. Every node tries it out, and then it is `accepted` or `dropped`. Whichever of
these happens first is final, so a node that dies in the middle leaves nothing undecided.

Times are in milliseconds since 1970, by the clock that all members share.

Spec: protocol/spec/broadcast.md, B19 to B21.
"""

import hashlib
import hmac
import posixpath
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields, replace
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgpack

from meshlb.model import NodeName
from meshlb.records import dataclass

FILE_BYTES_MAX: Final = 4 << 20
"""The largest configuration file; a larger one is refused. Thousands of routes and backends fit."""

PACKED_BYTES_MAX: Final = 500_000
"""The largest compressed size of a file, including those attached to it.

The file in force and a proposed one fit into one value. Each can have some 50,000 backends, or 150
certificates.
"""

EARLIER_MAX: Final = 64
"""The most digests of earlier files that are kept; an older file looks like a manual edit."""

REPLACED_MAX: Final = 1_024
"""The most replaced contents of single files that are remembered; an older one is taken as new."""

SIGNATURE_BYTES: Final = 8
"""Half of the identifier of a push."""

MAIN: Final = "the main file"
"""The name of the configuration itself among the files of a push."""


class AttachedFile(NamedTuple):
    """A file that is attached to the configuration."""

    content: bytes
    since_ms: int
    """Since when all nodes have had this content."""


class PushedFile(NamedTuple):
    """The content of a pushed file, and its origin."""

    ident: bytes
    """The id of the push: 8 random bytes, then the 8-byte signature that `signed` adds."""
    packed: bytes
    """The compressed content, followed by the attached files, if there are any.

    They are a map, keyed by the names that the configuration uses. Releases up to 0.2.0.dev0 ignore
    the map.
    """
    digest: bytes
    by: str
    """The user that pushed the file, for operators to see."""
    asked: NodeName
    """The node that received the push."""
    unknown: tuple[Any, ...] = ()
    """The trailing fields of later releases."""

    @classmethod
    def of(
        cls,
        ident: bytes,
        content: bytes,
        *,
        by: str,
        asked: NodeName,
        beside: Mapping[str, AttachedFile] = MappingProxyType({}),
        included: Iterable[str] = (),
    ) -> "PushedFile":
        """Compress `content`, and the files attached to it, of which some may be `included`.

        Raises:
            ValueError: they are too large.
        """
        packed = zlib.compress(content)
        others = b""
        if beside:
            others = msgpack.packb(dict(beside))
            packed += zlib.compress(others)
        if max(len(content), len(others)) > FILE_BYTES_MAX or len(packed) > PACKED_BYTES_MAX:
            among = f" and the {len(beside)} sent with it have {len(others):,}" if beside else ""
            raise ValueError(
                f"the file has {len(content):,} bytes{among}, {len(packed):,} when compressed; the"
                f" limits are {FILE_BYTES_MAX:,} and {PACKED_BYTES_MAX:,}"
            )
        parts = {name: beside[name].content for name in included}
        return cls(ident, packed, digest_of(content, parts), by, asked)

    def signed(self, secret: bytes) -> "PushedFile":
        """Put a signature into `ident`, as releases up to 0.5.0 would drop a field of its own."""
        drawn = self.ident[:SIGNATURE_BYTES]
        signature = hmac.digest(secret, b"meshlb push" + drawn + self.packed, "sha256")
        return self._replace(ident=drawn + signature[:SIGNATURE_BYTES])

    @property
    def content(self) -> bytes:
        return zlib.decompressobj().decompress(self.packed, FILE_BYTES_MAX)

    @property
    def beside(self) -> dict[str, AttachedFile]:
        """The attached files, by their names."""
        first = zlib.decompressobj()
        first.decompress(self.packed, FILE_BYTES_MAX + 1)
        if not first.unused_data:
            return {}
        others = zlib.decompressobj().decompress(first.unused_data, FILE_BYTES_MAX)
        return {name: AttachedFile(*each) for name, each in msgpack.unpackb(others).items()}

    def fingerprints(self) -> dict[bytes, str]:
        """Return the name of each file, by a digest of its name and content."""
        files = {posixpath.normpath(name): each.content for name, each in self.beside.items()}
        named = {digest_of(b"", {name: files[name]})[:16]: name for name in sorted(files)}
        return {digest_of(self.content)[:16]: MAIN, **named}

    def changes_from(self, other: "PushedFile | None") -> dict[bytes, str]:
        """Return the `fingerprints` that `other` lacks."""
        same = {} if other is None else other.fingerprints()
        return {key: name for key, name in self.fingerprints().items() if key not in same}


def digest_of(content: bytes, included: Mapping[str, bytes] = MappingProxyType({})) -> bytes:
    """Return the digest that identifies a file together with those that it includes.

    If there are none, `sha256sum` prints the same one in hexadecimal.
    """
    digest = hashlib.sha256(content)
    for name in sorted(included):
        digest.update(b"\0" + name.encode() + b"\0" + hashlib.sha256(included[name]).digest())
    return digest.digest()


@dataclass(frozen=True, slots=True)
class AgreedFile:
    """The file that the nodes have agreed on; with the number 0, none was pushed yet."""

    number: int = 0
    """How many files have been applied, including this one."""
    file: PushedFile | None = None
    """The file in force; None before the first push, and after `withdrawn`."""
    at_ms: int = 0
    """Since when it has been in force."""
    proposed: PushedFile | None = None
    """The file that nodes are trying out."""
    until_ms: int = 0
    """When the proposed file is dropped, unless it has been applied by then."""
    earlier: tuple[bytes, ...] = ()
    """The digests of the files that were in force before, the latest first."""
    replaced: tuple[bytes, ...] = ()
    """The fingerprints of single files that pushes have replaced or removed, the latest first."""
    unknown: tuple[tuple[str, Any], ...] = ()
    """The (key, value) pairs that a later release has added; `pack` writes them back."""

    def outdated_in(self, file: PushedFile) -> list[str]:
        """Return the names of the files that this push would revert to already replaced content."""
        return [name for key, name in file.changes_from(self.file).items() if key in self.replaced]

    def is_outdated(self, file: PushedFile) -> bool:
        """Return whether `file`, or a part of it, was in force, and a push has replaced it."""
        counts = self.file is not None and self.file.digest == file.digest
        return (file.digest in self.earlier and not counts) or bool(self.outdated_in(file))


_NAMES: Final = tuple(each.name for each in fields(AgreedFile) if each.name != "unknown")


def pack(agreed: AgreedFile) -> bytes:
    """Serialize the record with MessagePack."""
    known = {name: getattr(agreed, name) for name in _NAMES}
    files = {"file": _row(agreed.file), "proposed": _row(agreed.proposed)}
    packed: bytes = msgpack.packb(known | files | dict(agreed.unknown))
    return packed


def unpack(data: bytes) -> AgreedFile:
    """Return the value from its bytes; fields added by later releases are kept for `pack`."""
    known: dict[str, Any] = msgpack.unpackb(data)
    return AgreedFile(
        number=known["number"],
        file=_file(known["file"]),
        at_ms=known["at_ms"],
        proposed=_file(known["proposed"]),
        until_ms=known["until_ms"],
        earlier=tuple(known["earlier"]),
        replaced=tuple(known.get("replaced", ())),  # Releases up to 0.4.0 drop it.
        unknown=tuple(each for each in known.items() if each[0] not in _NAMES),
    )


def _row(file: PushedFile | None) -> tuple[Any, ...] | None:
    return None if file is None else (*file[:-1], *file.unknown)


def _file(row: list[Any] | None) -> PushedFile | None:
    known = PushedFile._fields.index("unknown")
    return None if row is None else PushedFile._make((*row[:known], tuple(row[known:])))


def proposed(
    agreed: AgreedFile,
    file: PushedFile,
    *,
    now_ms: int,
    until_ms: int,
    is_live: Callable[[NodeName], bool],
) -> AgreedFile | None:
    """Have nodes try `file` out; return None while the push of another file is going on."""
    other = agreed.proposed
    is_on_trial = other is not None and now_ms < agreed.until_ms and is_live(other.asked)
    if is_on_trial and other != file:
        return None
    return replace(agreed, proposed=file, until_ms=until_ms)


def accepted(agreed: AgreedFile, ident: bytes, now_ms: int) -> AgreedFile | None:
    """Apply the proposed file; return None if it was dropped before."""
    file = agreed.proposed
    if file is None or file.ident != ident:
        return None
    before = () if agreed.file is None else (agreed.file.digest,)
    earlier = tuple(dict.fromkeys((*before, *agreed.earlier)))[:EARLIER_MAX]
    gone = {} if agreed.file is None else agreed.file.changes_from(file)
    replaced = tuple(dict.fromkeys((*gone, *agreed.replaced)))[:REPLACED_MAX]
    return AgreedFile(
        agreed.number + 1, file, now_ms, earlier=earlier, replaced=replaced, unknown=agreed.unknown
    )


def dropped(agreed: AgreedFile, ident: bytes) -> AgreedFile:
    """Drop the proposed file, unless it has already been applied."""
    if agreed.proposed is None or agreed.proposed.ident != ident:
        return agreed
    return replace(agreed, proposed=None, until_ms=0)


def is_still_run(pushed: bytes, *, own: bytes, others: Sequence[bytes]) -> bool:
    """Return whether a node should give up its `own` file for the `pushed` one, by their digests.

    `others` are the files now in force at the members that once applied that push. Their majority
    decides. In a tie the node keeps its file if one of them runs that too.
    """
    lead = 2 * others.count(pushed) - len(others)
    return lead > 0 or (lead == 0 and own not in others)


def withdrawn(agreed: AgreedFile, unstolen: bytes | None) -> AgreedFile:
    """Forget all pushes after a secret was stolen, unless `unstolen` signed the file in force."""
    file = agreed.file
    if file and unstolen and hmac.compare_digest(file.signed(unstolen).ident, file.ident):
        return agreed
    return AgreedFile(agreed.number, proposed=agreed.proposed, until_ms=agreed.until_ms)
