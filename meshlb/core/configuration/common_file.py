"""The replicated record through which all nodes agree on a pushed configuration file.

Suppose an operator pushes a new file to one node. That node writes it as a proposal into
`AgreedFile`, a value that the cluster replicates by consensus (`propose_push`). Every node tries
the file out, and then the proposal is committed (`commit_push`) or aborted (`abort_push`).
Whichever of these happens first is final, so a node that dies in the middle leaves nothing
undecided.

The committed file is the cluster's configuration, on which every node converges. A node that has
applied it, and then reloads other files, notes that in the record (`note_superseded`). Those files
bind no node until a push replaces them.

The functions here compute the next record; `node.config` does the I/O. Times are in milliseconds
since 1970, by the clock that all members share.

Spec: protocol/spec/broadcast.md, B19 to B21, and B170 to B173.
"""

import hashlib
import hmac
import posixpath
import zlib
from collections.abc import Callable, Iterable, Mapping
from dataclasses import fields, replace
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgpack

from meshlb.model import NodeName
from meshlb.records import dataclass

FILE_BYTES_MAX: Final = 4 << 20
"""The largest configuration file; a larger one is refused. Thousands of routes and backends fit."""

PACKED_BYTES_MAX: Final = 500_000
"""The largest compressed size of a configuration file together with its attachments.

The file in force and a proposed one have to fit into one replicated value. Each can have some
50,000 backends, or 150 certificates.
"""

EARLIER_DIGESTS_MAX: Final = 64
"""The most digests of earlier files that are kept; an older file looks like a manual edit."""

REPLACED_MAX: Final = 1_024
"""The most entries of `AgreedFile.replaced`; content replaced longer ago is taken to be new."""

SIGNATURE_BYTES: Final = 8
"""The length of a push's signature, and also of the random bytes before it in the push's id."""

MAIN_FILE_LABEL: Final = "the main file"
"""The label of the configuration file itself among the files of a push."""


class AttachedFile(NamedTuple):
    """A file that is pushed together with the configuration, such as a certificate."""

    content: bytes
    since_ms: int
    """When a push changed this content, or last sent it with `--force`. It is only compared with
    its value in other pushes.
    """


class EarlierPush(NamedTuple):
    """A push that was in force before the last one."""

    number: int
    ident: bytes
    digest: bytes


class PushedFile(NamedTuple):
    """The content of a pushed file, and its origin."""

    ident: bytes
    """The id of the push: 8 random bytes, then the 8-byte signature that `signed` adds."""
    packed: bytes
    """Two zlib streams: the configuration file, and then the attachments, if there are any.

    The attachments are a MessagePack map, keyed by the file names that the configuration uses.
    """
    digest: bytes
    """The result of `digest_of` for the file and those that it includes."""
    by: str
    """The user that pushed the file, for operators to see."""
    asked: NodeName
    """The node that received the push from the operator, and proposes it."""
    carried_over: tuple[str, ...] = ()
    """The names of the attachments that the operator has not sent. They come from the previous
    push, and are only for nodes that have missed it.
    """
    is_tracked: bool = False
    """Whether `superseded` has been kept since the push was made; not so for a push of 0.10.0."""
    superseded: tuple[tuple[str, NodeName], ...] = ()
    """The (file, node) pairs that say where a reload has first replaced a file of this push.

    `MAIN_FILE_LABEL` stands for the main file together with those that it includes.
    """
    goes_back_to: int = 0
    """The number of the earlier push whose configuration this one restores; 0 if it does not."""
    unknown: tuple[Any, ...] = ()
    """Further fields that a later release has appended; `pack` writes them back."""

    @classmethod
    def of(
        cls,
        ident: bytes,
        content: bytes,
        *,
        by: str,
        asked: NodeName,
        attachments: Mapping[str, AttachedFile] = MappingProxyType({}),
        included: Iterable[str] = (),
    ) -> PushedFile:
        """Compress the configuration file `content` and its attachments.

        Args:
            attachments: the attachments, by file name.
            included: the names of the attachments that the configuration includes as text. Only
                these count towards the digest.

        Raises:
            ValueError: the files are too large.
        """
        packed = zlib.compress(content)
        packed_attachments = b""
        if attachments:
            packed_attachments = msgpack.packb(dict(attachments))
            packed += zlib.compress(packed_attachments)
        if (
            max(len(content), len(packed_attachments)) > FILE_BYTES_MAX
            or len(packed) > PACKED_BYTES_MAX
        ):
            attachments_note = (
                f" and the {len(attachments)} sent with it have {len(packed_attachments):,}"
                if attachments
                else ""
            )
            raise ValueError(
                f"the file has {len(content):,} bytes{attachments_note}, {len(packed):,} when"
                f" compressed; the limits are {FILE_BYTES_MAX:,} and {PACKED_BYTES_MAX:,}"
            )
        included_contents = {name: attachments[name].content for name in included}
        return cls(ident, packed, digest_of(content, included_contents), by, asked, is_tracked=True)

    def signed(self, secret: bytes) -> PushedFile:
        """Return a copy whose `ident` ends with a signature by `secret`."""
        nonce = self.ident[:SIGNATURE_BYTES]
        signature = hmac.digest(secret, b"meshlb push" + nonce + self.packed, "sha256")
        return self._replace(ident=nonce + signature[:SIGNATURE_BYTES])

    @property
    def content(self) -> bytes:
        """The decompressed configuration file, without its attachments."""
        return zlib.decompressobj().decompress(self.packed, FILE_BYTES_MAX)

    @property
    def attachments(self) -> dict[str, AttachedFile]:
        """The attached files, by their names."""
        main_stream = zlib.decompressobj()
        # Decompress the first zlib stream only to find where the second one begins.
        main_stream.decompress(self.packed, FILE_BYTES_MAX + 1)
        if not main_stream.unused_data:
            return {}
        packed_attachments = zlib.decompressobj().decompress(
            main_stream.unused_data, FILE_BYTES_MAX
        )
        return {
            name: AttachedFile(*row) for name, row in msgpack.unpackb(packed_attachments).items()
        }

    def fingerprints(self) -> dict[bytes, str]:
        """Return {fingerprint: name} for each file; a fingerprint hashes name and content."""
        files = {
            posixpath.normpath(name): attachment.content
            for name, attachment in self.attachments.items()
        }
        attached = {fingerprint_of(name, files[name]): name for name in sorted(files)}
        return {digest_of(self.content)[:16]: MAIN_FILE_LABEL, **attached}

    def changes_from(self, other: PushedFile | None) -> dict[bytes, str]:
        """Return the `fingerprints` of the files that are missing or different in `other`."""
        other_fingerprints = {} if other is None else other.fingerprints()
        return {
            fingerprint: name
            for fingerprint, name in self.fingerprints().items()
            if fingerprint not in other_fingerprints
        }


def fingerprint_of(name: str, content: bytes) -> bytes:
    """Return the fingerprint by which `AgreedFile.replaced` knows an attachment."""
    return fingerprint_by_digest(name, hashlib.sha256(content).digest())


def fingerprint_by_digest(name: str, digest: bytes) -> bytes:
    """Return the result of `fingerprint_of` for a content with the SHA-256 `digest`."""
    return hashlib.sha256(b"\0" + posixpath.normpath(name).encode() + b"\0" + digest).digest()[:16]


def digest_of(content: bytes, included: Mapping[str, bytes] = MappingProxyType({})) -> bytes:
    """Return the digest that identifies a file together with the files that it includes.

    Without included files, it is the plain SHA-256 that `sha256sum` prints.
    """
    digest = hashlib.sha256(content)
    for name in sorted(included):
        digest.update(b"\0" + name.encode() + b"\0" + hashlib.sha256(included[name]).digest())
    return digest.digest()


@dataclass(frozen=True, slots=True)
class AgreedFile:
    """The pushed configuration that the nodes have agreed on, and any pending proposal."""

    number: int = 0
    """How many pushes have been committed, including this one; 0 before the first."""
    file: PushedFile | None = None
    """The file in force; None before the first push, and after `forget_untrusted_pushes`."""
    at_ms: int = 0
    """Since when `file` has been in force."""
    proposed: PushedFile | None = None
    """The file that nodes are trying out."""
    until_ms: int = 0
    """The deadline of the proposal, after which it is dropped unless it was committed."""
    earlier: tuple[bytes, ...] = ()
    """The digests of the files that were in force before, the latest first."""
    replaced: tuple[bytes, ...] = ()
    """The fingerprints of the files that pushes have replaced or removed, the latest first."""
    ancestors: tuple[EarlierPush, ...] = ()
    """The pushes that have led to `file`, the latest first; some of 0.10.0 may be missing."""
    unknown: tuple[tuple[str, Any], ...] = ()
    """The (key, value) pairs that a later release has added; `pack` writes them back."""

    @property
    def lineage(self) -> tuple[EarlierPush, ...]:
        """The push in force, followed by its ancestors."""
        if self.file is None:
            return ()
        last = EarlierPush(self.number, self.file.ident, self.file.digest)
        return (last, *self.ancestors)[:EARLIER_DIGESTS_MAX]

    def outdated_in(self, file: PushedFile) -> list[str]:
        """Return the names of the files that pushing `file` would revert to replaced content."""
        names = [
            name
            for fingerprint, name in file.changes_from(self.file).items()
            if fingerprint in self.replaced
        ]
        is_in_force = self.file is not None and self.file.digest == file.digest
        if not names and file.digest in self.earlier and not is_in_force:
            return [MAIN_FILE_LABEL]  # The push only removes included files.
        return names


_KNOWN_FIELDS: Final = tuple(each.name for each in fields(AgreedFile) if each.name != "unknown")
"""The fields of a stored record that this release knows."""


def pack(agreed: AgreedFile) -> bytes:
    """Serialize the record with MessagePack."""
    values = {name: getattr(agreed, name) for name in _KNOWN_FIELDS}
    files = {"file": _file_to_row(agreed.file), "proposed": _file_to_row(agreed.proposed)}
    packed: bytes = msgpack.packb(values | files | dict(agreed.unknown))
    return packed


def unpack(data: bytes) -> AgreedFile:
    """Deserialize a record; fields added by later releases are kept for `pack`."""
    values: dict[str, Any] = msgpack.unpackb(data)
    return AgreedFile(
        number=values["number"],
        file=_file_from_row(values["file"]),
        at_ms=values["at_ms"],
        proposed=_file_from_row(values["proposed"]),
        until_ms=values["until_ms"],
        earlier=tuple(values["earlier"]),
        replaced=tuple(values.get("replaced", ())),  # Releases up to 0.4.0 drop it.
        ancestors=tuple(EarlierPush(*row[:3]) for row in values.get("ancestors", ())),
        unknown=tuple(item for item in values.items() if item[0] not in _KNOWN_FIELDS),
    )


def _file_to_row(file: PushedFile | None) -> tuple[Any, ...] | None:
    """Flatten `file` for MessagePack, with the contents of `unknown` as trailing fields."""
    return None if file is None else (*file[:-1], *file.unknown)


def _file_from_row(row: list[Any] | None) -> PushedFile | None:
    """Reverse `_file_to_row`: trailing fields that this release does not know go into `unknown`."""
    if row is None:
        return None
    # Releases up to 0.10.0 write fewer fields.
    known_count = len(PushedFile._fields) - 1
    file = PushedFile(*row[:known_count])
    return file._replace(
        carried_over=tuple(file.carried_over),
        superseded=tuple((name, node) for name, node in file.superseded),
        unknown=tuple(row[known_count:]),
    )


def propose_push(
    agreed: AgreedFile,
    file: PushedFile,
    *,
    now_ms: int,
    until_ms: int,
    is_live: Callable[[NodeName], bool],
) -> AgreedFile | None:
    """Return the record with `file` proposed; None while another file's proposal is pending.

    A proposal is no longer pending once its deadline has passed, or its node is not live.
    """
    previous = agreed.proposed
    is_pending = previous is not None and now_ms < agreed.until_ms and is_live(previous.asked)
    if is_pending and previous != file:
        return None
    return replace(agreed, proposed=file, until_ms=until_ms)


def commit_push(agreed: AgreedFile, ident: bytes, now_ms: int) -> AgreedFile | None:
    """Return the record with the proposal `ident` in force; None if it is no longer proposed."""
    file = agreed.proposed
    if file is None or file.ident != ident:
        return None

    # Remember what this push replaces. `dict.fromkeys` removes duplicates, and keeps the order.
    outgoing_digest = () if agreed.file is None else (agreed.file.digest,)
    earlier = tuple(dict.fromkeys((*outgoing_digest, *agreed.earlier)))[:EARLIER_DIGESTS_MAX]
    outgoing_files = {} if agreed.file is None else agreed.file.changes_from(file)
    replaced = tuple(dict.fromkeys((*outgoing_files, *agreed.replaced)))[:REPLACED_MAX]

    return AgreedFile(
        agreed.number + 1,
        file,
        now_ms,
        earlier=earlier,
        replaced=replaced,
        ancestors=agreed.lineage,
        unknown=agreed.unknown,
    )


def abort_push(agreed: AgreedFile, ident: bytes) -> AgreedFile:
    """Return the record without the proposal `ident`; unchanged if that is not proposed."""
    if agreed.proposed is None or agreed.proposed.ident != ident:
        return agreed
    return replace(agreed, proposed=None, until_ms=0)


def note_superseded(
    agreed: AgreedFile, *, ident: bytes, names: Iterable[str], node: NodeName
) -> AgreedFile:
    """Return the record with a note that `node` has replaced these files of the push `ident`.

    The record stays as it is if another push is in force by now.
    """
    file = agreed.file
    if file is None or file.ident != ident:
        return agreed
    notes = dict(file.superseded)
    for name in names:
        notes.setdefault(name, node)
    return replace(agreed, file=file._replace(superseded=tuple(notes.items())))


def forget_untrusted_pushes(agreed: AgreedFile, safe_secret: bytes | None) -> AgreedFile:
    """Forget all pushes after a cluster secret was stolen, since the thief may have made them.

    The record stays as it is if the file in force was signed with `safe_secret`, a secret that is
    known to be safe.
    """
    file = agreed.file
    if file and safe_secret and hmac.compare_digest(file.signed(safe_secret).ident, file.ident):
        return agreed
    return AgreedFile(agreed.number, proposed=agreed.proposed, until_ms=agreed.until_ms)
