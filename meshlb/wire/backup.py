"""Defines the records of a backup, as stored in files and sent to and from the admin API.

A backup holds pins, values (the keys of Redis clients) and overrides (the backend states and
settings that operators have changed at run time). Its records depend neither on how a node stores
these, nor on Redis.

Backup files outlive releases, so a record may only gain fields, and these need a default. Times are
milliseconds since 1970, and 0 means never.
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

DATABASE_COUNT: Final = 16
"""The number of Redis databases, as in the default configuration of Redis."""

PAGE_KEYS: Final = 1_000
"""The number of keys at which a page is full. Records are transferred one page at a time."""

PAGE_BYTES: Final = 4 << 20
"""The size at which a page is full, even if it has fewer than `PAGE_KEYS` keys."""

CONTENT_BYTES_MAX: Final = 160 << 20
"""The size limit for the content of one key, which is above that of the largest Redis stream.

A larger key is reported and left out.
"""

PAGE_BYTES_MAX: Final = CONTENT_BYTES_MAX + 2 * PAGE_BYTES
"""The size limit of a page, which allows for a full page that ends with the largest key.

A longer page is refused without being read.
"""


class SavedValue(NamedTuple):
    """A Redis key with its content and its expiry time."""

    key: bytes
    """One byte with the number of the Redis database, followed by the name of the key."""
    content: bytes = b""
    """The result of `pack_content`; empty if the key does not exist."""
    expires_at_ms: int = 0
    fault: str = ""
    """The reason why the key cannot be read, if any. Such a key must not be treated as deleted."""

    @property
    def digest(self) -> bytes:
        """A hash of the content; empty if the key does not exist."""
        return self.content and blake2b(self.content, digest_size=16).digest()


class ValuePage(NamedTuple):
    """A page of values that a node has read, with the current time on the cluster's clock."""

    values: tuple[SavedValue, ...]
    now_ms: int


class ValueWrite(NamedTuple):
    """A compare-and-swap request, which stores or deletes a key unless it has been changed."""

    value: SavedValue
    """The value to store. If its content is empty, the key is deleted."""
    expected: bytes = b""
    """The digest that the key must still have; empty if the key must not exist."""


class CopyOutcome(enum.StrEnum):
    """The result of copying one key to a target, which is a cluster or a Redis server.

    Wherever an outcome is expected, any other string is an error message.
    """

    COPIED = "copied"
    DELETED = "deleted"
    UNCHANGED = "unchanged"
    KEPT = "kept"
    """The key was left alone, because it has been changed or deleted at the target."""
    EXPIRED = "expired"


def decide_write(write: ValueWrite, current: SavedValue) -> str:
    """Decide what `write` does to a key whose value is `current`; nothing is changed here.

    Return a `CopyOutcome`, or an error message if the key could not be read.
    """
    if current.fault:
        return current.fault
    if current.digest == write.expected:
        return CopyOutcome.COPIED if write.value.content else CopyOutcome.DELETED
    # The key is not as the writer expected. That is no conflict if it already has the new content.
    return CopyOutcome.UNCHANGED if current.content == write.value.content else CopyOutcome.KEPT


WRITING_OUTCOMES: Final = (CopyOutcome.COPIED, CopyOutcome.DELETED)
"""The outcomes for which the target has to be written."""


class SavedPin(NamedTuple):
    """A pin from the stick table. If `backend` is empty, it is the tombstone of a removed pin."""

    key: SessionKey
    pool: PoolName
    backend: BackendName
    by: KeySource
    """The part of the request that the session key came from, such as a cookie."""
    epoch: int
    """The number of times that the key has been pinned again."""
    expires_at_ms: int
    """The time at which the pin expires unless it is used."""
    ends_at_ms: int
    """The time at which the pin expires even if it is used (`max_age`)."""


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
    """The cluster-wide state that a backup holds in addition to pins and values."""

    hash_key: HashKey | None
    """The key under which the cluster hashes session keys."""
    orders: bytes
    """The overrides that operators have set, as an encoded batch of override messages."""
    cookie_keys: tuple[CookieKey, ...] = ()
    """The keys with which a cluster that has other secrets can decrypt this cluster's cookies.

    Those of the secrets in use come first, and have the date of the backup.
    """


# The codecs for the records in a backup file, and for the bodies of the admin API's backup routes.
CLUSTER_CODEC: Final = PayloadCodec(SavedCluster)
PINS_CODEC: Final = PayloadCodec(tuple[SavedPin, ...])
FOREIGN_PINS_CODEC: Final = PayloadCodec(ForeignPins)
FILE_DIGESTS_CODEC: Final = PayloadCodec(tuple[tuple[str, bytes], ...])
KEYS_CODEC: Final = PayloadCodec(tuple[bytes, ...])
VALUES_CODEC: Final = PayloadCodec(ValuePage)
WRITES_CODEC: Final = PayloadCodec(tuple[ValueWrite, ...])


def pack_content(kind: str, body: Any) -> bytes:
    """Pack the content of a Redis key canonically, so that equal contents give equal bytes.

    Args:
        kind: Redis' name of the type.
        body: the bytes of a string, the items of a list or set, or the pairs of a hash or sorted
            set. For a stream it is `(last_id, entries)`, where an entry is `(id, fields)` and an
            id is a pair of numbers.
    """
    if kind == "zset":
        # Adding 0.0 turns a score of -0 into 0, as Redis may do too.
        body = ((member, score + 0.0) for member, score in body)
    is_unordered = kind in ("hash", "set", "zset")
    packed: bytes = msgpack.packb((kind, sorted(body) if is_unordered else body))
    return packed


def unpack_content(content: bytes) -> tuple[str, Any]:
    """Reverse `pack_content`: return the type and the body, or raise `ValueError` if malformed."""
    try:
        kind, body = msgpack.unpackb(content, use_list=False)
        if _is_valid_content(kind, body):
            return kind, body
    except ValueError, TypeError:
        pass
    raise ValueError("a value is malformed, or has a type that this release does not know")


def _is_valid_content(kind: object, body: Any) -> bool:
    """Return whether `body` has the shape that `pack_content` describes for the type `kind`."""
    # The pattern `(_, *_)` matches a sequence that is not empty.
    match kind, body:
        case "string", bytes():
            return True
        case "list" | "set", (_, *_):
            return _is_tuple_of(bytes, body)
        case "hash", (_, *_):
            return all(_is_tuple_of(bytes, pair) and len(pair) == 2 for pair in body)
        case "zset", (_, *_):
            return all(
                (type(member), type(score)) == (bytes, float) and not math.isnan(score)
                for member, score in body
            )
        case "stream", (last_id, tuple(entries)):
            ids = [entry_id for entry_id, _ in entries]
            return (
                all(
                    _is_tuple_of(int, entry_id) and len(entry_id) == 2 and min(entry_id) >= 0
                    for entry_id in (*ids, last_id)
                )
                # The ids are unique and ascending, above 0-0 and not above the last id.
                and ids == sorted({entry_id for entry_id in ids if (0, 0) < entry_id <= last_id})
                # The fields of an entry are names and values in turn.
                and all(
                    _is_tuple_of(bytes, fields) and fields and len(fields) % 2 == 0
                    for _, fields in entries
                )
            )
    return False


def _is_tuple_of(item_type: type, items: Iterable[object]) -> bool:
    return type(items) is tuple and set(map(type, items)) <= {item_type}


def cluster_fingerprint(hash_key: bytes) -> str:
    """Return an id for a cluster, which survives the rotation of secrets and reveals no secret."""
    return blake2b(hash_key, digest_size=16, person=b"meshlb cluster").hexdigest()
