"""The records of backups, in files and between the commands and the admin API.

They depend neither on how a node stores values and pins, nor on Redis. Files outlive releases, so a
record may only gain fields with a default. Times are milliseconds since 1970, and 0 means never.
"""

import enum
import math
from collections.abc import Iterable
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgpack

from meshlb.model import BackendName, HashKey, KeySource, PoolName, SessionKey
from meshlb.wire.messages import CookieKey
from meshlb.wire.topics import PayloadCodec

DATABASES: Final = 16

PAGE_KEYS: Final = 1_000
PAGE_BYTES: Final = 4 << 20
"""A page ends once it has so many keys or bytes."""

CONTENT_BYTES_MAX: Final = 160 << 20
"""The most content of one key, above the largest stream. A larger key is reported and left out."""

PAGE_BYTES_MAX: Final = CONTENT_BYTES_MAX + 2 * PAGE_BYTES
"""A full page that ends with the largest key. Anything longer is refused unread."""


class SavedValue(NamedTuple):
    """A key of Redis clients, with all that it holds."""

    key: bytes
    """A byte with the number of the database, and the name."""
    content: bytes = b""
    """The result of `pack_content`; empty if the key does not exist."""
    expires_at_ms: int = 0
    fault: str = ""
    """Why the key cannot be read. It must not be taken for deleted."""

    @property
    def digest(self) -> bytes:
        """A hash of the content; empty if the key does not exist."""
        return self.content and blake2b(self.content, digest_size=16).digest()


class ValuePage(NamedTuple):
    """Values that a node has read, and the time on the cluster's clock."""

    values: tuple[SavedValue, ...]
    now_ms: int


class ValueWrite(NamedTuple):
    """A request to store or delete a key, if it still has the digest `expected`."""

    value: SavedValue
    expected: bytes = b""


class CopyOutcome(enum.StrEnum):
    """What a copy has done with a key. Any other text in its place says why it has failed."""

    COPIED = "copied"
    DELETED = "deleted"
    UNCHANGED = "unchanged"
    KEPT = "kept"
    """The target has changed or deleted the key itself."""
    EXPIRED = "expired"


def outcome_of(write: ValueWrite, present: SavedValue) -> str:
    """Return what has to happen if `write` finds the value `present`."""
    if present.fault:
        return present.fault
    if present.digest == write.expected:
        return CopyOutcome.COPIED if write.value.content else CopyOutcome.DELETED
    return CopyOutcome.UNCHANGED if present.content == write.value.content else CopyOutcome.KEPT


WRITTEN: Final = (CopyOutcome.COPIED, CopyOutcome.DELETED)


class SavedPin(NamedTuple):
    """A pin, or without a backend the tombstone of one."""

    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    epoch: int
    expires_at_ms: int
    ends_at_ms: int


class ForeignPin(NamedTuple):
    """An entry of another proxy's stick table, with the key as clients send it."""

    key: bytes
    backend: BackendName
    remaining_ms: int


class ForeignPins(NamedTuple):
    """A page of another proxy's stick table."""

    pool: PoolName
    pins: tuple[ForeignPin, ...]


class SavedCluster(NamedTuple):
    """What a backup holds in addition to pins and values."""

    hash_key: HashKey | None
    orders: bytes
    """A batch of override messages."""
    cookie_keys: tuple[CookieKey, ...] = ()
    """The keys with which a cluster that has other secrets can decrypt this one's cookies."""


CLUSTER: Final = PayloadCodec(SavedCluster)
PINS: Final = PayloadCodec(tuple[SavedPin, ...])
FOREIGN_PINS: Final = PayloadCodec(ForeignPins)
FILE_DIGESTS: Final = PayloadCodec(tuple[tuple[str, bytes], ...])
KEYS: Final = PayloadCodec(tuple[bytes, ...])
VALUES: Final = PayloadCodec(ValuePage)
WRITES: Final = PayloadCodec(tuple[ValueWrite, ...])


def pack_content(kind: str, body: Any) -> bytes:
    """Return the content of a key in a form that is equal for equal contents.

    Args:
        kind: Redis' name of the type.
        body: bytes, the items of a list or set, or the pairs of a hash or sorted set. A stream is
            its last id, and pairs of an id and fields; an id is two numbers.
    """
    if kind == "zset":
        body = ((member, score + 0.0) for member, score in body)  # Redis may turn -0 into 0.
    packed: bytes = msgpack.packb((kind, sorted(body) if kind in ("hash", "set", "zset") else body))
    return packed


def unpack_content(content: bytes) -> tuple[str, Any]:
    """Return the arguments of `pack_content`; raise `ValueError` if it has not made `content`."""
    try:
        kind, body = msgpack.unpackb(content, use_list=False)
        if _is_valid(kind, body):
            return kind, body
    except (ValueError, TypeError):
        pass
    raise ValueError("a value is malformed, or has a type that this release does not know")


def _is_valid(kind: object, body: Any) -> bool:
    match kind, body:
        case "string", bytes():
            return True
        case "list" | "set", (_, *_):
            return _are(bytes, body)
        case "hash", (_, *_):
            return all(_are(bytes, pair) and len(pair) == 2 for pair in body)
        case "zset", (_, *_):
            return all((type(m), type(s)) == (bytes, float) and not math.isnan(s) for m, s in body)
        case "stream", (last, tuple(entries)):
            ids = [each for each, _ in entries]
            return (
                all(_are(int, each) and len(each) == 2 and min(each) >= 0 for each in (*ids, last))
                and ids == sorted({each for each in ids if (0, 0) < each <= last})
                and all(_are(bytes, it) and it and len(it) % 2 == 0 for _, it in entries)
            )
    return False


def _are(kind: type, items: Iterable[object]) -> bool:
    return type(items) is tuple and set(map(type, items)) <= {kind}


def fingerprint_of(hash_key: bytes) -> str:
    """Return a text that tells clusters apart, outlasts changes of secrets, and reveals none."""
    return blake2b(hash_key, digest_size=16, person=b"meshlb cluster").hexdigest()
