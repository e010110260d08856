from copy import copy

import pytest

from meshlb.errors import SealError
from meshlb.model import BootId, NodeName
from meshlb.wire.limits import (
    DATAGRAM_BYTES_MAX,
    DATAGRAM_PLAIN_BYTES_MAX,
    FRAME_PLAIN_BYTES_MAX,
    FRAME_SEALED_BYTES_MAX,
    REPLAY_SENDERS_MAX,
    REPLAY_WINDOW_BITS,
)
from meshlb.wire.seal import (
    DatagramError,
    DatagramOpener,
    DatagramSealer,
    FrameOpener,
    FrameSealer,
    Keyring,
    ReplayWindow,
    cluster_label,
)

OLD, NEW = b"o" * 32, b"n" * 32
SHOP = cluster_label("shop")
LB_1, BOOT = NodeName("lb-1"), BootId(7)


def sealer(
    *secrets: bytes, cluster: str = "shop", boot_id: int = BOOT, name: str = LB_1
) -> DatagramSealer:
    return DatagramSealer(
        Keyring(secrets or (OLD,)),
        label=cluster_label(cluster),
        sender=NodeName(name),
        boot_id=BootId(boot_id),
    )


def opener(*secrets: bytes) -> DatagramOpener:
    opener = DatagramOpener(Keyring(secrets or (OLD,)), label=SHOP)
    opener.introduce(LB_1, BOOT)
    opener.mark_proven(LB_1, BOOT, counter=0)
    return opener


def refusal(opener: DatagramOpener, datagram: bytes) -> str:
    with pytest.raises(DatagramError) as caught:
        opener.open(datagram)
    return caught.value.reason


def test_a_datagram_opens_once_and_names_its_sender() -> None:
    receiver, datagram = opener(), sealer().seal(b"hello")
    opened = receiver.open(datagram)
    assert (opened.sender, opened.boot_id, opened.plain) == (LB_1, BOOT, b"hello")
    assert refusal(receiver, datagram) == "replay"


def test_every_flipped_bit_is_refused_and_leaves_the_window_alone() -> None:
    receiver, datagram = opener(), sealer().seal(b"hello")
    for index in range(len(datagram)):
        refusal(receiver, datagram[:index])
        for bit in range(8):
            forged = bytearray(datagram)
            forged[index] ^= 1 << bit
            refusal(receiver, bytes(forged))
    assert receiver.open(datagram).plain == b"hello"


def test_the_reason_of_a_refusal_says_what_differs() -> None:
    receiver = opener()
    assert refusal(receiver, b"x" * (DATAGRAM_BYTES_MAX + 1)) == "malformed"
    assert refusal(receiver, b"\x02" + sealer().seal(b"")[1:]) == "version"
    assert refusal(receiver, sealer(cluster="other").seal(b"")) == "cluster"
    assert refusal(receiver, sealer(NEW).seal(b"")) == "key"
    assert refusal(receiver, sealer(boot_id=8).seal(b"")) == "unknown"
    assert refusal(receiver, sealer().seal(b"")[:-1] + b"!") == "seal"


def test_the_longest_plaintext_under_the_longest_name_fits_a_datagram() -> None:
    longest = sealer(name="n" * 63).seal(b"x" * DATAGRAM_PLAIN_BYTES_MAX)
    assert len(longest) == DATAGRAM_BYTES_MAX


def test_all_secrets_open_and_the_first_seals() -> None:
    assert opener(NEW, OLD).open(sealer(OLD, NEW).seal(b"old")).plain == b"old"
    assert opener(NEW, OLD).open(sealer(NEW, OLD).seal(b"new")).plain == b"new"
    assert refusal(opener(NEW), sealer(OLD, NEW).seal(b"")) == "key"


def test_a_changed_keyring_keeps_counter_and_windows() -> None:
    sender, receiver = sealer(OLD), opener(OLD)
    first = sender.seal(b"1")
    receiver.open(first)
    sender.set_keyring(Keyring((NEW, OLD)))
    receiver.set_keyring(Keyring((NEW, OLD)))
    assert receiver.open(sender.seal(b"2")).plain == b"2"
    assert refusal(receiver, first) == "replay"


def test_a_late_datagram_opens_within_the_window_and_not_behind_it() -> None:
    sender, receiver = sealer(), opener()
    datagrams = [sender.seal(b"") for _ in range(REPLAY_WINDOW_BITS + 1)]
    receiver.open(datagrams[2])
    receiver.open(datagrams[-1])
    receiver.open(datagrams[1])
    assert {refusal(receiver, datagrams[seen]) for seen in (0, 1, 2, -1)} == {"replay"}


def test_a_sender_that_has_not_proven_its_counter_opens_as_such_and_leaves_no_trace() -> None:
    sender, receiver = sealer(), DatagramOpener(Keyring((OLD,)), label=SHOP)
    receiver.introduce(LB_1, BOOT)
    recorded = sender.seal(b"recorded")
    for _ in range(2):
        opened = receiver.open(recorded)
        assert (opened.is_proven, opened.counter) == (False, 1)
    assert refusal(receiver, recorded[:-1] + b"!") == "seal"


def test_everything_sealed_before_the_proof_is_a_replay_after_it() -> None:
    sender, receiver = sealer(), DatagramOpener(Keyring((OLD,)), label=SHOP)
    receiver.introduce(LB_1, BOOT)
    recorded = [sender.seal(b"recorded") for _ in range(5)]
    answer = sender.seal(b"answer")
    receiver.mark_proven(LB_1, BOOT, counter=receiver.open(answer).counter)
    assert {refusal(receiver, datagram) for datagram in [*recorded, answer]} == {"replay"}
    later = sender.seal(b"later")
    assert receiver.open(later).is_proven
    receiver.mark_proven(LB_1, BOOT, counter=0)
    assert refusal(receiver, later) == "replay"


def test_a_stranger_cannot_be_proven() -> None:
    receiver = opener()
    receiver.mark_proven(LB_1, BootId(99), counter=1)
    assert refusal(receiver, sealer(boot_id=99).seal(b"")) == "unknown"


def test_introductions_are_bounded_and_the_oldest_makes_room() -> None:
    receiver = opener()
    for boot_id in range(1_000, 1_000 + REPLAY_SENDERS_MAX):
        receiver.introduce(LB_1, BootId(boot_id))
    assert (LB_1, BOOT) not in receiver._windows
    assert (LB_1, BootId(1_000)) in receiver._windows


def test_a_sender_that_is_in_use_outlasts_the_restarts_of_other_members() -> None:
    receiver, steady = opener(), sealer()
    for boot_id in range(2 * REPLAY_SENDERS_MAX):
        receiver.introduce(NodeName("lb-2"), BootId(boot_id))
        assert receiver.open(steady.seal(b"hello")).is_proven
    assert len(receiver._windows) == REPLAY_SENDERS_MAX


def test_a_keyring_hides_its_secrets() -> None:
    assert "ooo" not in repr(Keyring((OLD,)))


def test_frames_open_in_order_whatever_pieces_they_arrive_in() -> None:
    sender, receiver = FrameSealer(OLD), FrameOpener(OLD)
    stream = b"".join(sender.seal(plain) for plain in (b"one", b"", b"x" * FRAME_PLAIN_BYTES_MAX))
    received: list[bytes] = []
    for start in range(0, len(stream), 50_021):
        received += receiver.receive(stream[start : start + 50_021])
    assert received == [b"one", b"", b"x" * FRAME_PLAIN_BYTES_MAX]
    assert not receiver._buffer
    with pytest.raises(SealError):
        list(receiver.receive(stream[:100]))  # The first one again.


def test_a_frame_length_out_of_range_is_refused_before_the_frame_arrives() -> None:
    for length in (0, 15, FRAME_SEALED_BYTES_MAX + 1, 2**32 - 1):
        with pytest.raises(SealError):
            list(FrameOpener(OLD).receive(length.to_bytes(4, "big")))


def test_peers_that_restart_again_and_again_cannot_fill_the_memory() -> None:
    receiver = opener()
    for boot_id in range(2 * REPLAY_SENDERS_MAX + 1):
        receiver.introduce(LB_1, BootId(boot_id))
        receiver.open(sealer(boot_id=boot_id).seal(b"hello"))
    assert receiver._cached_cipher.cache_info().currsize == 2 * REPLAY_SENDERS_MAX


def test_a_sealer_that_is_restored_from_a_snapshot_skips_the_counters_used_since() -> None:
    running, peer = sealer(), opener()
    running.skip_nonces_after_gap(0)
    restored = {100: copy(running), 101: copy(running)}
    for now in (*range(30), *range(60, 100)):
        running.skip_nonces_after_gap(now)
        peer.open(running.seal(b"before"))
    for now, each in restored.items():
        each.skip_nonces_after_gap(now)
        assert peer.open(each.seal(b"after")).plain == b"after"


@pytest.mark.parametrize("name", ["n", "n" * 63])
def test_datagrams_open_at_the_limits_of_their_sizes(name: str) -> None:
    sender, receiver = sealer(name=name), opener()
    receiver.introduce(NodeName(name), BOOT)
    for plain in (b"", b"x" * DATAGRAM_PLAIN_BYTES_MAX):
        assert receiver.open(sender.seal(plain)).plain == plain
    assert refusal(receiver, sender.seal(b"")[:-1]) == "malformed"


def test_another_introduction_keeps_the_window() -> None:
    receiver, datagram = opener(), sealer().seal(b"")
    receiver.open(datagram)
    receiver.introduce(LB_1, BOOT)
    assert refusal(receiver, datagram) == "replay"


@pytest.mark.parametrize("jump", [2, 2_047, 2_048, 2_049])
def test_a_jump_leaves_the_skipped_counters_fresh_within_the_window(jump: int) -> None:
    """Rule S5."""
    window = ReplayWindow()
    window.accept(jump)
    fresh = [counter for counter in range(jump + 1) if window.is_fresh(counter)]
    assert fresh == [counter for counter in range(1, jump) if jump - counter < 2_048]


def test_the_counter_grows_by_one_unless_more_than_ten_seconds_have_passed() -> None:
    """Rule S2."""
    sender, receiver, counters = sealer(), opener(), []
    for now in (100, 110, 50, 61):
        sender.skip_nonces_after_gap(now)
        counters.append(receiver.open(sender.seal(b"")).counter)
    assert counters[:3] == [1, 2, 3]
    assert counters[3] > 1_000_000


def test_a_frame_opens_with_its_last_byte() -> None:
    sender, receiver = FrameSealer(OLD), FrameOpener(OLD)
    for plain in (b"a long one", b"short"):
        opened = [list(receiver.receive(bytes([byte]))) for byte in sender.seal(plain)]
        assert opened[-1] == [plain]
