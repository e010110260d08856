"""Seals and opens the datagrams and stream frames between members, with AES-GCM.

To seal is to encrypt and authenticate; to open is to verify and decrypt. This module has the
keyring, the unencrypted header of a datagram, the replay window, and the framing of a stream after
its handshake.

AES-GCM requires that no pair of key and nonce repeats. A datagram key is derived from the secret,
the sender's name and its boot id, which is random for each start of the sender; the nonce is a
counter. A stream key belongs to one handshake and one direction, and its nonce is a counter too.

Spec: protocol/spec/sealing.md.
"""

import hashlib
import struct
from collections.abc import Iterator, Sequence
from dataclasses import field
from functools import lru_cache
from typing import NewType

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshlb.bounded import keep_newest
from meshlb.errors import SealError
from meshlb.model import KEY_ID_BYTES, BootId, KeyId, NodeName
from meshlb.records import dataclass
from meshlb.wire.limits import (
    DATAGRAM_BYTES_MAX,
    FRAME_PLAIN_BYTES_MAX,
    FRAME_SEALED_BYTES_MAX,
    NAME_BYTES_MAX,
    REPLAY_SENDERS_MAX,
    REPLAY_WINDOW_BITS,
    SEAL_TAG_BYTES,
)

ClusterLabel = NewType("ClusterLabel", bytes)
"""A hash of the cluster's name, 8 bytes long."""

CLUSTER_LABEL_BYTES = 8

DATAGRAM_VERSION = 1
_DATAGRAM_HEADER = struct.Struct(f"!B{KEY_ID_BYTES}s{CLUSTER_LABEL_BYTES}sQQB")
"""A datagram's version, key id, cluster label, boot id, counter, and the length of the sender's
name, which follows."""
_FRAME_LENGTH = struct.Struct("!I")
_NONCE = struct.Struct("!IQ")
"""The layout of a nonce: four zero bytes and the counter."""
_COUNTER_MAX = 2**64 - 1

SNAPSHOT_GAP_S_MIN = 10.0
"""The gap between two datagrams above which the machine may have been restored from a snapshot."""

SNAPSHOT_GAP_S_MAX = 1e8
"""The longest gap that is counted, so that a wrong clock cannot use up the counter."""

COUNTERS_SKIPPED_PER_S = 1 << 18
"""The counter values that are skipped per second of a gap; no node seals that many datagrams."""


def cluster_label(cluster_name: str) -> ClusterLabel:
    """Return the label of the cluster `cluster_name`."""
    digest = hashlib.blake2b(
        cluster_name.encode(), digest_size=CLUSTER_LABEL_BYTES, person=b"meshlb label"
    )
    return ClusterLabel(digest.digest())


def derive(secret: bytes, *, salt: bytes, purpose: bytes, size_bytes: int) -> bytes:
    """Derive a key with HKDF-SHA256; `purpose` keeps the keys for different uses apart."""
    return HKDF(algorithm=SHA256(), length=size_bytes, salt=salt, info=purpose).derive(secret)


def key_id_of(secret: bytes) -> KeyId:
    """Return the id that identifies `secret` without revealing it."""
    return KeyId(derive(secret, salt=b"", purpose=b"meshlb key id", size_bytes=KEY_ID_BYTES))


@dataclass(frozen=True, slots=True)
class Keyring:
    """The cluster's secrets, one to `KEYRING_SECRETS_MAX`: the first one seals, all can open."""

    secrets: tuple[bytes, ...] = field(repr=False)
    key_ids: tuple[KeyId, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "key_ids", tuple(map(key_id_of, self.secrets)))

    def secret(self, key_id: bytes) -> bytes | None:
        """Return the secret with this id; None if this keyring does not hold it."""
        for held_id, secret in zip(self.key_ids, self.secrets, strict=True):
            if held_id == key_id:
                return secret
        return None

    def first_common_key_id(self, key_ids: Sequence[KeyId]) -> KeyId | None:
        """Return the first id of this keyring that is also in `key_ids`."""
        return next((key_id for key_id in self.key_ids if key_id in key_ids), None)


def _datagram_cipher(secret: bytes, key_id: bytes, sender: str, boot_id: int) -> AESGCM:
    purpose = b"meshlb datagram" + key_id + struct.pack("!Q", boot_id) + sender.encode()
    return AESGCM(derive(secret, salt=b"", purpose=purpose, size_bytes=32))


class DatagramSealer:
    """Seals the outgoing datagrams of this node. Each start of the process has its own sealer."""

    def __init__(
        self, keyring: Keyring, *, label: ClusterLabel, sender: NodeName, boot_id: BootId
    ) -> None:
        self._label = label
        self._sender = sender
        self._boot_id = boot_id
        self._counter = 0
        self._last_wall_time: float | None = None
        """The wall-clock time of the last call of `skip_nonces_after_gap`."""
        self.set_keyring(keyring)

    def skip_nonces_after_gap(self, wall_now: float) -> None:
        """Advance the counter if the wall clock has jumped ahead since the last call.

        The machine may have been restored from a snapshot, and would then repeat the nonces that it
        had used after the snapshot was taken.

        Spec: protocol/spec/sealing.md, S2.
        """
        gap_s = 0.0 if self._last_wall_time is None else wall_now - self._last_wall_time
        self._last_wall_time = wall_now
        if gap_s > SNAPSHOT_GAP_S_MIN and self._counter < _COUNTER_MAX // 2:
            self._counter += int(min(gap_s, SNAPSHOT_GAP_S_MAX) * COUNTERS_SKIPPED_PER_S)

    def set_keyring(self, keyring: Keyring) -> None:
        """Seal with the first secret of `keyring` from now on. The counter is not reset."""
        self._key_id = keyring.key_ids[0]
        self._cipher = _datagram_cipher(
            keyring.secrets[0], self._key_id, self._sender, self._boot_id
        )

    def seal(self, plain: bytes) -> bytes:
        """Return the datagram for a plaintext of at most `DATAGRAM_PLAIN_BYTES_MAX` bytes."""
        self._counter += 1
        name = self._sender.encode()
        header = (
            _DATAGRAM_HEADER.pack(
                DATAGRAM_VERSION,
                self._key_id,
                self._label,
                self._boot_id,
                self._counter,
                len(name),
            )
            + name
        )
        datagram = header + self._cipher.encrypt(_NONCE.pack(0, self._counter), plain, header)
        assert len(datagram) <= DATAGRAM_BYTES_MAX
        return datagram


@dataclass(frozen=True, slots=True)
class OpenedDatagram:
    """The content of an authentic datagram, and its sender."""

    sender: NodeName
    boot_id: BootId
    counter: int
    is_proven: bool
    """Whether the sender sealed the datagram after answering our challenge, so it is no replay."""
    plain: bytes


class ReplayWindow:
    """A sliding anti-replay window over the datagram counters of one sender, as in IPsec.

    Bit n of `_seen` says whether the counter `_newest - n` has been seen.
    """

    __slots__ = ("_newest", "_seen")

    def __init__(self, floor: int = 0) -> None:
        """Treat `floor` and every counter below it as seen."""
        self._newest = floor
        self._seen = (1 << REPLAY_WINDOW_BITS) - 1

    def is_fresh(self, counter: int) -> bool:
        """Return whether `counter` is new. One that is too old for the window counts as seen."""
        age = self._newest - counter
        if age < 0:
            return True
        return age < REPLAY_WINDOW_BITS and not (self._seen >> age) & 1

    def accept(self, counter: int) -> None:
        """Mark the fresh `counter` as seen, once its datagram has been opened."""
        ahead = counter - self._newest
        if ahead <= 0:  # It has arrived out of order, and is inside the window.
            self._seen |= 1 << -ahead
        elif ahead < REPLAY_WINDOW_BITS:  # Slide the window, and drop the bits that leave it.
            self._seen = ((self._seen << ahead) | 1) & ((1 << REPLAY_WINDOW_BITS) - 1)
            self._newest = counter
        else:
            self._seen = 1
            self._newest = counter


class DatagramError(SealError):
    """A datagram cannot be opened.

    `reason` is the label for the metric: `malformed`, `version`, `cluster`, `key`, `unknown`,
    `replay` or `seal`, in the order of the checks.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(f"datagram refused: {reason}")
        self.reason = reason


class DatagramOpener:
    """Opens the datagrams of known senders, and refuses replays.

    A sender is a name together with a boot id, and the caller makes it known with `introduce`. A
    datagram of an unknown sender is refused before any key is derived. Otherwise a node that has
    just started would accept replayed datagrams from an earlier boot of that peer, since it has
    seen none of them.

    Datagrams from the sender's current boot can be replays too, if this node started later than the
    sender. So opened datagrams are marked as unproven until the sender has answered a challenge,
    which the caller reports with `mark_proven`. A challenge is a nonce that the sender has to send
    back in a sealed datagram.
    """

    def __init__(self, keyring: Keyring, *, label: ClusterLabel) -> None:
        self._label = label
        self._keyring = keyring
        self._windows: dict[tuple[str, int], ReplayWindow | None] = {}
        """The replay window of each known (name, boot id); None until `mark_proven` is called."""
        self._cached_cipher = lru_cache(maxsize=2 * REPLAY_SENDERS_MAX)(_datagram_cipher)

    def set_keyring(self, keyring: Keyring) -> None:
        """Open with the secrets of `keyring` from now on. The replay windows are kept."""
        self._keyring = keyring
        self._cached_cipher.cache_clear()

    def introduce(self, sender: NodeName, boot_id: BootId) -> None:
        """Accept datagrams from this boot of `sender`; at the limit, forget the longest idle."""
        if (sender, boot_id) in self._windows:
            return
        keep_newest(self._windows, (sender, boot_id), None, REPLAY_SENDERS_MAX)

    def mark_proven(self, sender: NodeName, boot_id: BootId, *, counter: int) -> None:
        """Record that `sender` has answered our challenge, in the datagram numbered `counter`.

        This starts its replay window: only datagrams with a higher counter are accepted from now
        on.
        """
        if (sender, boot_id) in self._windows and self._windows[sender, boot_id] is None:
            self._windows[sender, boot_id] = ReplayWindow(counter)

    def open(self, datagram: bytes) -> OpenedDatagram:
        """Verify and decrypt `datagram`.

        Raises:
            DatagramError: a check has failed; the replay window is unchanged.
        """
        if not _DATAGRAM_HEADER.size + SEAL_TAG_BYTES < len(datagram) <= DATAGRAM_BYTES_MAX:
            raise DatagramError("malformed")
        version, key_id, label, boot_id, counter, name_length = _DATAGRAM_HEADER.unpack_from(
            datagram
        )
        if version != DATAGRAM_VERSION:
            raise DatagramError("version")
        if label != self._label:
            raise DatagramError("cluster")
        if (secret := self._keyring.secret(key_id)) is None:
            raise DatagramError("key")

        header_length = _DATAGRAM_HEADER.size + name_length
        if not 1 <= name_length <= NAME_BYTES_MAX or len(datagram) < header_length + SEAL_TAG_BYTES:
            raise DatagramError("malformed")
        header = datagram[:header_length]
        # Unlike UTF-8, Latin-1 decodes any bytes. Valid names are ASCII.
        sender = header[_DATAGRAM_HEADER.size :].decode("latin-1")
        if (sender, boot_id) not in self._windows:
            raise DatagramError("unknown")
        window = self._windows[sender, boot_id]
        if window is not None and not window.is_fresh(counter):
            raise DatagramError("replay")

        cipher = self._cached_cipher(secret, key_id, sender, boot_id)
        try:
            plain = cipher.decrypt(_NONCE.pack(0, counter), datagram[header_length:], header)
        except InvalidTag as error:
            raise DatagramError("seal") from error
        # The window moves only now, so that a forged counter cannot affect it.
        if window is not None:
            window.accept(counter)
            # A sender that is in use must outlast the past boots of other members.
            keep_newest(self._windows, (sender, boot_id), window, REPLAY_SENDERS_MAX)
        return OpenedDatagram(NodeName(sender), BootId(boot_id), counter, window is not None, plain)


class FrameSealer:
    """Seals the frames of one direction of a stream."""

    def __init__(self, key: bytes) -> None:
        self._cipher = AESGCM(key)
        self._counter = 0

    def seal(self, plain: bytes) -> bytes:
        """Return the frame for a plaintext of at most `FRAME_PLAIN_BYTES_MAX` bytes."""
        assert len(plain) <= FRAME_PLAIN_BYTES_MAX
        assert self._counter < _COUNTER_MAX
        length_prefix = _FRAME_LENGTH.pack(len(plain) + SEAL_TAG_BYTES)
        sealed = self._cipher.encrypt(_NONCE.pack(0, self._counter), plain, length_prefix)
        self._counter += 1
        return length_prefix + sealed


class FrameOpener:
    """Opens the frames of one direction of a stream, however the bytes are split into chunks."""

    def __init__(self, key: bytes) -> None:
        self._cipher = AESGCM(key)
        self._counter = 0
        self._buffer = bytearray()
        self._needed_bytes = 0
        """The full size of the partial frame in the buffer, or of its header if that is partial."""

    def receive(self, chunk: bytes) -> Iterator[bytes]:
        """Yield the plaintext of each frame that `chunk` completes.

        Exhaust the iterator before the next call.

        Raises:
            SealError: a length is out of range or a frame is not authentic; close the stream.
        """
        # Most chunks consist of whole frames, so only an incomplete frame is buffered.
        if self._buffer:
            self._buffer += chunk
            if len(self._buffer) < self._needed_bytes:
                return
            chunk = bytes(self._buffer)
            self._buffer.clear()
        start = 0
        size = len(chunk)
        while start < size:
            end = ciphertext_start = start + _FRAME_LENGTH.size
            header = chunk[start:ciphertext_start]
            if ciphertext_start <= size:
                (length,) = _FRAME_LENGTH.unpack(header)
                if not SEAL_TAG_BYTES <= length <= FRAME_SEALED_BYTES_MAX:
                    raise SealError("a frame's length is out of range")
                end += length
            if end > size:  # The header or the ciphertext is incomplete.
                self._buffer += chunk[start:]
                self._needed_bytes = end - start
                return
            nonce = _NONCE.pack(0, self._counter)
            try:
                plain = self._cipher.decrypt(nonce, chunk[ciphertext_start:end], header)
            except InvalidTag as error:
                raise SealError("a frame failed authentication") from error
            self._counter += 1
            start = end
            yield plain
