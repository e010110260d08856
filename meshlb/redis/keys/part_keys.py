"""Says under which keys the parts of large Redis keys are stored, and which of them are in use.

A part of a hash, set or list has one stored key, with a hash of its owner and its random name. A
chunk of a stream has up to two, in a hidden database. The *shared* key is derived from the chunk's
position in the stream, so both sides of a partition may give it different entries. Some stored
chunks have only that key. The *private* key also has the chunk's tag, and so only ever one content.

Spec: protocol/spec/values.md, "Large keys".
"""

from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from meshlb.core.consensus.value import Value
from meshlb.redis.keys.document import decode, decode_part, decode_stream
from meshlb.redis.keys.stream import ChunkName, EntryStream, position_of

PART_KEY_PREFIX: Final = b"\x40"
"""The first byte of the stored key of a part. A client's key begins with its database's number."""

CHUNK_DATABASE_BIT: Final = 128
"""The bit that turns a database's number into that of the hidden database for its chunks."""

DATABASES: Final = 16
"""Redis' default number of databases."""

PART_RANGE: Final = PART_KEY_PREFIX, bytes([PART_KEY_PREFIX[0] + 1])
CHUNK_RANGE: Final = bytes([CHUNK_DATABASE_BIT]), bytes([CHUNK_DATABASE_BIT + DATABASES])
"""The bounds, both exclusive, of the stored keys of all parts, and of those of all chunks."""

_OWNER_HASH_BYTES: Final = 8
"""The size of the owner's hash, which follows `PART_KEY_PREFIX` in the stored key of a part."""

_STREAM_UID_BYTES: Final = 16


def part_key(owner: bytes, name: bytes) -> bytes:
    """Return the key that stores this part and never any other; for a chunk, its private key."""
    if isinstance(name, ChunkName):
        return shared_key(owner, name) + name.tag
    return _part_prefix(owner) + name


def shared_key(owner: bytes, name: ChunkName) -> bytes:
    """Return the key that all chunks at this position of the stream `owner` share."""
    return _chunk_prefix(owner) + name.position


def keys_of(owner: bytes, names: Iterable[bytes]) -> set[bytes]:
    """Return all keys under which these parts of `owner` may be stored."""
    prefix = _part_prefix(owner)
    keys: set[bytes] = set()
    for name in names:
        if isinstance(name, ChunkName):
            keys.update((shared_key(owner, name), part_key(owner, name)))
        else:
            keys.add(prefix + name)
    return keys


def owner_prefix(key: bytes) -> bytes:
    """Return the start of a part's stored key, which it has in common with its owner's others."""
    return key[: 1 + (_OWNER_HASH_BYTES if key.startswith(PART_KEY_PREFIX) else _STREAM_UID_BYTES)]


def owner_of(key: bytes, part: Value) -> bytes:
    """Return the owner that the `part` under `key` names; empty for a chunk from 0.9.0 or before.

    Raises:
        DocumentError: the part is damaged.
    """
    if key.startswith(PART_KEY_PREFIX):
        return decode_part(part)[0]
    chunk = decode_stream(part)
    return b"" if chunk is None else chunk.uid


def needed_keys(owner: bytes, value: Value | None, keys: set[bytes]) -> set[bytes]:
    """Return those of `keys` that `owner` refers to with this `value`, or may be about to.

    Raises:
        DocumentError: the value is damaged, or from a later release.
    """
    content = b"" if value is None else decode(value).content
    if isinstance(content, bytes):
        return set()
    needed = keys & keys_of(owner, content.parts.names)
    if isinstance(content, EntryStream):
        # Any node may be moving the tail to a chunk, and rely on a shared key that it has found.
        tail_start = content.tail[0].id if content.tail else content.last_id.next()
        uid_prefix = _chunk_prefix(owner) + content.uid
        tail_key = _chunk_prefix(owner) + position_of(content.uid, tail_start)
        shared_keys = (key for key in keys if len(key) == len(tail_key))
        needed.update(key for key in shared_keys if key.startswith(uid_prefix) and key >= tail_key)
    return needed


def _part_prefix(owner: bytes) -> bytes:
    return PART_KEY_PREFIX + blake2b(owner, digest_size=_OWNER_HASH_BYTES).digest()


def _chunk_prefix(owner: bytes) -> bytes:
    return bytes([owner[0] | CHUNK_DATABASE_BIT])
