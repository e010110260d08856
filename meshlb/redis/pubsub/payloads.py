"""The payloads with which nodes exchange published messages and subscriber counts.

Both are split into parts, so that each part fits into one broadcast, a message of limited size to
the other nodes. The parts from one sender arrive in order; if a part is missing, the whole
publication is lost.

Spec: protocol/spec/broadcast.md, "Topics".
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.paging import paginate
from meshlb.wire.topics import PayloadCodec

# Publications ------------------------------------------------------------------------------

MESSAGE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The maximum size of a message plus its channel's name. A larger publication is refused."""

PART_BYTES: Final = PAYLOAD_BYTES_MAX - 32
"""How much of a publication one part carries; the rest of the payload is for its other fields."""

PARTS_MAX: Final = MESSAGE_BYTES_MAX // PART_BYTES + 2
"""The most parts of one publication; a publication that announces more is dropped."""


class Publication(NamedTuple):
    """A message for the subscribers of a channel."""

    channel: SubscribedName
    message: bytes


class PublicationPart(NamedTuple):
    """A part of a publication that fits into a broadcast."""

    number: int
    """The sender's sequence number of the publication, which all its parts share."""
    place: int
    """The index of this part within the publication, from 0."""
    parts: int
    """The number of parts that the publication has."""
    data: bytes


_PUBLICATION_CODEC: Final = PayloadCodec(tuple[SubscriptionKind, bytes, bytes])
"""Encodes a publication before it is split: the channel's kind, its name, and the message."""

_new_tuple: Final = tuple.__new__
"""Builds a named tuple in a third of the time that its constructor takes."""


def make_publication(kind: SubscriptionKind, channel: bytes, message: bytes) -> Publication:
    """Return a `Publication` of `message` on a channel, faster than its constructor would."""
    return _new_tuple(Publication, (_new_tuple(SubscribedName, (kind, channel)), message))


class PublicationSplitter:
    """Splits the publications of this node's clients into parts; one per node."""

    def __init__(self) -> None:
        self._number = 0

    def split(self, publication: Publication) -> list[PublicationPart]:
        """Return the parts of a publication, in the order in which they have to arrive."""
        (kind, text), message = publication
        packed = _PUBLICATION_CODEC.pack((kind, text, message))
        self._number += 1
        if len(packed) <= PART_BYTES:
            return [_new_tuple(PublicationPart, (self._number, 0, 1, packed))]
        count = -(-len(packed) // PART_BYTES)  # Divide, rounding up.
        return [
            PublicationPart(
                self._number, index, count, packed[index * PART_BYTES : (index + 1) * PART_BYTES]
            )
            for index in range(count)
        ]


class PublicationJoiner:
    """Reassembles the publications of one other member from their parts."""

    def __init__(self) -> None:
        self._number = 0
        self._parts: list[bytes] = []

    def join(self, part: PublicationPart) -> Publication | None:
        """Return the publication that `part` completes, or None while parts are missing.

        Raises:
            ValueError: the part is malformed.
        """
        number, index, count, data = part
        if not 0 <= index < count <= PARTS_MAX:
            raise ValueError("the index or count of a part is out of range")
        if count == 1:
            self._parts.clear()
            return make_publication(*_PUBLICATION_CODEC.unpack(data))

        if index == 0:
            self._number = number
            self._parts = []
        elif number != self._number or index != len(self._parts):
            self._parts = []  # A part was lost, so drop the whole publication.
            return None
        self._parts.append(data)
        if index + 1 < count:
            return None
        packed = b"".join(self._parts)
        self._parts = []
        return make_publication(*_PUBLICATION_CODEC.unpack(packed))


# Subscriptions -----------------------------------------------------------------------------

COUNT_MAX: Final = 2**31 - 1
"""The highest number of subscribers to one name that is accepted from a member."""


class SubscriberCount(NamedTuple):
    """The `number` of clients that subscribe to the channel or pattern `text`."""

    kind: SubscriptionKind
    text: bytes
    number: int


class SubscriberCounts(NamedTuple):
    """The subscriber counts in one payload."""

    is_snapshot: bool
    """Whether these counts replace all that the member has sent before."""
    changed: tuple[SubscriberCount, ...]

    def by_name(self) -> dict[SubscribedName, int]:
        """Return the numbers of subscribers by name.

        Raises:
            ValueError: a number is out of range.
        """
        if not all(0 <= count.number <= COUNT_MAX for count in self.changed):
            raise ValueError("a subscription count is out of range")
        return {SubscribedName(kind, text): number for kind, text, number in self.changed}


def count_payloads(
    by_name: Mapping[SubscribedName, int], *, is_snapshot: bool = False
) -> Iterator[SubscriberCounts]:
    """Yield the payloads that report these subscriber counts, in the order for sending."""
    counts = (SubscriberCount(*name, number) for name, number in by_name.items())
    for number, page in enumerate(paginate(counts)):
        # Only the first page of a snapshot replaces the earlier counts; the others add to it.
        yield SubscriberCounts(is_snapshot and number == 0, page)
