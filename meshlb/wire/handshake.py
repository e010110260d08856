"""The handshake that opens a stream: each side says who it is, and proves that it holds a secret.

Both sides are pure state machines. The node decides whether to let a proven peer in. The fresh
X25519 key of each side is passed in as bytes.

    initiator                                responder
        HELLO  ────────────────────────────▶            versions, key ids, label, who, public key
               ◀──────────────────────────── WELCOME    the same, the chosen version and key id,
                                                        proof over both
        PROVE  ────────────────────────────▶            proof over both
               ◀──────────────────────────── ACCEPT     or, at any point, REFUSE with a reason
        sealed frames ◀────────────────────▶ sealed frames

Keys and proofs come from HKDF over (X25519 result, chosen secret, transcript). So a stolen secret
does not open recorded streams, and a stranger cannot pass for a member. A REFUSE is not encrypted
and proves nothing: its receiver logs the reason and keeps trying.

Spec: protocol/spec/handshake.md.
"""

import enum
import hashlib
import hmac
import struct
from typing import NewType

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from meshlb.errors import WireError
from meshlb.model import Address, BootId, KeyId, NodeName
from meshlb.records import dataclass
from meshlb.wire.codec import record_codec
from meshlb.wire.limits import HANDSHAKE_FRAME_BYTES_MAX
from meshlb.wire.refusal import Refusal
from meshlb.wire.schema import byte_string, text
from meshlb.wire.seal import (
    CLUSTER_LABEL_BYTES,
    ClusterLabel,
    FrameOpener,
    FrameSealer,
    Keyring,
    derive,
)
from meshlb.wire.versions import OURS, Dialect, Feature, Versions

PublicKey = NewType("PublicKey", bytes)
Proof = NewType("Proof", bytes)
Reason = NewType("Reason", str)
EPHEMERAL_BYTES = 32
PROOF_BYTES = 32
TLS_RECORD = b"\x16"

byte_string(ClusterLabel, CLUSTER_LABEL_BYTES)
byte_string(PublicKey, EPHEMERAL_BYTES)
byte_string(Proof, PROOF_BYTES)
text(Reason)


class FrameKind(enum.IntEnum):
    """The first byte of each message of the handshake."""

    HELLO = 1
    WELCOME = 2
    PROVE = 3
    ACCEPT = 4
    REFUSE = 5


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity that a node claims; it is proven once the handshake is done."""

    name: NodeName
    boot_id: BootId
    address: Address
    """The address at which the other members reach the node."""
    clusters: tuple[int, ...] = ()
    """The cluster to which the node belongs, by the origin of its voters, and those from which this
    one descends. Empty if the node would join any cluster."""


@dataclass(frozen=True, slots=True)
class Hello:
    """The initiator's first message."""

    version_min: int
    version_max: int
    key_ids: tuple[KeyId, ...]
    label: ClusterLabel
    identity: Identity
    public_key: PublicKey
    features: int = 0


@dataclass(frozen=True, slots=True)
class Welcome:
    """The responder's answer; its proof follows in the same frame."""

    version: int
    key_id: KeyId
    label: ClusterLabel
    identity: Identity
    public_key: PublicKey
    features: int = 0
    """The features of the initiator that the responder has as well."""


@dataclass(frozen=True, slots=True)
class Refuse:
    """Why the sender refuses the peer, as text: a later version may know more reasons."""

    reason: Reason
    is_synced: bool = True
    """Whether the sender is in sync: there is a cluster already, which does not let the peer in."""


_pack_hello, _unpack_hello = record_codec(Hello)
_pack_welcome, _unpack_welcome = record_codec(Welcome)
_pack_refuse, _unpack_refuse = record_codec(Refuse)
_FRAME = struct.Struct("!BH")


@dataclass(frozen=True, slots=True)
class StreamKeys:
    """The keys that are derived from the secret of `key_id`, 32 bytes each."""

    key_id: KeyId
    initiator_proof: bytes
    responder_proof: bytes
    to_responder: bytes
    to_initiator: bytes


def derive_keys(
    key_id: KeyId, secret: bytes, private: X25519PrivateKey, public: bytes, transcript: bytes
) -> StreamKeys:
    """Return the keys of a stream.

    Raises:
        WireError: the other side's public key would give the same keys to everybody.
    """
    try:
        shared = private.exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError as error:
        raise WireError("the public key is a low-order point") from error
    purpose = b"meshlb stream" + transcript
    okm = derive(shared, salt=secret, purpose=purpose, size_bytes=4 * 32)
    return StreamKeys(key_id, okm[:32], okm[32:64], okm[64:96], okm[96:])


def proof_of(key: bytes) -> bytes:
    """Return the proof that a side holds the secret from which `key` was derived."""
    return hmac.digest(key, b"meshlb proof", "sha256")


@dataclass(frozen=True, slots=True)
class Send:
    """Write these bytes to the peer."""

    payload: bytes


@dataclass(frozen=True, slots=True)
class PeerProof:
    """The peer has proven its identity: continue with `confirm` or `accept`, or with `refuse`."""

    peer: Identity


@dataclass(frozen=True, slots=True)
class SecureStream:
    """The handshake is done; `rest` has the bytes that followed it, for `opener`."""

    peer: Identity
    dialect: Dialect
    """The messages that the two nodes may exchange."""
    key_id: KeyId
    """The id of the secret that authenticated the handshake."""
    sealer: FrameSealer
    opener: FrameOpener
    rest: bytes


@dataclass(frozen=True, slots=True)
class RefusePeer:
    """This node refuses the peer, which calls itself `claimed_name`: write `payload`, then close.

    `detail` explains the reason, if more is known about it.
    """

    reason: Refusal
    claimed_name: NodeName | None
    payload: bytes
    detail: str = ""


@dataclass(frozen=True, slots=True)
class PeerRefusal:
    """The peer, or somebody in between, says that it refuses this node: close.

    `is_synced` is whether the peer says that it is in sync.
    """

    reason: Refusal
    is_synced: bool = True


HandshakeStep = Send | PeerProof | SecureStream | RefusePeer | PeerRefusal


def frame(kind: FrameKind, body: bytes = b"") -> bytes:
    """Return a message of the handshake, ready to be written."""
    assert len(body) <= HANDSHAKE_FRAME_BYTES_MAX
    return _FRAME.pack(kind, len(body)) + body


def refuse_frame(reason: Refusal, *, is_synced: bool = True) -> bytes:
    """Return the message that tells a peer why it is refused, which is not encrypted."""
    return frame(FrameKind.REFUSE, _pack_refuse(Refuse(Reason(reason.value), is_synced)))


class _Side:
    """What both sides have in common: they split bytes into frames, and take one step per frame."""

    _dialect: Dialect

    def __init__(
        self,
        me: Identity,
        *,
        keyring: Keyring,
        label: ClusterLabel,
        ephemeral: bytes,
        versions: Versions = OURS,
        is_synced: bool = True,
    ) -> None:
        assert len(ephemeral) == EPHEMERAL_BYTES
        self.me = me
        self._versions = versions
        self._is_synced = is_synced
        self._keyring = keyring
        self._label = label
        self._private = X25519PrivateKey.from_private_bytes(ephemeral)
        self._public = PublicKey(self._private.public_key().public_bytes_raw())
        self._buffer = bytearray()
        self._peer: Identity | None = None
        self._done = False

    def receive(self, chunk: bytes) -> list[HandshakeStep]:
        """Return the steps that follow from `chunk`.

        Must not be called after the handshake has ended.

        Raises:
            WireError: the peer does not speak this protocol; close without an answer.
        """
        assert not self._done, "the handshake has ended"
        self._buffer += chunk
        steps: list[HandshakeStep] = []
        while (received := self._next_frame()) is not None:
            kind, body = received
            if kind is FrameKind.REFUSE:
                refuse: Refuse = _unpack_refuse(body)
                refusal = Refusal.of(refuse.reason)
                step: HandshakeStep = self._end(PeerRefusal(refusal, refuse.is_synced))
            else:
                step = self._step(kind, body)
            steps.append(step)
            if not isinstance(step, Send):
                break
        return steps

    def refuse(self, reason: Refusal, detail: str = "") -> RefusePeer:
        """End the handshake, because the node does not want this peer."""
        self._done = True
        claimed_name = self._peer.name if self._peer else None
        payload = refuse_frame(reason, is_synced=self._is_synced)
        return RefusePeer(reason, claimed_name, payload, detail)

    def _next_frame(self) -> tuple[FrameKind, bytes] | None:
        if not self._buffer:
            return None
        try:
            kind = FrameKind(self._buffer[0])
        except ValueError as error:
            raise WireError("expected a handshake message") from error
        if len(self._buffer) < _FRAME.size:
            return None
        _, length = _FRAME.unpack_from(self._buffer)
        if length > HANDSHAKE_FRAME_BYTES_MAX:
            raise WireError("a handshake message is too long")
        end = _FRAME.size + length
        if len(self._buffer) < end:
            return None
        body = bytes(self._buffer[_FRAME.size : end])
        del self._buffer[:end]
        return kind, body

    def _end(self, step: HandshakeStep) -> HandshakeStep:
        self._done = True
        return step

    def _refusal_of(self, peer: Identity, label: ClusterLabel) -> Refusal | None:
        """Return why the peer is refused before its proof is checked; None if it is not."""
        self._peer = peer
        if label != self._label:
            return Refusal.OTHER_CLUSTER
        if peer.name == self.me.name:
            return Refusal.SELF if peer.boot_id == self.me.boot_id else Refusal.NAME_TAKEN
        return None

    def _established(self, keys: StreamKeys, outward: bytes, inward: bytes) -> SecureStream:
        assert self._peer is not None
        sealer = FrameSealer(outward)
        opener = FrameOpener(inward)
        rest = bytes(self._buffer)
        return SecureStream(self._peer, self._dialect, keys.key_id, sealer, opener, rest)

    def _step(self, kind: FrameKind, body: bytes) -> HandshakeStep:
        raise WireError(f"{kind.name} was not expected at this point")


class Initiator(_Side):
    """The side that opened the connection."""

    _keys: StreamKeys | None = None
    _has_confirmed = False

    def start(self) -> Send:
        """Return the first message; call it once, before `receive`."""
        hello = Hello(
            self._versions.lowest,
            self._versions.highest,
            self._keyring.key_ids,
            self._label,
            self.me,
            self._public,
            self._versions.features,
        )
        self._hello = frame(FrameKind.HELLO, _pack_hello(hello))
        return Send(self._hello)

    def _step(self, kind: FrameKind, body: bytes) -> HandshakeStep:
        if kind is FrameKind.WELCOME and self._keys is None:
            return self._read_welcome(body)
        if kind is FrameKind.ACCEPT and self._has_confirmed and not body:
            keys = self._keys
            assert keys is not None
            return self._end(self._established(keys, keys.to_responder, keys.to_initiator))
        return super()._step(kind, body)

    def _read_welcome(self, body: bytes) -> HandshakeStep:
        encoded, proof = body[:-PROOF_BYTES], body[-PROOF_BYTES:]
        welcome: Welcome = _unpack_welcome(encoded)
        if (reason := self._refusal_of(welcome.identity, welcome.label)) is not None:
            return self.refuse(reason)
        if not self._versions.lowest <= welcome.version <= self._versions.highest:
            return self.refuse(Refusal.OTHER_VERSION)
        if (secret := self._keyring.secret(welcome.key_id)) is None:
            return self.refuse(Refusal.OTHER_SECRET)
        transcript = hashlib.sha256(self._hello + encoded).digest()
        keys = derive_keys(welcome.key_id, secret, self._private, welcome.public_key, transcript)
        if not hmac.compare_digest(proof, proof_of(keys.responder_proof)):
            return self.refuse(Refusal.OTHER_SECRET)
        self._keys = keys
        self._dialect = self._versions.dialect(welcome.version, welcome.features)
        return PeerProof(welcome.identity)

    def confirm(self) -> Send:
        """Continue with the proven responder, which may then let this node in."""
        assert self._keys is not None, "confirm comes after PeerProof"
        assert not self._has_confirmed
        self._has_confirmed = True
        return Send(frame(FrameKind.PROVE, proof_of(self._keys.initiator_proof)))


class Responder(_Side):
    """The side that accepted the connection."""

    _keys: StreamKeys | None = None
    _proven = False

    def receive(self, chunk: bytes) -> list[HandshakeStep]:
        """Return the steps that follow from `chunk`.

        A peer that begins with TLS is told that this node has no certificate.
        """
        if self._keys is None and not self._buffer and chunk[:1] == TLS_RECORD:
            return [self.refuse(Refusal.NO_TLS)]
        return super().receive(chunk)

    def _step(self, kind: FrameKind, body: bytes) -> HandshakeStep:
        if kind is FrameKind.HELLO and self._keys is None:
            return self._read_hello(body)
        if kind is FrameKind.PROVE and self._keys is not None and not self._proven:
            assert self._peer is not None
            if not hmac.compare_digest(body, proof_of(self._keys.initiator_proof)):
                return self.refuse(Refusal.OTHER_SECRET)
            self._proven = True
            return PeerProof(self._peer)
        return super()._step(kind, body)

    def _read_hello(self, body: bytes) -> HandshakeStep:
        hello: Hello = _unpack_hello(body)
        if (reason := self._refusal_of(hello.identity, hello.label)) is not None:
            return self.refuse(reason)
        theirs = Versions(hello.version_min, hello.version_max, Feature(hello.features))
        if (dialect := self._versions.common(theirs)) is None:
            return self.refuse(Refusal.OTHER_VERSION, f"it speaks {theirs}, not {self._versions}")
        if (key_id := self._keyring.common(hello.key_ids)) is None:
            return self.refuse(Refusal.OTHER_SECRET)
        secret = self._keyring.secret(key_id)
        assert secret is not None
        welcome = _pack_welcome(
            Welcome(dialect.version, key_id, self._label, self.me, self._public, dialect.features)
        )
        transcript = hashlib.sha256(frame(FrameKind.HELLO, body) + welcome).digest()
        self._keys = derive_keys(key_id, secret, self._private, hello.public_key, transcript)
        self._dialect = dialect
        return Send(frame(FrameKind.WELCOME, welcome + proof_of(self._keys.responder_proof)))

    def accept(self) -> tuple[Send, SecureStream]:
        """Let the proven peer in."""
        assert self._proven, "accept comes after PeerProof"
        keys = self._keys
        assert keys is not None
        self._done = True
        established = self._established(keys, keys.to_initiator, keys.to_responder)
        return Send(frame(FrameKind.ACCEPT)), established
