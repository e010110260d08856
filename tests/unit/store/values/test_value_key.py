import os
import socket
from copy import copy
from pathlib import Path

import pytest

from meshlb.errors import DamagedStoreError, SealError, StoreError, UnusableStoreError
from meshlb.store.values.value_key import CACHED_SUBKEYS_MAX, ValueKey
from meshlb.wire.seal import Keyring

FIRST, SECOND, THIRD = (number * 32 for number in (b"1", b"2", b"3"))


def test_no_two_values_are_encrypted_alike(tmp_path: Path) -> None:
    keys = [ValueKey(tmp_path, Keyring((FIRST,))) for _ in range(2)]
    assert len({key.encrypt(b"basket", b"alice") for key in keys * 2}) == 4


@pytest.mark.parametrize("place", [0, 15, 16, 30])
def test_a_changed_value_does_not_open_nor_does_that_of_another_key(
    tmp_path: Path, place: int
) -> None:
    key = ValueKey(tmp_path, Keyring((FIRST,)))
    sealed = bytearray(key.encrypt(b"basket", b"alice"))
    with pytest.raises(SealError):
        key.decrypt(bytes(sealed), b"bob")
    sealed[place] ^= 1
    with pytest.raises(SealError):
        key.decrypt(bytes(sealed), b"alice")
    with pytest.raises(SealError):
        key.decrypt(bytes(sealed[:place]), b"alice")


def test_in_a_pod_the_advice_for_a_missing_secret_needs_only_kubectl(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ValueKey(tmp_path, Keyring((FIRST,)))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    with pytest.raises(UnusableStoreError, match="configure that one too, or move"):
        ValueKey(tmp_path, Keyring((SECOND,)))
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    pod = socket.gethostname()
    advice = f"earlier secret back.* Only if .*`kubectl delete .* pvc/pins-{pod} pod/{pod}`"
    with pytest.raises(UnusableStoreError, match=advice):
        ValueKey(tmp_path, Keyring((SECOND,)))


def test_a_rotation_reseals_the_key_without_reencrypting_values(tmp_path: Path) -> None:
    key = ValueKey(tmp_path, Keyring((FIRST,)))
    sealed = key.encrypt(b"basket", b"alice")
    key.set_keyring(Keyring((SECOND, FIRST)))
    key.set_keyring(Keyring((SECOND,)))
    assert ValueKey(tmp_path, Keyring((THIRD, SECOND))).decrypt(sealed, b"alice") == b"basket"
    with pytest.raises(UnusableStoreError, match="a secret that this node does not have"):
        ValueKey(tmp_path, Keyring((FIRST,)))


def test_the_file_is_written_only_for_other_secrets(tmp_path: Path) -> None:
    ValueKey(tmp_path, Keyring((FIRST, SECOND)))
    content = (tmp_path / "key").read_bytes()
    assert FIRST not in content
    ValueKey(tmp_path, Keyring((SECOND, FIRST))).set_keyring(Keyring((FIRST, SECOND)))
    assert (tmp_path / "key").read_bytes() == content
    assert (tmp_path / "key").stat().st_mode & 0o077 == 0


@pytest.mark.parametrize("content", [b"", b"meshlb values key 1\n", b"meshlb values key 1\nx"])
def test_a_damaged_file_is_an_error_that_says_what_to_do(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "key").write_bytes(content)
    with pytest.raises(DamagedStoreError, match="come back from the other nodes"):
        ValueKey(tmp_path, Keyring((FIRST,)))


def test_a_key_that_cannot_be_kept_is_an_error(tmp_path: Path) -> None:
    with pytest.raises(StoreError):
        ValueKey(tmp_path / "missing", Keyring((FIRST,)))


def test_damaged_values_cannot_fill_the_memory_with_keys(tmp_path: Path) -> None:
    key = ValueKey(tmp_path, Keyring((FIRST,)))
    for opening in range(CACHED_SUBKEYS_MAX + 1):
        with pytest.raises(SealError):
            key.decrypt(opening.to_bytes(8) + bytes(32), b"")
    assert key._cached_subkey_cipher.cache_info().currsize == CACHED_SUBKEYS_MAX


def test_a_process_that_is_restored_from_a_snapshot_repeats_no_nonce(tmp_path: Path) -> None:
    key = ValueKey(tmp_path, Keyring((FIRST,)))
    restored = copy(key)
    assert key.encrypt(b"basket", b"alice") != restored.encrypt(b"basket", b"alice")


def test_an_earlier_secret_decrypts_the_key_only_while_it_is_kept(tmp_path: Path) -> None:
    key = ValueKey(tmp_path, Keyring((FIRST,)))
    sealed = key.encrypt(b"basket", b"alice")
    key.set_keyring(Keyring((SECOND,)), keeps_others=True)
    assert ValueKey(tmp_path, Keyring((FIRST,))).decrypt(sealed, b"alice") == b"basket"
    with pytest.raises(UnusableStoreError):
        ValueKey(tmp_path, Keyring((SECOND,)))


def test_a_changed_key_is_damage_only_for_a_node_that_has_its_secret(tmp_path: Path) -> None:
    ValueKey(tmp_path, Keyring((FIRST,)))
    file = tmp_path / "key"
    content = file.read_bytes()
    for changed in (content.partition(b"\n")[2], content[:-16] + bytes(16)):
        file.write_bytes(changed)
        with pytest.raises(DamagedStoreError):
            ValueKey(tmp_path, Keyring((FIRST,)))
    with pytest.raises(UnusableStoreError, match="a secret that this node does not have"):
        ValueKey(tmp_path, Keyring((SECOND,)))


def test_a_new_key_is_derived_only_when_the_nonces_run_out(tmp_path: Path, monkeypatch) -> None:
    key = ValueKey(tmp_path, Keyring((FIRST,)))
    with monkeypatch.context() as patch:
        patch.setattr(os, "urandom", lambda _: (2**62).to_bytes(8))  # A quarter of all nonces.
        sealed = [key.encrypt(b"basket", b"alice") for _ in range(5)]
    assert [each[:8] == sealed[0][:8] for each in sealed] == [True, True, True, False, False]
    assert {key.decrypt(each, b"alice") for each in sealed} == {b"basket"}
