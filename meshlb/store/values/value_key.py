"""The key that encrypts replicated values on this node's disk.

This master key is generated once for each store. It is kept in a file next to the store, wrapped
(encrypted) once with each secret that the node holds. If the cluster's secrets are rotated, only
the master key is wrapped again, and no value is re-encrypted. Somebody who has the disk but no
secret can read no value.

No pair of key and nonce repeats: each time a store is opened, it derives a new subkey from the
master key and a random id, and uses a counter as the nonce. The counter grows in random steps, so
that a process which is restored from a snapshot does not use the same nonces again.
"""

import os
import secrets
import socket
import struct
from functools import lru_cache
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.errors import DamagedStoreError, SealError, UnusableStoreError
from meshlb.model import KEY_ID_BYTES
from meshlb.store.files import read_private, write_private
from meshlb.wire.seal import Keyring, derive

KEY_FILE: Final = "key"

CACHED_SUBKEYS_MAX: Final = 256
"""The most subkeys that are cached for decryption; others are derived again."""

_MAGIC: Final = b"meshlb values key 1\n"
_KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12
_TAG_BYTES: Final = 16
_NONCE_STEP_BYTES: Final = 5
"""The size of the random step between nonces; a subkey then lasts for about 30 million values."""
_KEY_FILE_ENTRY: Final = struct.Struct(f"{KEY_ID_BYTES}s{_NONCE_BYTES}s{_KEY_BYTES + _TAG_BYTES}s")
"""An entry of the key file: the id of a secret, a nonce, and the master key wrapped with it."""
_VALUE_PREFIX: Final = struct.Struct("!QQ")
"""The prefix of an encrypted value: the id from which its subkey is derived, and its nonce."""


class ValueKey:
    """Encrypts and decrypts the values of one store, for as long as the store is open."""

    def __init__(self, directory: Path, keyring: Keyring) -> None:
        """Read the key of the store in `directory`, or generate one for a new store.

        Raises:
            UnusableStoreError: none of the secrets in `keyring` decrypts the key.
            StoreError: the file cannot be read or written.
        """
        self.directory = directory
        self._path = directory / KEY_FILE
        content = read_private(self._path)
        self._master_key = (
            secrets.token_bytes(_KEY_BYTES)
            if content is None
            else _unwrap_master_key(content, keyring)
        )

        # An empty key means that no secret has unwrapped it. The file is then damaged if it has
        # no entry (all zeros do not count), or has one for a secret that this node holds.
        key_ids_in_file = {entry[0] for entry in _parse_key_file(content or b"") if any(entry[2])}
        if not self._master_key and (
            not key_ids_in_file or key_ids_in_file.intersection(keyring.key_ids)
        ):
            raise DamagedStoreError(
                f"{self._path} is damaged, so no value can be decrypted; move {directory} away and"
                " start again: the values come back from the other nodes"
            )
        if self._master_key == b"":
            raise UnusableStoreError(
                f"the values in {directory} are encrypted with a secret that this node does not "
                f"have: {_advice_for_missing_secret(directory)}"
            )

        self._key_file_entries = {
            entry[0]: _KEY_FILE_ENTRY.pack(*entry) for entry in _parse_key_file(content or b"")
        }
        """The entries of the key file, by the id of their secret."""
        self.set_keyring(keyring)
        self._cached_subkey_cipher = lru_cache(CACHED_SUBKEYS_MAX)(self._subkey_cipher)
        self._start_new_subkey()

    def _start_new_subkey(self) -> None:
        """Derive a new subkey for encryption, and restart the nonce counter."""
        self._subkey_id = secrets.randbits(64)
        self._nonce_counter = 0
        self._cipher = self._subkey_cipher(self._subkey_id)

    def set_keyring(self, keyring: Keyring, *, keeps_others: bool = False) -> None:
        """Wrap the master key with each secret of `keyring`, and save the result.

        Other secrets no longer unwrap it afterwards, unless `keeps_others` is set.

        Raises:
            StoreError: the file cannot be written, and is unchanged.
        """
        entries = dict(self._key_file_entries) if keeps_others else {}
        for key_id, secret in zip(keyring.key_ids, keyring.secrets, strict=True):
            nonce = secrets.token_bytes(_NONCE_BYTES)
            wrapped = _wrapping_cipher(secret).encrypt(nonce, self._master_key, _MAGIC)
            entries[key_id] = _KEY_FILE_ENTRY.pack(key_id, nonce, wrapped)
        if entries.keys() != self._key_file_entries.keys():
            write_private(self._path, b"".join((_MAGIC, *entries.values())))
            self._key_file_entries = entries

    def _subkey_cipher(self, subkey_id: int) -> AESGCM:
        purpose = b"meshlb values opening" + subkey_id.to_bytes(8, "big")
        return AESGCM(derive(self._master_key, salt=b"", purpose=purpose, size_bytes=_KEY_BYTES))

    def encrypt(self, plaintext: bytes, associated_data: bytes) -> bytes:
        """Encrypt `plaintext`; `decrypt` needs the same `associated_data`."""
        self._nonce_counter += 1 + int.from_bytes(os.urandom(_NONCE_STEP_BYTES), "big")
        if self._nonce_counter >> 64:  # The counter no longer fits into its 8 bytes.
            self._start_new_subkey()
        prefix = _VALUE_PREFIX.pack(self._subkey_id, self._nonce_counter)
        return prefix + self._cipher.encrypt(
            _nonce(self._nonce_counter), plaintext, associated_data
        )

    def decrypt(self, sealed: bytes, associated_data: bytes) -> bytes:
        """Return what `encrypt` has encrypted.

        Raises:
            SealError: either argument was changed, or belongs to another store.
        """
        try:
            subkey_id, count = _VALUE_PREFIX.unpack_from(sealed)
            return self._cached_subkey_cipher(subkey_id).decrypt(
                _nonce(count), sealed[_VALUE_PREFIX.size :], associated_data
            )
        except (InvalidTag, struct.error, ValueError) as error:
            raise SealError("a value cannot be decrypted with the key of its store") from error


def _advice_for_missing_secret(directory: Path) -> str:
    """Return what an operator can do about values that no configured secret decrypts."""
    if "KUBERNETES_SERVICE_HOST" not in os.environ:
        return (
            f"configure that one too, or move {directory} away and start again: the values come"
            " back from the other nodes"
        )
    # Nobody can move a folder in a pod that keeps crashing. Our manifests call the volume `pins`.
    pod = socket.gethostname()
    return (
        "put the earlier secret back into the pod's Secret, and wait for its next restart. Only if"
        " that secret is lost, discard the pod's volume with all its data: in its namespace, run"
        f" `kubectl delete --ignore-not-found --wait=false pvc/pins-{pod} pod/{pod}`"
    )


def _nonce(count: int) -> bytes:
    return count.to_bytes(_NONCE_BYTES, "big")


def _wrapping_cipher(secret: bytes) -> AESGCM:
    """Return the cipher that wraps the master key with `secret`."""
    return AESGCM(derive(secret, salt=b"", purpose=b"meshlb values key", size_bytes=_KEY_BYTES))


def _parse_key_file(content: bytes) -> list[tuple[bytes, bytes, bytes]]:
    """Return (secret's id, nonce, wrapped key) for each entry of a key file; empty if damaged."""
    entries = content.removeprefix(_MAGIC)
    # The length is unchanged if the magic line is missing.
    if len(entries) == len(content) or len(entries) % _KEY_FILE_ENTRY.size:
        return []
    return list(_KEY_FILE_ENTRY.iter_unpack(entries))


def _unwrap_master_key(content: bytes, keyring: Keyring) -> bytes:
    """Return the master key from a key file; empty if no secret in `keyring` unwraps it."""
    for key_id, nonce, wrapped in _parse_key_file(content):
        secret = keyring.secret(key_id)
        if secret is not None:
            try:
                return _wrapping_cipher(secret).decrypt(nonce, wrapped, _MAGIC)
            except InvalidTag:
                continue
    return b""
