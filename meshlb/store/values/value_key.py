"""The key that encrypts replicated values on this node's disk.

It is generated once for each store, and kept in a file next to it, encrypted with every secret that
the node holds. If the cluster's secrets are rotated, only this key is encrypted again, and no
value. Somebody who has the disk but no secret can read no value.

No pair of key and nonce repeats: each time a store is opened, it derives a new key from the store's
key and a random number, and counts its nonces. It counts in random steps, so that a process which
is restored from a snapshot does not use the same ones again.
"""

import os
import secrets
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

OPENINGS_MAX: Final = 256
"""The derived keys that are remembered; others are derived again."""

_MAGIC: Final = b"meshlb values key 1\n"
_KEY_BYTES: Final = 32
_NONCE_BYTES: Final = 12
_TAG_BYTES: Final = 16
_STEP_BYTES: Final = 5
"""The size of a step between nonces; a derived key then lasts for about 30 million values."""
_SEALED: Final = struct.Struct(f"{KEY_ID_BYTES}s{_NONCE_BYTES}s{_KEY_BYTES + _TAG_BYTES}s")
_PLACE: Final = struct.Struct("!QQ")
"""A value's prefix: the random number from which its key is derived, and its nonce."""


class ValueKey:
    """The key of one store, for as long as the store is open."""

    def __init__(self, directory: Path, keyring: Keyring) -> None:
        """Read the key of the store in `directory`, or generate one for a new store.

        Raises:
            UnusableStoreError: none of the secrets in `keyring` decrypts the key.
            StoreError: the file cannot be read or written.
        """
        self.directory = directory
        self._path = directory / KEY_FILE
        content = read_private(self._path)
        self._key = secrets.token_bytes(_KEY_BYTES) if content is None else _open(content, keyring)
        key_ids = {each[0] for each in _sealed_in(content or b"") if any(each[2])}
        if not self._key and (not key_ids or key_ids.intersection(keyring.key_ids)):
            raise DamagedStoreError(
                f"{self._path} is damaged, so no value can be decrypted; move {directory} away and"
                " start again: the values come back from the other nodes"
            )
        if self._key == b"":
            raise UnusableStoreError(
                f"the values in {directory} are encrypted with a secret that this node does not "
                f"have: configure that one too, or move {directory} away and start again: the "
                "values come back from the other nodes"
            )
        self._sealed = {each[0]: _SEALED.pack(*each) for each in _sealed_in(content or b"")}
        self.set_keyring(keyring)
        self._known = lru_cache(OPENINGS_MAX)(self._derived)
        self._begin_opening()

    def _begin_opening(self) -> None:
        self._opening = secrets.randbits(64)
        self._count = 0
        self._cipher = self._derived(self._opening)

    def set_keyring(self, keyring: Keyring, *, keeps_others: bool = False) -> None:
        """Encrypt the key with the secrets of `keyring`; drop the others unless `keeps_others`.

        Raises:
            StoreError: the file cannot be written, and is unchanged.
        """
        sealed = dict(self._sealed) if keeps_others else {}
        for key_id, secret in zip(keyring.key_ids, keyring.secrets, strict=True):
            nonce = secrets.token_bytes(_NONCE_BYTES)
            wrapped = _wrapping(secret).encrypt(nonce, self._key, _MAGIC)
            sealed[key_id] = _SEALED.pack(key_id, nonce, wrapped)
        if sealed.keys() != self._sealed.keys():
            write_private(self._path, b"".join((_MAGIC, *sealed.values())))
            self._sealed = sealed

    def _derived(self, opening: int) -> AESGCM:
        purpose = b"meshlb values opening" + opening.to_bytes(8, "big")
        return AESGCM(derive(self._key, salt=b"", purpose=purpose, size_bytes=_KEY_BYTES))

    def encrypt(self, plain: bytes, about: bytes) -> bytes:
        """Encrypt `plain`, with `about` as associated data that `decrypt` needs too."""
        self._count += 1 + int.from_bytes(os.urandom(_STEP_BYTES), "big")
        if self._count >> 64:
            self._begin_opening()
        place = _PLACE.pack(self._opening, self._count)
        return place + self._cipher.encrypt(_nonce(self._count), plain, about)

    def decrypt(self, sealed: bytes, about: bytes) -> bytes:
        """Return what `encrypt` has encrypted.

        Raises:
            SealError: `sealed` or `about` was changed, or belongs to another store.
        """
        try:
            opening, count = _PLACE.unpack_from(sealed)
            return self._known(opening).decrypt(_nonce(count), sealed[_PLACE.size :], about)
        except (InvalidTag, struct.error, ValueError) as error:
            raise SealError("a value cannot be decrypted with the key of its store") from error


def _nonce(count: int) -> bytes:
    return count.to_bytes(_NONCE_BYTES, "big")


def _wrapping(secret: bytes) -> AESGCM:
    return AESGCM(derive(secret, salt=b"", purpose=b"meshlb values key", size_bytes=_KEY_BYTES))


def _sealed_in(content: bytes) -> list[tuple[bytes, bytes, bytes]]:
    """Return id, nonce and encrypted key for each secret; empty if the file is damaged."""
    sealed = content.removeprefix(_MAGIC)
    if len(sealed) == len(content) or len(sealed) % _SEALED.size:
        return []
    return list(_SEALED.iter_unpack(sealed))


def _open(content: bytes, keyring: Keyring) -> bytes:
    """Return the key in a file; empty if no secret in `keyring` decrypts it."""
    for key_id, nonce, wrapped in _sealed_in(content):
        secret = keyring.secret(key_id)
        if secret is not None:
            try:
                return _wrapping(secret).decrypt(nonce, wrapped, _MAGIC)
            except InvalidTag:
                continue
    return b""
