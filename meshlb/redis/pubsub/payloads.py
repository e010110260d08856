"""The topics and payloads with which nodes exchange published messages and subscriber counts.

Both are split into parts, so that each part fits into one broadcast, a message of limited size to
the other nodes. The parts from one sender arrive in order; if a part is missing, the whole
publication is lost. The topics set `in_lockdown`, so that they keep working while the cluster's
stolen secrets are being replaced.

Spec: protocol/spec/broadcast.md, "Topics".
"""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.paging import paginate
from meshlb.wire.topics import PayloadCodec, Topic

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


PUBLICATIONS: Final = Topic("publications", PublicationPart, in_lockdown=True)

_PUBLICATION_CODEC: Final = PayloadCodec(tuple[SubscriptionKind, bytes, bytes])
"""Encodes a publication before it is split: the channel's kind, its name, and the message."""

_MSGPACK_BIN_8: Final = 0xC4
"""The type byte of a byte string of up to 255 bytes."""

_new_tuple: Final = tuple.__new__
"""Builds a named tuple in a third of the time that its constructor takes."""


def make_publication(kind: SubscriptionKind, channel: bytes, message: bytes) -> Publication:
    """Return a `Publication` of `message` on a channel, faster than its constructor would."""
    return _new_tuple(Publication, (_new_tuple(SubscribedName, (kind, channel)), message))


def encode_publication(publication: Publication) -> bytes:
    """Return the bytes that the parts of a publication carry together."""
    (kind, text), message = publication
    return _PUBLICATION_CODEC.pack((kind, text, message))


def decode_publication(encoded: bytes) -> Publication:
    """Return the publication in `encoded`.

    Raises:
        ValueError: the bytes are malformed.
    """
    return make_publication(*_PUBLICATION_CODEC.unpack(encoded))


def channel_of(encoded: bytes) -> tuple[int, bytes]:
    """Return the kind and the name of an own publication's channel, without copying its message."""
    # The array's header and the kind take a byte each. The name's length takes one byte or two.
    if encoded[2] == _MSGPACK_BIN_8:
        return encoded[1], encoded[4 : 4 + encoded[3]]
    return encoded[1], encoded[5 : 5 + int.from_bytes(encoded[3:5])]


def part_of(encoded: bytes, number: int, index: int) -> PublicationPart:
    """Return one part of the encoded publication `number`; it also says how many there are."""
    if len(encoded) <= PART_BYTES:
        return _new_tuple(PublicationPart, (number, 0, 1, encoded))
    count = -(-len(encoded) // PART_BYTES)  # Divide, rounding up.
    start = index * PART_BYTES
    return PublicationPart(number, index, count, encoded[start : start + PART_BYTES])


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
            return decode_publication(data)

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
        return decode_publication(packed)


# Replay ------------------------------------------------------------------------------------


class Position(NamedTuple):
    """A place in the sequence of one node's publications."""

    log_id: int
    """The random id of the sequence, which goes on through the node's upgrades."""
    run_id: int
    """The random id of the start of the node that has sent the publication.

    After a failed upgrade, the old process uses the numbers of the failed one again.
    """
    number: int
    """The last publication before this place."""


NO_POSITION: Final = Position(0, 0, 0)
"""The position of a node that has never heard from a peer's log."""


class ReplayRequest(NamedTuple):
    """Asks a peer, on a new link, for all its publications after `position`."""

    position: Position
    running_ms: int
    """How long the node has kept positions. If this one is useless, it wants nothing older."""


class LostChannel(NamedTuple):
    """A channel on which the receiver has lost publications."""

    kind: SubscriptionKind
    text: bytes
    lost_at_ms: int
    """When the last of them was published, since the sender's log began."""


class LostChannels(NamedTuple):
    """The channels of all lost publications; see `lost_channels`."""

    prefix_bytes: int
    """The length to which the names are cut."""
    channels: tuple[LostChannel, ...]


UNKNOWN_CHANNELS: Final = LostChannels(0, ())
"""The report of a sender that does not know the channels."""


class ReplayStart(NamedTuple):
    """Says that the publications after `position` follow."""

    position: Position
    log_age_ms: int
    """How long ago the sender's log began."""
    lost: int
    """How many publications before `position` the receiver will never get."""
    lost_at_ms: int
    """When the last of these was published, since the log began."""
    lost_channels: LostChannels = UNKNOWN_CHANNELS


class LatePart(NamedTuple):
    """A part of a publication that was made while the receiver was absent."""

    published_at_ms: int
    """The time of the publication, since the sender's log began."""
    part: PublicationPart


class LastPublication(NamedTuple):
    """Says how far the sender's log goes, so that the receiver knows if it ever lacks the end."""

    number: int
    is_final: bool
    """Whether the sender is stopping, and publishes nothing more."""


LATE_PER_ACKNOWLEDGEMENT: Final = 250
"""How many late publications a node delivers before it acknowledges them, and so gets more."""

REPLAY_REQUESTS: Final = Topic("publications-wanted", ReplayRequest, in_lockdown=True)
REPLAY_STARTS: Final = Topic("publications-start", ReplayStart, in_lockdown=True)
LATE_PUBLICATIONS: Final = Topic("publications-late", LatePart, in_lockdown=True)
LAST_PUBLICATIONS: Final = Topic("publications-last", LastPublication, in_lockdown=True)
ACKNOWLEDGEMENTS: Final = Topic("publications-received", int, in_lockdown=True)
"""The broadcasts with the number of the last publication that has arrived."""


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


SUBSCRIPTIONS: Final = Topic("subscriptions", SubscriberCounts, in_lockdown=True)

NO_COUNTS: Final = SubscriberCounts(False, ())
"""The payload that changes no count; it only tests a link."""


class SkippedEvents(NamedTuple):
    """Says that the sender has made keyspace events without knowing of these subscriptions."""

    age_ms: int
    """How long ago it has made the last event that it did not send."""
    names: tuple[SubscribedName, ...]


SKIPPED_EVENTS: Final = Topic("events-skipped", SkippedEvents, in_lockdown=True)


def count_payloads(
    by_name: Mapping[SubscribedName, int], *, is_snapshot: bool = False
) -> Iterator[SubscriberCounts]:
    """Yield the payloads that report these subscriber counts, in the order for sending."""
    counts = (SubscriberCount(*name, number) for name, number in by_name.items())
    for number, page in enumerate(paginate(counts)):
        # Only the first page of a snapshot replaces the earlier counts; the others add to it.
        yield SubscriberCounts(is_snapshot and number == 0, page)
