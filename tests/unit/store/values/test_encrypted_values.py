from pathlib import Path

import pytest

from meshlb.core.consensus.value import Value
from meshlb.errors import SealError, StoreError
from meshlb.store.values.encrypted_values import KeptValues, open_sealed, seal, wall_ms
from meshlb.wire.seal import Keyring
from tests.unit.store.faults import failing

OLD, NEW = b"o" * 32, b"n" * 32


async def put(kept: KeptValues, key: bytes, value: Value | None) -> None:
    await kept.change(key, lambda present: (value, None))


async def test_values_are_there_after_a_restart_and_nobody_else_can_read_them(
    tmp_path: Path,
) -> None:
    path = tmp_path / "kept"
    await put(KeptValues(path, Keyring((OLD,))), b"a", Value(b"private"))
    assert b"private" not in path.read_bytes()
    assert path.stat().st_mode & 0o077 == 0
    assert KeptValues(path, Keyring((NEW, OLD))).get(b"a") == Value(b"private")
    assert KeptValues(path, Keyring((NEW,))).get(b"a") is None


async def test_values_stay_readable_after_a_secret_rotation(tmp_path: Path) -> None:
    path = tmp_path / "kept"
    kept = KeptValues(path, Keyring((OLD,)))
    await put(kept, b"a", Value(b"1"))
    await kept.set_keyring(Keyring((NEW, OLD)))
    assert KeptValues(path, Keyring((NEW,))).get(b"a") == Value(b"1")


async def test_expired_and_removed_values_are_gone(tmp_path: Path) -> None:
    now_ms = 1
    kept = KeptValues(tmp_path / "kept", Keyring((OLD,)), clock_ms=lambda: now_ms)
    await put(kept, b"a", Value(b"1", expires_at_ms=5))
    await put(kept, b"b", Value(b"2"))
    await put(kept, b"b", None)
    assert (kept.get(b"a"), kept.get(b"b")) == (Value(b"1", 5), None)
    now_ms = 5
    assert kept.get(b"a") is None
    await put(kept, b"c", Value(b"3"))
    saved = KeptValues(tmp_path / "kept", Keyring((OLD,)), clock_ms=lambda: 1)
    assert saved.items() == [(b"c", Value(b"3"))]


async def test_a_damaged_file_is_replaced(tmp_path: Path) -> None:
    path = tmp_path / "kept"
    path.write_bytes(b"nonsense")
    kept = KeptValues(path, Keyring((OLD,)))
    await put(kept, b"a", Value(b"1"))
    assert KeptValues(path, Keyring((OLD,))).get(b"a") == Value(b"1")


def test_each_changed_byte_is_noticed() -> None:
    sealed = seal(b"plain", Keyring((OLD,)))
    assert open_sealed(sealed, Keyring((OLD,))) == b"plain"
    for place in range(len(sealed)):
        changed = bytearray(sealed)
        changed[place] ^= 1
        with pytest.raises(SealError):
            open_sealed(bytes(changed), Keyring((OLD,)))


def test_another_secret_is_not_taken_for_damage() -> None:
    with pytest.raises(SealError, match="another secret"):
        open_sealed(seal(b"plain", Keyring((OLD,))), Keyring((b"?" * 32,)))


async def test_on_a_full_disk_only_a_real_change_fails_and_it_has_no_effect(tmp_path: Path) -> None:
    kept = KeptValues(tmp_path / "kept", Keyring((OLD,)))
    await put(kept, b"a", Value(b"1"))
    with failing("os.fsync"):
        with pytest.raises(StoreError):
            await put(kept, b"a", Value(b"2"))
        assert await kept.change(b"a", lambda present: (Value(b"1"), present)) == Value(b"1")


def test_the_clock_counts_milliseconds(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.time_ns", lambda: 1_800_000_000_123_456_789)
    assert wall_ms() == 1_800_000_000_123


def test_damage_is_not_taken_for_another_secret() -> None:
    sealed = seal(b"plain", Keyring((OLD,)))
    for content in (bytes(len(sealed)), *(sealed[:end] for end in range(len(sealed)))):
        with pytest.raises(SealError, match="damaged"):
            open_sealed(content, Keyring((OLD,)))
