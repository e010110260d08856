import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.redis.pubsub.payloads import (
    COUNT_MAX,
    MESSAGE_BYTES_MAX,
    PART_BYTES,
    PARTS_MAX,
    PUBLICATIONS,
    SUBSCRIPTIONS,
    Publication,
    PublicationJoiner,
    PublicationPart,
    SubscriberCount,
    SubscriberCounts,
    count_payloads,
    encode_publication,
    part_of,
)
from meshlb.redis.pubsub.subscriptions import NAME_BYTES_MAX, SubscribedName, SubscriptionKind
from meshlb.wire.limits import PAYLOAD_BYTES_MAX

NEWS = SubscribedName(SubscriptionKind.CHANNEL, b"news")
LONG = Publication(NEWS, b"x" * PART_BYTES * 3)


def split(publication: Publication, number: int = 1) -> list[PublicationPart]:
    encoded = encode_publication(publication)
    return [part_of(encoded, number, index) for index in range(part_of(encoded, number, 0).parts)]


@pytest.mark.parametrize("size", [0, 1, PART_BYTES - 10, PART_BYTES, 5 * PART_BYTES])
def test_a_publication_arrives_as_it_was(size: int) -> None:
    sent = Publication(SubscribedName(SubscriptionKind.SHARD, b"\xff"), b"x" * size)
    parts = split(sent)
    assert max(len(PUBLICATIONS.pack(part)) for part in parts) <= PAYLOAD_BYTES_MAX
    joiner = PublicationJoiner()
    assert [joiner.join(part) for part in parts] == [None] * (len(parts) - 1) + [sent]


def test_the_longest_message_can_be_joined() -> None:
    sent = Publication(NEWS, bytes(MESSAGE_BYTES_MAX - len(NEWS.text)))
    joiner = PublicationJoiner()
    assert [joiner.join(part) for part in split(sent)][-1] == sent


@given(st.sets(st.integers(0, 11)))
def test_a_lost_part_loses_only_its_own_publication(lost: set[int]) -> None:
    joiner = PublicationJoiner()
    sent = [Publication(NEWS, bytes([65 + number]) * PART_BYTES * 3) for number in range(3)]
    parts = [part for number, each in enumerate(sent, 1) for part in split(each, number)]
    assert len(parts) == 12
    heard = [joiner.join(part) for number, part in enumerate(parts) if number not in lost]
    whole = [each for at, each in enumerate(sent) if not lost & set(range(4 * at, 4 * at + 4))]
    assert list(filter(None, heard)) == whole


@pytest.mark.parametrize(
    "payload",
    [
        b"", b"\xc1", msgpack.packb([1]), msgpack.packb({}), msgpack.packb([1, 0, 1, "text"]),
        msgpack.packb([1, 0, 0, b""]), msgpack.packb([1, 1, 1, b""]),
        msgpack.packb([1, 0, 1, b"no array"]), msgpack.packb([True, 0, 1, b""]),
        msgpack.packb([1, 0, 2**31, b""]), msgpack.packb([1, 0, 1, msgpack.packb([9, b"", b""])]),
    ],
)  # fmt: skip
def test_a_malformed_part_is_refused(payload: bytes) -> None:
    joiner = PublicationJoiner()
    with pytest.raises(ValueError, match=r"has an unexpected type|of a part is out of range"):
        joiner.join(PUBLICATIONS.unpack(payload))
    *_, heard = [joiner.join(part) for part in split(LONG)]
    assert heard == LONG


NEWS, ALL = (
    SubscribedName(SubscriptionKind.CHANNEL, b"news"),
    SubscribedName(SubscriptionKind.PATTERN, b"\xff*"),
)


@pytest.mark.parametrize("by_name", [{NEWS: 3, ALL: 0}, {}])
@pytest.mark.parametrize("is_snapshot", [True, False])
def test_counts_arrive_as_they_were(by_name: dict[SubscribedName, int], is_snapshot: bool) -> None:
    [told] = count_payloads(by_name, is_snapshot=is_snapshot)
    heard = SUBSCRIPTIONS.unpack(SUBSCRIPTIONS.pack(told))
    assert (heard.is_snapshot, heard.by_name()) == (is_snapshot, by_name)


def test_many_names_take_several_payloads_and_the_first_resets_the_list() -> None:
    names = [
        SubscribedName(SubscriptionKind.CHANNEL, bytes([number]) * NAME_BYTES_MAX)
        for number in range(5)
    ]
    told = [*count_payloads(dict.fromkeys(names, 1), is_snapshot=True)]
    assert max(len(SUBSCRIPTIONS.pack(each)) for each in told) <= PAYLOAD_BYTES_MAX
    assert [each.is_snapshot for each in told] == [True, False, False, False, False]
    assert [name for each in told for name in each.by_name()] == names


@pytest.mark.parametrize("number", [-1, COUNT_MAX + 1])
def test_a_number_of_subscribers_that_cannot_be_is_refused(number: int) -> None:
    with pytest.raises(ValueError, match="count is out of range"):
        SubscriberCounts(True, (SubscriberCount(*NEWS, number),)).by_name()


def test_a_publication_of_too_many_parts_is_refused_at_its_first() -> None:
    with pytest.raises(ValueError, match="out of range"):
        PublicationJoiner().join(PublicationPart(1, 0, PARTS_MAX + 1, b"x"))
