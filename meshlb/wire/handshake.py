"""The handshake that opens a stream between two members, and authenticates both of them.

Each side says who it is, and proves that it holds one of the cluster's secrets. Both sides are
state machines without I/O: they receive bytes, and return steps for the caller to carry out. The
caller passes in a fresh X25519 key, and decides whether to admit a peer that has proven itself.

    initiator                                responder
        HELLO  ────────────────────────────▶            versions, key ids, cluster label,
                                                        identity, public key
               ◀──────────────────────────── WELCOME    chosen version and key id, cluster label,
                                                        identity, public key, proof
        PROVE  ────────────────────────────▶            proof
               ◀──────────────────────────── ACCEPT     or, at any point, REFUSE with a reason
        sealed frames ◀────────────────────▶ sealed frames, which are encrypted and authenticated

Keys and proofs come from HKDF over the X25519 result, the chosen secret and the transcript, which
is a hash of HELLO and WELCOME. So a stolen secret does not decrypt recorded streams, and an
attacker without a secret cannot pose as a member. A REFUSE is not encrypted and proves nothing: its
receiver logs the reason and keeps trying.

Spec: protocol/spec/handshake.md.
"""

import enum
import hashlib
import hmac
import struct
from dataclasses import replace
from typing import NewType

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from meshlb.errors import WireError
from meshlb.model import Address, BootId, KeyId, NodeName
from meshlb.records import dataclass
from meshlb.version import UPGRADE_PATH
from meshlb.wire.codec import record_codec
from meshlb.wire.limits import HANDSHAKE_FRAME_BYTES_MAX
from meshlb.wire.refusal import Refusal
from meshlb.wire.schema import register_bytes_type, register_text_type
from meshlb.wire.seal import (
    CLUSTER_LABEL_BYTES,
    ClusterLabel,
    FrameOpener,
    FrameSealer,
    Keyring,
    derive,
)
from meshlb.wire.versions import (
    ALL_FEATURES,
    NO_FEATURES,
    OUR_VERSIONS,
    REQUIRED_FEATURE,
    Dialect,
    Feature,
    Versions,
)

PublicKey = NewType("PublicKey", bytes)
Proof = NewType("Proof", bytes)
Reason = NewType("Reason", str)
EPHEMERAL_KEY_BYTES = 32
PROOF_BYTES = 32
TLS_FIRST_BYTE = b"\x16"
"""The first byte that a TLS client sends: the content type of a handshake record."""

register_bytes_type(ClusterLabel, CLUSTER_LABEL_BYTES)
register_bytes_type(PublicKey, EPHEMERAL_KEY_BYTES)
register_bytes_type(Proof, PROOF_BYTES)
register_text_type(Reason)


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
    """A random number that the node draws each time it starts."""
    address: Address
    """The address at which the other members reach the node."""
    clusters: tuple[int, ...] = ()
    """The id of the node's cluster, followed by the ids of the clusters from which that descends.

    An id is a random number, the `origin` of the list of voters. A cluster draws a new one when it
    has lost its majority for good, and then descends from its former self. The tuple is empty if
    the node would join any cluster.
    """


@dataclass(frozen=True, slots=True)
class Hello:
    """The initiator's first message."""

    version_min: int
    version_max: int
    key_ids: tuple[KeyId, ...]
    """The ids of the secrets that the initiator holds."""
    label: ClusterLabel
    """A hash of the cluster's name."""
    identity: Identity
    public_key: PublicKey
    features: int = 0
    """The initiator's optional capabilities, as `Feature` bits."""


@dataclass(frozen=True, slots=True)
class Welcome:
    """The responder's answer; its proof follows in the same frame."""

    version: int
    key_id: KeyId
    """The id of the secret that the responder has chosen for this stream."""
    label: ClusterLabel
    identity: Identity
    public_key: PublicKey
    features: int = 0
    """The features of the initiator that the responder has as well."""


@dataclass(frozen=True, slots=True)
class Refuse:
    """The reason for a refusal. It is sent as text, because a later version may add reasons."""

    reason: Reason
    is_synced: bool = True
    """Whether the sender is in sync, that is, has finished joining its cluster.

    If so, the refused peer learns that there is a cluster already, which does not let it in.
    """


_pack_hello, _unpack_hello = record_codec(Hello)
_pack_welcome, _unpack_welcome = record_codec(Welcome)
_pack_refuse, _unpack_refuse = record_codec(Refuse)
_FRAME_HEADER = struct.Struct("!BH")
"""The header of a handshake message: its kind, and the length of its body."""


@dataclass(frozen=True, slots=True)
class StreamKeys:
    """The four keys of a stream, 32 bytes each, derived from the secret with the id `key_id`."""

    key_id: KeyId
    initiator_proof: bytes
    responder_proof: bytes
    to_responder: bytes
    to_initiator: bytes


def derive_keys(
    key_id: KeyId,
    secret: bytes,
    private_key: X25519PrivateKey,
    peer_public_key: bytes,
    transcript: bytes,
) -> StreamKeys:
    """Derive a stream's keys from the X25519 exchange, the cluster's secret and the transcript.

    Raises:
        WireError: the peer's public key is a low-order point, so that the result of the exchange
            would not depend on our private key.
    """
    try:
        shared_secret = private_key.exchange(X25519PublicKey.from_public_bytes(peer_public_key))
    except ValueError as error:
        raise WireError("the public key is a low-order point") from error
    purpose = b"meshlb stream" + transcript
    key_material = derive(shared_secret, salt=secret, purpose=purpose, size_bytes=4 * 32)
    return StreamKeys(
        key_id, key_material[:32], key_material[32:64], key_material[64:96], key_material[96:]
    )


def proof_of(key: bytes) -> bytes:
    """Return the proof that a side holds the secret from which `key` was derived."""
    return hmac.digest(key, b"meshlb proof", "sha256")


@dataclass(frozen=True, slots=True)
class Send:
    """The step that tells the caller to write `payload` to the peer."""

    payload: bytes


@dataclass(frozen=True, slots=True)
class PeerProof:
    """The step that reports that the peer has proven its identity.

    To admit the peer, call `Initiator.confirm` or `Responder.accept`. Otherwise call `refuse`.
    """

    peer: Identity


@dataclass(frozen=True, slots=True)
class SecureStream:
    """The last step of a successful handshake, with all that is needed to use the stream."""

    peer: Identity
    dialect: Dialect
    """The protocol version and the features that both nodes have."""
    key_id: KeyId
    """The id of the secret that authenticated the handshake."""
    sealer: FrameSealer
    """The encryptor for outgoing frames."""
    opener: FrameOpener
    """The decryptor for incoming frames."""
    trailing_data: bytes
    """The bytes that were received after the handshake; pass them to `opener`."""
    is_quiet: bool = False
    """Whether the peer has dialled this as a quiet stream, in addition to its usual one."""


@dataclass(frozen=True, slots=True)
class RefusePeer:
    """The step in which this node refuses the peer: the caller writes `payload`, then closes.

    Attributes:
        claimed_name: the name that the peer has given, possibly without proof; None if it has not
            given one yet.
        detail: an explanation of the reason, if more is known about it.
        old_peer: the proven peer, if it is refused because its release is too old.
    """

    reason: Refusal
    claimed_name: NodeName | None
    payload: bytes
    detail: str = ""
    old_peer: Identity | None = None


@dataclass(frozen=True, slots=True)
class PeerRefusal:
    """The step that reports that the peer refuses this node: the caller closes the connection.

    A refusal is not authenticated, so it may also come from somebody between the two nodes.
    `is_synced` is whether the peer says that it has finished joining its cluster.
    """

    reason: Refusal
    is_synced: bool = True


HandshakeStep = Send | PeerProof | SecureStream | RefusePeer | PeerRefusal


def pack_frame(kind: FrameKind, body: bytes = b"") -> bytes:
    """Put the header in front of `body`, and return a handshake message that is ready to send."""
    assert len(body) <= HANDSHAKE_FRAME_BYTES_MAX
    return _FRAME_HEADER.pack(kind, len(body)) + body


def refuse_frame(reason: Refusal, *, is_synced: bool = True) -> bytes:
    """Return the unencrypted message that tells a peer why it is refused."""
    return pack_frame(FrameKind.REFUSE, _pack_refuse(Refuse(Reason(reason.value), is_synced)))


class _Side:
    """The base of both sides, which splits the input into messages and takes a step for each."""

    _dialect: Dialect

    def __init__(
        self,
        me: Identity,
        *,
        keyring: Keyring,
        label: ClusterLabel,
        ephemeral: bytes,
        versions: Versions = OUR_VERSIONS,
        is_synced: bool = True,
    ) -> None:
        """Prepare one handshake.

        Args:
            keyring: the cluster secrets that this node holds.
            label: the hash of the cluster's name, which the peer has to have too.
            ephemeral: fresh random bytes, which become this side's X25519 private key.
            is_synced: whether this node has finished joining its cluster; sent in a REFUSE.
        """
        assert len(ephemeral) == EPHEMERAL_KEY_BYTES
        self.me = me
        self._versions = versions
        self._is_synced = is_synced
        self._keyring = keyring
        self._label = label
        self._private_key = X25519PrivateKey.from_private_bytes(ephemeral)
        self._public_key = PublicKey(self._private_key.public_key().public_bytes_raw())
        self._buffer = bytearray()
        self._peer: Identity | None = None
        """The identity that the peer has claimed, which may not be proven yet."""
        self._has_ended = False

    def receive(self, chunk: bytes) -> list[HandshakeStep]:
        """Process bytes from the peer, and return the steps that the caller has to carry out.

        This must not be called after the handshake has ended.

        Raises:
            WireError: the peer does not speak this protocol; close without an answer.
        """
        assert not self._has_ended, "the handshake has ended"
        self._buffer += chunk
        steps: list[HandshakeStep] = []
        while (received := self._next_frame()) is not None:
            kind, body = received
            if kind is FrameKind.REFUSE:
                refuse: Refuse = _unpack_refuse(body)
                refusal = Refusal.of(refuse.reason)
                step: HandshakeStep = self._end_with(PeerRefusal(refusal, refuse.is_synced))
            else:
                step = self._handle_frame(kind, body)
            steps.append(step)
            if not isinstance(step, Send):
                break  # The handshake has ended, or the caller has to decide whether to go on.
        return steps

    def refuse(self, reason: Refusal, detail: str = "") -> RefusePeer:
        """End the handshake, because the node does not want this peer."""
        self._has_ended = True
        claimed_name = self._peer.name if self._peer else None
        payload = refuse_frame(reason, is_synced=self._is_synced)
        return RefusePeer(reason, claimed_name, payload, detail)

    def refuse_if_too_old(self) -> RefusePeer | None:
        """End the handshake if the proven peer runs a release before `OLDEST_RELEASE`."""
        if self._dialect.has(REQUIRED_FEATURE):
            return None
        refused = self.refuse(Refusal.OTHER_VERSION, f"its release is too old; {UPGRADE_PATH}")
        return replace(refused, old_peer=self._peer)

    def _next_frame(self) -> tuple[FrameKind, bytes] | None:
        """Take the next message from the buffer: its kind and body, or None if incomplete."""
        if not self._buffer:
            return None
        # The first byte is checked at once, even if the rest of the header is still missing.
        try:
            kind = FrameKind(self._buffer[0])
        except ValueError as error:
            raise WireError("expected a handshake message") from error

        if len(self._buffer) < _FRAME_HEADER.size:
            return None
        _, length = _FRAME_HEADER.unpack_from(self._buffer)
        if length > HANDSHAKE_FRAME_BYTES_MAX:
            raise WireError("a handshake message is too long")

        end = _FRAME_HEADER.size + length
        if len(self._buffer) < end:
            return None
        body = bytes(self._buffer[_FRAME_HEADER.size : end])
        del self._buffer[:end]
        return kind, body

    def _end_with(self, step: HandshakeStep) -> HandshakeStep:
        self._has_ended = True
        return step

    def _check_claimed_identity(self, peer: Identity, label: ClusterLabel) -> Refusal | None:
        """Record the identity that the peer claims, and check what needs no proof.

        Return the reason to refuse the peer, or None if there is none so far.
        """
        self._peer = peer
        if label != self._label:
            return Refusal.OTHER_CLUSTER
        if peer.name == self.me.name:
            return Refusal.SELF if peer.boot_id == self.me.boot_id else Refusal.NAME_TAKEN
        return None

    def _make_secure_stream(
        self, keys: StreamKeys, send_key: bytes, receive_key: bytes
    ) -> SecureStream:
        assert self._peer is not None
        sealer = FrameSealer(send_key)
        opener = FrameOpener(receive_key)
        trailing_data = bytes(self._buffer)
        return SecureStream(self._peer, self._dialect, keys.key_id, sealer, opener, trailing_data)

    def _handle_frame(self, kind: FrameKind, body: bytes) -> HandshakeStep:
        """Reject a message; subclasses override this to handle the messages that they expect."""
        raise WireError(f"{kind.name} was not expected at this point")


class Initiator(_Side):
    """The side that opened the connection."""

    _keys: StreamKeys | None = None
    """The keys of the stream; None until a WELCOME with a valid proof has arrived."""
    _has_confirmed = False
    """Whether `confirm` has produced the PROVE message."""

    def start(self) -> Send:
        """Return the first message; call it once, before `receive`."""
        hello = Hello(
            self._versions.lowest,
            self._versions.highest,
            self._keyring.key_ids,
            self._label,
            self.me,
            self._public_key,
            self._versions.features,
        )
        self._hello_frame = pack_frame(FrameKind.HELLO, _pack_hello(hello))
        return Send(self._hello_frame)

    def _handle_frame(self, kind: FrameKind, body: bytes) -> HandshakeStep:
        if kind is FrameKind.WELCOME and self._keys is None:
            return self._read_welcome(body)
        if kind is FrameKind.ACCEPT and self._has_confirmed and not body:
            keys = self._keys
            assert keys is not None
            return self._end_with(
                self._make_secure_stream(keys, keys.to_responder, keys.to_initiator)
            )
        return super()._handle_frame(kind, body)

    def _read_welcome(self, body: bytes) -> HandshakeStep:
        encoded_welcome, proof = body[:-PROOF_BYTES], body[-PROOF_BYTES:]
        welcome: Welcome = _unpack_welcome(encoded_welcome)
        if (reason := self._check_claimed_identity(welcome.identity, welcome.label)) is not None:
            return self.refuse(reason)
        if not self._versions.lowest <= welcome.version <= self._versions.highest:
            return self.refuse(Refusal.OTHER_VERSION)
        if (secret := self._keyring.secret(welcome.key_id)) is None:
            return self.refuse(Refusal.OTHER_SECRET)

        transcript = hashlib.sha256(self._hello_frame + encoded_welcome).digest()
        keys = derive_keys(
            welcome.key_id, secret, self._private_key, welcome.public_key, transcript
        )
        if not hmac.compare_digest(proof, proof_of(keys.responder_proof)):
            return self.refuse(Refusal.OTHER_SECRET)

        self._keys = keys
        self._dialect = self._versions.dialect(welcome.version, welcome.features)
        return PeerProof(welcome.identity)

    def confirm(self) -> Send:
        """Accept the proven responder, and return our own proof, so that it can admit this node."""
        assert self._keys is not None, "confirm comes after PeerProof"
        assert not self._has_confirmed
        self._has_confirmed = True
        return Send(pack_frame(FrameKind.PROVE, proof_of(self._keys.initiator_proof)))


class Responder(_Side):
    """The side that accepted the connection."""

    _keys: StreamKeys | None = None
    """The keys of the stream; None until an acceptable HELLO has arrived."""
    _welcome: Welcome
    """The answer to that HELLO."""
    _is_peer_proven = False
    _is_quiet = False

    def receive(self, chunk: bytes) -> list[HandshakeStep]:
        """Process bytes from the peer, and return the steps that the caller has to carry out.

        A peer that begins with TLS is told that this node has no certificate.
        """
        is_first_chunk = self._keys is None and not self._buffer
        if is_first_chunk and chunk[:1] == TLS_FIRST_BYTE:
            return [self.refuse(Refusal.NO_TLS)]
        return super().receive(chunk)

    def _handle_frame(self, kind: FrameKind, body: bytes) -> HandshakeStep:
        if kind is FrameKind.HELLO and self._keys is None:
            return self._read_hello(body)
        if kind is FrameKind.PROVE and self._keys is not None and not self._is_peer_proven:
            assert self._peer is not None
            if not hmac.compare_digest(body, proof_of(self._keys.initiator_proof)):
                return self.refuse(Refusal.OTHER_SECRET)
            self._is_peer_proven = True
            self._dialect = self._versions.dialect(self._welcome.version, self._welcome.features)
            return PeerProof(self._peer)
        return super()._handle_frame(kind, body)

    def _read_hello(self, body: bytes) -> HandshakeStep:
        hello: Hello = _unpack_hello(body)
        if (reason := self._check_claimed_identity(hello.identity, hello.label)) is not None:
            return self.refuse(reason)
        peer_versions = Versions(hello.version_min, hello.version_max, NO_FEATURES)
        if (dialect := self._versions.negotiate(peer_versions)) is None:
            return self.refuse(
                Refusal.OTHER_VERSION, f"it speaks {peer_versions}, not {self._versions}"
            )
        if (key_id := self._keyring.first_common_key_id(hello.key_ids)) is None:
            return self.refuse(Refusal.OTHER_SECRET)

        secret = self._keyring.secret(key_id)
        assert secret is not None
        # The bits stay a number until the peer is proven: `enum` keeps every `Feature` for ever.
        features = int(self._versions.features & ALL_FEATURES) & hello.features
        self._is_quiet = bool(hello.features & int(Feature.QUIET))
        self._welcome = Welcome(
            dialect.version, key_id, self._label, self.me, self._public_key, features
        )
        welcome = _pack_welcome(self._welcome)
        transcript = hashlib.sha256(pack_frame(FrameKind.HELLO, body) + welcome).digest()
        self._keys = derive_keys(key_id, secret, self._private_key, hello.public_key, transcript)
        return Send(pack_frame(FrameKind.WELCOME, welcome + proof_of(self._keys.responder_proof)))

    def accept(self) -> tuple[Send, SecureStream]:
        """Admit the proven peer; return the ACCEPT message to send, and the established stream."""
        assert self._is_peer_proven, "accept comes after PeerProof"
        keys = self._keys
        assert keys is not None
        self._has_ended = True
        stream = self._make_secure_stream(keys, keys.to_initiator, keys.to_responder)
        return Send(pack_frame(FrameKind.ACCEPT)), replace(stream, is_quiet=self._is_quiet)
