"""The messages with which nodes exchange publications and subscriber counts.

Both are split into parts to fit into broadcasts. The parts from one sender arrive in order; if a
part is missing, the whole publication is lost.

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
"""Size of a message and the name of its channel together. A larger publication is refused."""

PART_BYTES: Final = PAYLOAD_BYTES_MAX - 32
"""How much of a publication one part carries."""

PARTS_MAX: Final = MESSAGE_BYTES_MAX // PART_BYTES + 2
"""Parts of one publication; one that announces more is dropped."""


class Publication(NamedTuple):
    """A message for the subscribers of a channel."""

    channel: SubscribedName
    message: bytes


class PublicationPart(NamedTuple):
    """A part of a publication that fits into a broadcast."""

    number: int
    """Number of the publication."""
    place: int
    """Index of the part within the publication, from 0."""
    parts: int
    data: bytes


_WHOLE: Final = PayloadCodec(tuple[SubscriptionKind, bytes, bytes])
"""The kind of the channel, its name, and the message."""

_new: Final = tuple.__new__  # The constructor of a named tuple takes three times as long.


def publication_at(kind: SubscriptionKind, channel: bytes, message: bytes) -> Publication:
    """Return the publication of `message` at a channel."""
    return _new(Publication, (_new(SubscribedName, (kind, channel)), message))


class PartCutter:
    """Splits the publications of this node's clients into parts; one per node."""

    def __init__(self) -> None:
        self._number = 0

    def cut(self, publication: Publication) -> list[PublicationPart]:
        """Return the parts of a publication, in the order in which they have to arrive."""
        (kind, text), message = publication
        whole = _WHOLE.pack((kind, text, message))
        self._number += 1
        if len(whole) <= PART_BYTES:
            return [_new(PublicationPart, (self._number, 0, 1, whole))]
        count = -(-len(whole) // PART_BYTES)
        return [
            PublicationPart(self._number, at, count, whole[at * PART_BYTES : (at + 1) * PART_BYTES])
            for at in range(count)
        ]


class PartJoiner:
    """Joins the parts of the publications of one other member."""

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
            return publication_at(*_WHOLE.unpack(data))
        if index == 0:
            self._number = number
            self._parts = []
        elif number != self._number or index != len(self._parts):
            self._parts = []
            return None
        self._parts.append(data)
        if index + 1 < count:
            return None
        whole = b"".join(self._parts)
        self._parts = []
        return publication_at(*_WHOLE.unpack(whole))


# Subscriptions -----------------------------------------------------------------------------

COUNT_MAX: Final = 2**31 - 1
"""The highest number of subscribers to one name that is accepted from a member."""


class SubscriberCount(NamedTuple):
    """The number of clients that subscribe to a channel or pattern."""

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


def pages(
    by_name: Mapping[SubscribedName, int], *, is_snapshot: bool = False
) -> Iterator[SubscriberCounts]:
    """Yield the payloads that report these subscriber counts, in the order for sending."""
    counts = (SubscriberCount(*name, number) for name, number in by_name.items())
    for number, page in enumerate(paginate(counts)):
        yield SubscriberCounts(is_snapshot and number == 0, page)
