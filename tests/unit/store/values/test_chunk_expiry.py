"""The store keeps the chunks of streams that releases up to 0.10.0 have given an expiry."""

from contextlib import closing
from pathlib import Path

import pytest

from meshlb.core.consensus.value import CHUNK_EXPIRY_MS, Value
from meshlb.redis.keys.part_keys import DATABASES, keys_of
from meshlb.redis.keys.stream import Chunk, ChunkName, EntryId
from meshlb.store.values import lmdb_values
from meshlb.store.values.lmdb_values import LmdbValues
from tests.fakes.records import KEYRING, a_record

NAME = ChunkName.of(bytes(16), Chunk(EntryId(1, 0), entries=1, size_bytes=1, tag=b"12345678"))
CHUNK_KEYS = sorted(key for number in range(DATABASES) for key in keys_of(bytes([number]), [NAME]))
SESSION_KEY = bytes(33)


@pytest.mark.parametrize("is_from_disk", [True, False], ids=["from the disk", "from a peer"])
def test_a_dated_chunk_does_not_expire_but_a_session_does(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_from_disk: bool
) -> None:
    store = LmdbValues(tmp_path, KEYRING)
    with monkeypatch.context() as older_release:
        if is_from_disk:
            older_release.setattr(lmdb_values, "without_chunk_date", lambda key, record: record)
        for key in (SESSION_KEY, *CHUNK_KEYS):
            store.put(key, a_record(b"data", expires_at_ms=1_000))
    if is_from_disk:
        store.close()
        store = LmdbValues(tmp_path, KEYRING)

    with closing(store):
        lasting = dict.fromkeys(CHUNK_KEYS, CHUNK_EXPIRY_MS)
        assert dict(store.scan_expiries(None, 100)) == {SESSION_KEY: 1_000, **lasting}
        assert store.live_keys(None, 100, now_ms=2_000) == CHUNK_KEYS
        record = store.get(CHUNK_KEYS[0])
        assert record is not None
        assert record.value == Value(b"data", CHUNK_EXPIRY_MS)
