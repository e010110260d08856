from dataclasses import replace
from typing import Any, cast

import msgpack
import pytest

from meshlb.errors import SealError, WireError
from meshlb.model import Address, BootId, NodeName
from meshlb.wire import handshake
from meshlb.wire.handshake import (
    FrameKind,
    Identity,
    Initiator,
    PeerProof,
    PeerRefusal,
    RefusePeer,
    Responder,
    SecureStream,
    Send,
    refuse_frame,
)
from meshlb.wire.limits import HANDSHAKE_FRAME_BYTES_MAX
from meshlb.wire.refusal import Refusal
from meshlb.wire.seal import Keyring, cluster_label
from meshlb.wire.versions import (
    ALL_FEATURES,
    NO_FEATURES,
    OUR_VERSIONS,
    TERM_SHIFT,
    VERSION_MAX,
    Dialect,
    Feature,
    Versions,
)

ALICE = Identity(NodeName("alice"), BootId(1), Address("127.0.0.1", 7001))
BOB = Identity(NodeName("bob"), BootId(2), Address("127.0.0.1", 7002))
SECRET, OTHER = b"s" * 32, b"t" * 32
LATER = Versions(VERSION_MAX + 1, VERSION_MAX + 2, ALL_FEATURES)


def initiator(
    me: Identity = ALICE,
    *,
    secrets: tuple[bytes, ...] = (SECRET,),
    cluster: str = "shop",
    versions: Versions = OUR_VERSIONS,
) -> Initiator:
    return Initiator(
        me,
        keyring=Keyring(secrets),
        label=cluster_label(cluster),
        ephemeral=b"a" * 32,
        versions=versions,
    )


def responder(
    me: Identity = BOB, *, secrets: tuple[bytes, ...] = (SECRET,), versions: Versions = OUR_VERSIONS
) -> Responder:
    return Responder(
        me,
        keyring=Keyring(secrets),
        label=cluster_label("shop"),
        ephemeral=b"b" * 32,
        versions=versions,
    )


def welcome(dialler: Initiator, dialled: Responder) -> bytes:
    (step,) = dialled.receive(dialler.start().payload)
    assert isinstance(step, Send)
    return step.payload


def prove(dialler: Initiator, dialled: Responder) -> bytes:
    """What the dialler answers to the welcome."""
    (proven,) = dialler.receive(welcome(dialler, dialled))
    assert isinstance(proven, PeerProof)
    return dialler.confirm().payload


def shake(dialler: Initiator, dialled: Responder) -> tuple[SecureStream, SecureStream]:
    (proven,) = dialled.receive(prove(dialler, dialled))
    assert isinstance(proven, PeerProof)
    accept, inside = dialled.accept()
    (outside,) = dialler.receive(accept.payload)
    assert isinstance(outside, SecureStream)
    return outside, inside


def test_both_learn_who_the_other_is_and_frames_pass_both_ways() -> None:
    at_alice, at_bob = shake(initiator(), responder())
    assert (at_alice.peer, at_bob.peer) == (BOB, ALICE)
    assert list(at_bob.opener.receive(at_alice.sealer.seal(b"to bob"))) == [b"to bob"]
    assert list(at_alice.opener.receive(at_bob.sealer.seal(b"to alice"))) == [b"to alice"]


def test_a_frame_cannot_be_played_back_to_its_sender() -> None:
    at_alice, _ = shake(initiator(), responder())
    with pytest.raises(SealError, match="failed authentication"):
        list(at_alice.opener.receive(at_alice.sealer.seal(b"to bob")))


def test_nodes_with_one_secret_in_common_agree_on_it_in_either_order() -> None:
    shake(initiator(secrets=(OTHER, SECRET)), responder(secrets=(SECRET,)))
    shake(initiator(secrets=(SECRET,)), responder(secrets=(OTHER, SECRET)))


@pytest.mark.parametrize(
    ("dialler", "dialled", "refusal"),
    [
        ({"secrets": (OTHER,)}, {}, Refusal.OTHER_SECRET),
        ({"cluster": "shop-2"}, {}, Refusal.OTHER_CLUSTER),
        ({"me": replace(BOB, boot_id=BootId(3))}, {}, Refusal.NAME_TAKEN),
        ({"me": BOB}, {}, Refusal.SELF),
        ({"versions": LATER}, {}, Refusal.OTHER_VERSION),
        ({}, {"versions": LATER}, Refusal.OTHER_VERSION),
    ],
)
def test_a_peer_that_does_not_belong_is_refused_with_the_reason(
    dialler: dict[str, Any], dialled: dict[str, Any], refusal: Refusal
) -> None:
    one, other = initiator(**dialler), responder(**dialled)
    (step,) = other.receive(one.start().payload)
    assert isinstance(step, RefusePeer)
    assert step.reason is refusal
    assert one.receive(step.payload) == [PeerRefusal(refusal)]


@pytest.mark.parametrize(
    ("one", "other", "agreed"),
    [
        (OUR_VERSIONS, OUR_VERSIONS, Dialect(VERSION_MAX, ALL_FEATURES)),
        (Versions(2, 7, Feature(2**TERM_SHIFT - 1)), OUR_VERSIONS, Dialect(2, ALL_FEATURES)),
        (Versions(1, 2, NO_FEATURES), OUR_VERSIONS, Dialect(2)),
    ],
)
def test_both_settle_on_the_highest_common_version_and_the_features_of_both(
    one: Versions, other: Versions, agreed: Dialect
) -> None:
    for dialler, dialled in ((one, other), (other, one)):
        sides = shake(initiator(versions=dialler), responder(versions=dialled))
        assert [side.dialect for side in sides] == [agreed, agreed]


@pytest.mark.parametrize("secret", [SECRET, OTHER], ids=["never proven", "refused"])
def test_the_features_of_a_hello_leave_nothing_behind(secret: bytes) -> None:
    # `enum` keeps each combination of flags that was ever made.
    combinations = len(Feature._value2member_map_)
    for bits in range(0x123400, 0x123410):
        versions = Versions(VERSION_MAX, VERSION_MAX, cast("Feature", bits))
        responder().receive(initiator(secrets=(secret,), versions=versions).start().payload)
    assert len(Feature._value2member_map_) == combinations


def test_a_welcome_in_a_version_that_was_not_offered_is_refused() -> None:
    dialled, dialler = responder(), initiator(versions=LATER)
    offer = Initiator(
        ALICE, keyring=Keyring((SECRET,)), label=cluster_label("shop"), ephemeral=b"a" * 32
    )
    dialler.start()
    (answer,) = dialled.receive(offer.start().payload)
    assert isinstance(answer, Send)
    (step,) = dialler.receive(answer.payload)
    assert isinstance(step, RefusePeer)
    assert step.reason is Refusal.OTHER_VERSION


@pytest.mark.parametrize(
    ("place", "value"),
    [(1, 3), (4, ["malet", 1, ["127.0.0.1", 7001]]), (6, 0)],
    ids=["the highest version", "who it is", "the features"],
)
def test_a_changed_hello_breaks_the_proof(place: int, value: Any) -> None:
    """Both would settle for less or more, but neither believes the other any more."""
    dialler, dialled = initiator(), responder()
    fields = list(msgpack.unpackb(dialler.start().payload[3:]))
    fields[place] = value
    changed = handshake.pack_frame(handshake.FrameKind.HELLO, msgpack.packb(fields))
    (answer,) = dialled.receive(changed)
    assert isinstance(answer, Send)
    (step,) = dialler.receive(answer.payload)
    assert isinstance(step, RefusePeer)
    assert step.reason is Refusal.OTHER_SECRET


def test_a_changed_welcome_breaks_the_proof() -> None:
    dialler, dialled = initiator(), responder()
    body = welcome(dialler, dialled)[3:]
    fields = list(msgpack.unpackb(body[: -handshake.PROOF_BYTES]))
    fields[5] = int(NO_FEATURES)
    changed = msgpack.packb(fields) + body[-handshake.PROOF_BYTES :]
    (step,) = dialler.receive(handshake.pack_frame(handshake.FrameKind.WELCOME, changed))
    assert isinstance(step, RefusePeer)
    assert step.reason is Refusal.OTHER_SECRET


def test_a_refusal_that_only_a_later_version_knows_is_a_refusal() -> None:
    dialler = initiator()
    dialler.start()
    reason = handshake.pack_frame(handshake.FrameKind.REFUSE, msgpack.packb(["full-moon"]))
    assert dialler.receive(reason) == [PeerRefusal(Refusal.UNKNOWN)]


def test_either_side_may_refuse_a_proven_peer() -> None:
    for refuses_dialler in (True, False):
        dialler, dialled = initiator(), responder()
        dialled.receive(prove(dialler, dialled))
        one, other = (dialled, dialler) if refuses_dialler else (dialler, dialled)
        step = one.refuse(Refusal.LINKED)
        assert step.claimed_name == other.me.name
        assert other.receive(step.payload) == [PeerRefusal(Refusal.LINKED)]


def test_a_key_id_without_its_secret_proves_nothing() -> None:
    """The impostor copies the id that it saw in the clear, but cannot know the secret."""
    impostor = initiator(secrets=(OTHER,))
    real_ids = Keyring((SECRET,)).key_ids
    impostor._keyring = replace_key_ids(Keyring((OTHER,)), real_ids)
    dialled = responder()
    (step,) = impostor.receive(welcome(impostor, dialled))
    assert isinstance(step, RefusePeer)
    forged = handshake.pack_frame(handshake.FrameKind.PROVE, b"p" * 32)
    (answer,) = dialled.receive(forged)
    assert isinstance(answer, RefusePeer)
    assert answer.reason is Refusal.OTHER_SECRET


def replace_key_ids(keyring: Keyring, key_ids: tuple[handshake.KeyId, ...]) -> Keyring:
    object.__setattr__(keyring, "key_ids", key_ids)
    return keyring


def test_a_recorded_handshake_proves_nothing_to_another_start() -> None:
    dialler, dialled = initiator(), responder()
    hello = dialler.start().payload
    (answer,) = dialled.receive(hello)
    assert isinstance(answer, Send)
    assert isinstance(dialler.receive(answer.payload)[0], PeerProof)
    recorded_proof = dialler.confirm().payload

    later = Responder(
        BOB, keyring=Keyring((SECRET,)), label=cluster_label("shop"), ephemeral=b"c" * 32
    )
    assert isinstance(later.receive(hello)[0], Send)
    (step,) = later.receive(recorded_proof)
    assert isinstance(step, RefusePeer)
    assert step.reason is Refusal.OTHER_SECRET


def test_a_public_key_of_low_order_is_no_handshake() -> None:
    dialler = initiator()
    dialler._public_key = handshake.PublicKey(bytes(32))
    with pytest.raises(WireError, match="low-order"):
        responder().receive(dialler.start().payload)


def test_messages_may_arrive_byte_by_byte() -> None:
    dialler, dialled = initiator(), responder()
    steps = [step for byte in dialler.start().payload for step in dialled.receive(bytes([byte]))]
    assert len(steps) == 1


def test_bytes_behind_the_handshake_belong_to_the_frames() -> None:
    dialler, dialled = initiator(), responder()
    dialled.receive(prove(dialler, dialled))
    accept, at_bob = dialled.accept()
    (at_alice,) = dialler.receive(accept.payload + at_bob.sealer.seal(b"early"))
    assert isinstance(at_alice, SecureStream)
    assert list(at_alice.opener.receive(at_alice.trailing_data)) == [b"early"]


@pytest.mark.parametrize(
    "junk",
    [
        b"GET / HTTP/1.1\r\n\r\n",
        b"\x00" * 64,
        b"\x01\xff\xff",
        handshake.pack_frame(handshake.FrameKind.PROVE, b"x" * 32),
        handshake.pack_frame(handshake.FrameKind.ACCEPT),
        handshake.pack_frame(handshake.FrameKind.HELLO, b"\x90"),
        handshake.pack_frame(handshake.FrameKind.REFUSE, b"\x91\x03"),
    ],
)
def test_junk_instead_of_a_handshake_raises_a_wire_error(junk: bytes) -> None:
    with pytest.raises(WireError):
        responder().receive(junk)


def test_a_proof_sent_twice_is_out_of_turn() -> None:
    dialler, dialled = initiator(), responder()
    proof = prove(dialler, dialled)
    dialled.receive(proof)
    with pytest.raises(WireError, match="not expected"):
        dialled.receive(proof)


def test_an_early_accept_is_out_of_turn() -> None:
    dialler, dialled = initiator(), responder()
    dialler.receive(welcome(dialler, dialled))
    with pytest.raises(WireError, match="not expected"):
        dialler.receive(handshake.pack_frame(handshake.FrameKind.ACCEPT))


def test_a_forged_refusal_ends_only_this_handshake() -> None:
    dialler = initiator()
    dialler.start()
    assert dialler.receive(refuse_frame(Refusal.TOO_MANY)) == [PeerRefusal(Refusal.TOO_MANY)]


def test_a_stranger_cannot_announce_a_long_handshake_message() -> None:
    header = bytes([FrameKind.HELLO]) + (HANDSHAKE_FRAME_BYTES_MAX + 1).to_bytes(2)
    with pytest.raises(WireError, match="too long"):
        responder().receive(header)


@pytest.mark.parametrize(
    ("other", "reason"),
    [
        ({"cluster": "bank"}, Refusal.OTHER_CLUSTER),
        ({"secrets": (b"?" * 32,)}, Refusal.OTHER_SECRET),
    ],
)
def test_a_welcome_for_another_cluster_or_secret_is_refused_with_that_reason(other, reason) -> None:
    dialler = initiator(**other)
    dialler.start()
    (refused,) = dialler.receive(welcome(initiator(), responder()))
    assert refused.reason is reason


def test_a_peer_cannot_prove_itself_with_an_empty_secret_of_its_own() -> None:
    class Insisting(Keyring):
        def first_common_key_id(self, key_ids):
            return self.key_ids[0]

    stranger = Responder(
        BOB, keyring=Insisting((bytes(32),)), label=cluster_label("shop"), ephemeral=b"b" * 32
    )
    dialler = initiator()
    (refused,) = dialler.receive(welcome(dialler, stranger))
    assert refused.reason is Refusal.OTHER_SECRET


def test_a_message_of_the_greatest_length_is_awaited() -> None:
    assert (
        responder().receive(bytes([FrameKind.HELLO]) + HANDSHAKE_FRAME_BYTES_MAX.to_bytes(2)) == []
    )


def test_each_message_is_taken_only_once_and_only_under_its_own_kind() -> None:
    def assert_unexpected(side: Initiator | Responder, message: bytes) -> None:
        with pytest.raises(WireError, match="not expected"):
            side.receive(message)

    dialler, dialled = initiator(), responder()
    hello, answer = dialler.start().payload, welcome(initiator(), responder())
    for side, message in ((dialled, hello), (dialler, answer)):
        assert_unexpected(side, bytes([FrameKind.PROVE]) + message[1:])
        side.receive(message)
        assert_unexpected(side, message)
    dialler.confirm()
    assert_unexpected(dialler, handshake.pack_frame(FrameKind.PROVE))
    assert_unexpected(dialler, handshake.pack_frame(FrameKind.ACCEPT, b"a body"))


def test_only_the_first_byte_of_a_stream_can_announce_tls() -> None:
    (refused,) = responder().receive(b"\x16\x03\x01")
    assert refused.reason is Refusal.NO_TLS
    dialled = responder()
    assert dialled.receive(b"\x01\x00") == dialled.receive(b"\x16") == []
    dialled = responder()
    welcome(initiator(), dialled)
    with pytest.raises(WireError):
        dialled.receive(b"\x16")


def test_no_feature_has_the_bit_of_a_member_that_stands_aside() -> None:
    assert max(Feature) < 1 << (TERM_SHIFT - 1)
