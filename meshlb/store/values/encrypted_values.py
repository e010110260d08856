"""Keeps a few values of a node in one small file, encrypted with the node's secrets.

A node without a cluster stores its ACME certificates there. A member of a cluster keeps a copy of
them there, so that it can serve clients before it has connected to the other members. A file that
cannot be decrypted is replaced with the next change, because everything in it can be obtained
again.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgpack
import structlog
import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from meshlb.core.consensus.value import Change, Value
from meshlb.errors import SealError, StoreError
from meshlb.model import KEY_ID_BYTES
from meshlb.store.damaged_files import set_file_aside
from meshlb.store.files import read_private, write_private
from meshlb.wire.seal import Keyring, derive
from meshlb.wire.values import is_past

_MAGIC: Final = b"meshlb kept values 1\n"
_SALT_BYTES: Final = 32
_NONCE: Final = bytes(12)
"""A constant nonce, which is safe because each `seal` derives a new key from a random salt."""


_log = structlog.get_logger(__name__)


class _DamageError(SealError):
    """The data is damaged, as opposed to encrypted with an unknown secret."""


def wall_ms() -> int:
    """Return the wall-clock time in milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def seal(plaintext: bytes, keyring: Keyring) -> bytes:
    """Encrypt and authenticate `plaintext` with the first secret of `keyring`."""
    salt = os.urandom(_SALT_BYTES)
    header = _MAGIC + keyring.key_ids[0] + salt
    return header + _cipher(keyring.secrets[0], salt).encrypt(_NONCE, plaintext, header)


def open_sealed(sealed: bytes, keyring: Keyring) -> bytes:
    """Decrypt the result of `seal`, with whichever secret of `keyring` its header names.

    Raises:
        SealError: it is damaged, or none of the secrets decrypts it.
    """
    salt_offset = len(_MAGIC) + KEY_ID_BYTES
    header = sealed[: salt_offset + _SALT_BYTES]
    ciphertext = sealed[salt_offset + _SALT_BYTES :]
    secret = keyring.secret(header[len(_MAGIC) : salt_offset])
    if not header.startswith(_MAGIC) or not ciphertext:
        raise _DamageError("it is damaged")
    if secret is None:
        raise SealError("it was encrypted with another secret")
    try:
        return _cipher(secret, header[salt_offset:]).decrypt(_NONCE, ciphertext, header)
    except InvalidTag as error:
        raise _DamageError("it is damaged") from error


def _cipher(secret: bytes, salt: bytes) -> AESGCM:
    return AESGCM(derive(secret, salt=salt, purpose=b"meshlb kept values", size_bytes=32))


class KeptValues:
    """A few values in one encrypted file.

    It has methods like those of the cluster's replicated key-value store (`SharedValues`), so that
    a node without a cluster can use it in place of that.
    """

    def __init__(
        self, path: Path, keyring: Keyring, *, clock_ms: Callable[[], int] = wall_ms
    ) -> None:
        """Read the file, if there is one."""
        self._path = path
        self._keyring = keyring
        self.clock_ms = clock_ms
        self._write_lock = trio.Lock()
        self._values: dict[bytes, Value] = {}
        try:
            sealed = read_private(path)
            if sealed is not None:
                saved_items = msgpack.unpackb(open_sealed(sealed, keyring))
                self._values = {key: Value(*value) for key, value in saved_items}
        except (StoreError, SealError, ValueError, TypeError) as error:
            _log.error(
                "cannot use the file of ACME certificates: starting without its contents",
                path=str(path),
                reason=str(error),
            )
            # An intact file that merely needs another secret stays in place.
            if isinstance(error, _DamageError):
                with suppress(StoreError):
                    set_file_aside(path, "it cannot be decrypted")

    def get(self, key: bytes) -> Value | None:
        """Return the value of `key`; None if it has none, or it has expired."""
        value = self._values.get(key)
        return None if value is None or self._has_expired(value) else value

    def items(self) -> list[tuple[bytes, Value]]:
        """Return all keys with their values."""
        return [(key, value) for key, value in self._values.items() if not self._has_expired(value)]

    def _has_expired(self, value: Value) -> bool:
        return is_past(value.expires_at_ms, self.clock_ms())

    async def change[T](self, key: bytes, change: Change[T]) -> T:
        """Read and change a value in one step; return the result of `change` once it is saved.

        `change` takes the present value, and returns the new value and a result for the caller.

        Raises:
            StoreError: the file cannot be written; nothing was changed.
        """
        async with self._write_lock:
            old_value = self.get(key)
            new_value, result = change(old_value)
            if new_value is not old_value and new_value != old_value:
                values = {**self._values, key: new_value}
                # Deleted and expired values are left out of the file.
                await self._save(
                    {k: v for k, v in values.items() if v and not self._has_expired(v)}
                )
            return result

    async def set_keyring(self, keyring: Keyring) -> None:
        """Encrypt with other secrets from now on.

        Raises:
            StoreError: the file cannot be written; the earlier secrets still decrypt it.
        """
        async with self._write_lock:
            self._keyring = keyring
            if self._values:
                await self._save(self._values)

    async def _save(self, values: dict[bytes, Value]) -> None:
        sealed = seal(msgpack.packb([*values.items()]), self._keyring)
        await trio.to_thread.run_sync(write_private, self._path, sealed)
        self._values = values
