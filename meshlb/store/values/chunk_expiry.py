"""Keeps the chunks of Redis streams that releases up to 0.10.0 have stored with an expiry of a day.

A chunk has to last for as long as its stream refers to it. A node may start when that day is
already over, and would then delete the chunk before anything could rewrite it. So the store itself
replaces such an expiry, in each record that it reads or is given.

Spec: protocol/spec/values.md, "Large keys".
"""

from typing import Final

from meshlb.core.consensus.value import CHUNK_EXPIRY_MS, Record, Value

CHUNK_PREFIXES: Final = range(128, 144)
CHUNK_KEY_SIZES: Final = (33, 41)
"""The first bytes and the sizes of the keys of chunks; see `redis.keys.part_keys`."""

_DATED_BELOW_MS: Final = CHUNK_EXPIRY_MS // 2
"""The bound for real dates. A correction of the clock may have moved `CHUNK_EXPIRY_MS` a little."""


def expiry_in_force(key: bytes, expires_at_ms: int) -> int:
    """Return when the value of `key` expires, if it was written with this expiry."""
    is_chunk = len(key) in CHUNK_KEY_SIZES and key[0] in CHUNK_PREFIXES
    return CHUNK_EXPIRY_MS if is_chunk and 0 < expires_at_ms < _DATED_BELOW_MS else expires_at_ms


def without_chunk_date(key: bytes, record: Record) -> Record:
    """Return the `record` of `key` with the expiry that is in force."""
    value = record.value
    if value is None or expiry_in_force(key, value.expires_at_ms) == value.expires_at_ms:
        return record
    return record._replace(value=Value(value.data, CHUNK_EXPIRY_MS))
