"""Receives the publications of a node's peers, and asks for those that it has missed.

The receiver remembers its position in each peer's log. On each new link it sends that position, and
the peer continues from there, so no publication is skipped or repeated.

A publication that comes late must not go to a subscription that was made after it. Clocks of two
machines cannot be compared, so the peer says how old its log is. The log began at least that long
before the message arrived. This gives the latest time, on this machine's clock, at which each of
the log's publications can have been made.

A peer's log is lost when its node ends. Subscribers have then missed nothing only if the link
worked until that moment: the peer has announced its last publication, or its machine has closed the
link because the process has exited. After any other end, nobody knows what the peer had published,
so that counts as a loss on all channels. A firewall can close a link too, so a later sign of life
shows that the process has not exited.

Spec: protocol/spec/broadcast.md, B144 to B149, B151 and B152.
"""

import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import field
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.redis.pubsub.lost_channels import MissedChannels
from meshlb.redis.pubsub.payloads import (
    ACKNOWLEDGEMENTS,
    NO_POSITION,
    REPLAY_REQUESTS,
    UNKNOWN_CHANNELS,
    LastPublication,
    Position,
    Publication,
    PublicationJoiner,
    PublicationPart,
    ReplayRequest,
    ReplayStart,
)
from meshlb.redis.pubsub.peer_links import PeerLinks
from meshlb.redis.pubsub.replay_log import ENTRY_OVERHEAD_BYTES, KEEP_S_MAX
from meshlb.redis.pubsub.sender import ABSENT_S_MAX

SOURCES_MAX: Final = 1_024
"""The most peers whose position is remembered; beyond it, the one that connected longest ago goes.

That is more than a cluster may have members.
"""

CLOCK_DRIFT_S: Final = 0.06
"""How far two clocks may drift apart while a publication is kept: a thousandth of a minute."""

ACKNOWLEDGE_EVERY_S: Final = 4.0
"""How often publications are acknowledged at least.

At low rates, an acknowledgement each second would add noticeably to their CPU time.
"""

ACKNOWLEDGE_EVERY_BYTES: Final = 512 * 1024
"""After how much of a peer's log its publications are acknowledged, so that it can drop them."""

REQUEST_AGAIN_S: Final = 30.0
"""How often an unanswered request is repeated, so that a bug cannot silence a link for good.

Members without a Redis port, such as witnesses, never answer.
"""

REQUEST_TRAVEL_S_MAX: Final = 1.0
"""How much older than it is a new node says it is, so that its first subscribers miss nothing.

To its peers, it seems younger by the time for which its request travels.
"""

EXIT_NOTICE_S_MAX: Final = 5.0
"""How long a peer whose process has exited may still count as alive.

That takes a failed probe. A peer that is alive for longer may be publishing without a link.
"""


class LinkEnd(Enum):
    """How the link to a peer has ended."""

    LOST = auto()
    """The link has failed, or the peer was not answering."""
    CLOSED_BY_PEER = auto()
    """The peer's machine has closed a working link, as it does when the process exits."""
    RESET_IN_SILENCE = auto()
    """The peer's machine has reset a link on which it had been silent, as it does after a cut.

    So it does if a packet reaches a quiet link while the process exits, and is not acknowledged.
    """
    PEER_LEFT = auto()
    """This node has closed the link, because it has learned that the peer has left the cluster."""


class PeerState(Enum):
    """What the cluster knows of a peer; one that is only silent has none of these states."""

    ALIVE = auto()
    """Some member reaches the peer."""
    LEFT = auto()
    """The peer has said that it stops."""
    SEEMS_ENDED = auto()
    """The peer was forgotten, or its address refuses connections. It may be running even so."""


class Doubt(Enum):
    """Why nobody can tell whether subscribers have missed messages; the values are for the log."""

    ENDED = "the member has ended without a working link to this node"
    RESET = "the member has ended and reset a silent link, which may have been cut"
    ABSENT = "the member has been absent for too long"
    RESTORED = "the member was restored from a snapshot"
    EVENTS = "the member has made keyspace events before it knew of the subscription"


class Loss(NamedTuple):
    """Publications of a peer that will never reach this node."""

    channels: MissedChannels
    messages: int | Doubt
    """How many they are, or why there may be any."""

    @classmethod
    def possible(cls, doubt: Doubt, *, published_by: float) -> Loss:
        """Return the loss of whatever a peer may have published, on any channel, by that time."""
        return cls(MissedChannels(UNKNOWN_CHANNELS, log_began_by=published_by, lost_at_ms=0), doubt)


@dataclass(slots=True)
class _Source:
    """What this node knows of one peer's log."""

    position: Position = NO_POSITION
    """The position as of the last `ReplayStart`; `number` has advanced since."""
    number: int = 0
    acknowledged: int = 0
    log_began_by: float = -math.inf
    """The latest time at which the log can have begun, by any link of the kept publications' time.

    A machine's clock may stand still while it is suspended. An earlier link's time stays right if
    this machine's clock has stood still, and a later link's if the peer's has.
    """
    log_began_by_last_link: float = -math.inf
    """That time according to the present or last link alone."""
    started_at: float = math.inf
    """When the publications began on the present link."""
    interrupted_at: float | None = None
    """When the last link ended; None while the peer sends its publications."""
    last: LastPublication | None = None
    """The peer's latest announcement; releases up to 0.10.0 make none."""
    may_exit_until: float = -math.inf
    """Until when the end of the peer's process explains the end of its link.

    That is infinity from a working link's close until a sign of life.
    """
    doubt: Doubt = Doubt.ENDED
    """Why the peer's end may have lost publications, given how its last link has ended."""
    alive_since: float = math.inf
    """Since when the peer has counted as alive without a link."""
    is_open: bool = False
    """Whether the log has begun, and is not known to have ended."""
    is_absence_reported: bool = False
    is_end_reported: bool = False
    """Whether a loss was reported because the peer seems to have ended."""
    may_have_left: bool = False
    """Whether the link has ended under a release up to 0.10.0, perhaps because the peer left."""

    def interrupt(self, now: float, end: LinkEnd = LinkEnd.LOST) -> None:
        """Note that the peer's link has ended, unless it had not started."""
        if self.interrupted_at is not None:
            return
        self.interrupted_at = now
        self.doubt = Doubt.RESET if end is LinkEnd.RESET_IN_SILENCE else Doubt.ENDED
        if now - self.started_at > KEEP_S_MAX:  # No kept publication is as old as an earlier link.
            self.log_began_by = self.log_began_by_last_link

        if self.last is not None and self.number < self.last.number:
            return  # Some publications were still to come.
        if self.last is not None and self.last.is_final:
            self.is_open = False
        # The news that a peer has left also travels around a broken link, so it is only trusted of
        # releases up to 0.10.0, which cannot do better.
        elif end is LinkEnd.CLOSED_BY_PEER or (end is LinkEnd.PEER_LEFT and self.last is None):
            self.may_exit_until = math.inf

    def note_life(self, at: float) -> None:
        """Note that the peer was running at that time, and may have published without a link."""
        self.may_exit_until = min(self.may_exit_until, at)
        self.is_end_reported = False
        self.may_have_left = False

    def review(self, state: PeerState | None, now: float) -> Loss | None:
        """Return, once, what may be lost if the peer has ended or is long absent."""
        if not self.is_open or self.interrupted_at is None:
            return None
        if state is PeerState.LEFT:
            loss = self.close_log(now)
            return None if self.may_have_left else loss
        if self.may_exit_until == math.inf or self.is_end_reported:
            return None

        # The log stays open, as the peer may still be publishing behind a partition or a firewall.
        if state is PeerState.SEEMS_ENDED:
            self.is_end_reported = True
            return Loss.possible(self.doubt, published_by=now)
        if now - self.interrupted_at > ABSENT_S_MAX and not self.is_absence_reported:
            self.is_absence_reported = True
            return Loss.possible(Doubt.ABSENT, published_by=now)
        return None

    def close_log(self, ended_by: float) -> Loss | None:
        """Note that the peer's log has ended by that time; return what may be lost with it."""
        may_have_lost = self.is_open and ended_by > self.may_exit_until
        self.is_open = False
        return Loss.possible(self.doubt, published_by=ended_by) if may_have_lost else None

    def restart(self, start: ReplayStart, now: float) -> Loss | None:
        """Follow the peer on a new link; return what may be lost if its log is not the same."""
        began_by = now - start.log_age_ms / 1000
        loss = None
        if start.position.log_id != self.position.log_id:
            loss = self.close_log(began_by)
            self.log_began_by = -math.inf
        elif start.position.run_id == self.position.run_id and start.position.number < self.number:
            # The peer has used numbers again, and does not send what it thinks has arrived.
            loss = Loss.possible(Doubt.RESTORED, published_by=now)

        self.log_began_by = max(self.log_began_by, began_by)
        self.log_began_by_last_link = began_by
        self.started_at = now
        self.interrupted_at = None
        self.last = None
        self.may_exit_until = -math.inf
        self.is_open = True
        self.is_absence_reported = False
        self.is_end_reported = False
        self.may_have_left = False
        return loss


@dataclass(slots=True)
class _Link:
    """What lasts only as long as the link to a peer."""

    source: _Source
    requested_at: float = -math.inf
    received_bytes: int = 0
    """How much has arrived since `ACKNOWLEDGE_EVERY_BYTES` was last reached."""
    joiner: PublicationJoiner = field(default_factory=PublicationJoiner)


class PublicationReceiver:
    """The receiving side of one node's publications.

    Attributes:
        is_paused: whether the node is being upgraded. Its positions then stand still, so that the
            next process is sent all that follows them.
        receiving_since: when the node began to record positions, also in its previous processes.
    """

    def __init__(self, links: PeerLinks, *, now: Callable[[], float]) -> None:
        """Start without peers; `now` reads the machine's monotonic clock."""
        self._peer_links = links
        self._now = now
        self.receiving_since = now() - REQUEST_TRAVEL_S_MAX
        self._sources: dict[NodeName, _Source] = {}
        self._links: dict[NodeName, _Link] = {}
        self._acknowledged_at = -math.inf
        self.is_paused = False

    def on_link_opened(self, peer: NodeName) -> None:
        """Note a new link; the peer sends nothing on it before `request`."""
        self.on_link_closed(peer)  # The new link may have replaced an open one.
        source = self._sources.get(peer) or _Source(interrupted_at=self._now())
        keep_newest(self._sources, peer, source, SOURCES_MAX)
        self._links[peer] = _Link(source)

    def on_link_closed(self, peer: NodeName, end: LinkEnd = LinkEnd.LOST) -> None:
        """Drop a publication of `peer` that has arrived only in part."""
        link = self._links.pop(peer, None)
        if link is not None:
            link.source.interrupt(self._now(), end)

    @property
    def linked_peers(self) -> list[NodeName]:
        """The peers to which there is a link."""
        return list(self._links)

    @property
    def sending_peers(self) -> set[NodeName]:
        """The linked peers that have answered a `request`."""
        return {peer for peer, source in self._sources.items() if source.interrupted_at is None}

    def _is_waiting_for(self, peer: NodeName) -> bool:
        """Return whether `peer` has a link, and has yet to answer a `request` on it."""
        link = self._links.get(peer)
        return link is not None and link.source.interrupted_at is not None

    def is_request_overdue(self, peer: NodeName) -> bool:
        """Return whether to call `request` again; see `REQUEST_AGAIN_S`."""
        return (
            self._is_waiting_for(peer)
            and self._now() >= self._links[peer].requested_at + REQUEST_AGAIN_S
        )

    def request(self, peer: NodeName) -> None:
        """Ask `peer` for all that follows this node's position, unless it has answered that."""
        if self._is_waiting_for(peer) and not self.is_paused:
            self._links[peer].requested_at = self._now()
            source = self._sources[peer]
            position = source.position._replace(number=source.number)
            running_ms = math.floor((self._now() - self.receiving_since) * 1000)
            self._peer_links.post(REPLAY_REQUESTS, ReplayRequest(position, running_ms), to=peer)

    def acknowledge(self, peer: NodeName, at_most: float = math.inf) -> None:
        """Tell `peer` which of its publications have arrived, unless it was told before."""
        source = self._sources.get(peer)
        if source is None or source.interrupted_at is not None:
            return
        number = int(min(source.number, at_most))
        if number > source.acknowledged:
            source.acknowledged = number
            # Unlike an offer, this cannot be starved by this node's own publications.
            self._peer_links.post(ACKNOWLEDGEMENTS, number, to=peer)

    def acknowledge_all_if_due(self) -> None:
        """Call `acknowledge` for every peer; see `ACKNOWLEDGE_EVERY_S`."""
        if (now := self._now()) >= self._acknowledged_at + ACKNOWLEDGE_EVERY_S:
            self._acknowledged_at = now
            for peer in self._links:
                self.acknowledge(peer)

    def forget_acknowledgement(self, peer: NodeName) -> None:
        """Make the next `acknowledge` send even the same number, as `peer` may have missed it."""
        if (source := self._sources.get(peer)) is not None:
            source.acknowledged = 0
            self._acknowledged_at = -math.inf  # A replay may be waiting for it.

    def on_start(self, peer: NodeName, start: ReplayStart) -> list[Loss]:
        """Continue at the position in `start`; return what is lost before it."""
        link = self._links.get(peer)
        if link is None or self.is_paused:
            return []
        source = link.source
        now = self._now()
        losses = []
        if source.interrupted_at is not None and (loss := source.restart(start, now)):
            losses.append(loss)
        source.position = start.position
        source.number = source.acknowledged = start.position.number

        if start.lost:
            # If this link has lasted for days, the clocks may have drifted since it opened.
            began_by = max(now - start.log_age_ms / 1000, source.log_began_by)
            channels = MissedChannels(
                start.lost_channels,
                log_began_by=began_by + CLOCK_DRIFT_S,
                lost_at_ms=start.lost_at_ms,
            )
            losses.append(Loss(channels, start.lost))
        return losses

    def on_last(self, peer: NodeName, last: LastPublication) -> None:
        """Note how far the log of `peer` goes."""
        source = self._sources.get(peer)
        if source is not None and source.interrupted_at is None:
            source.last = last

    def review_absent_peers(
        self, states: Mapping[NodeName, PeerState], survivors: Collection[NodeName]
    ) -> dict[NodeName, Loss]:
        """Return, once, what may be lost with the peers that have ended or are long absent.

        `survivors` are the peers whose process has shown that it has outlived its link.
        """
        now = self._now()
        losses = {}
        for peer, source in self._sources.items():
            state = None if peer in self._links else states.get(peer)
            is_alive = state is PeerState.ALIVE
            source.alive_since = min(source.alive_since, now) if is_alive else math.inf
            if peer in survivors:
                source.note_life(-math.inf)
            elif now - source.alive_since > EXIT_NOTICE_S_MAX:
                source.note_life(now)  # This may be a new process, whose log began earlier.

            # In a pause, some subscribers may be between two processes.
            if not self.is_paused and (loss := source.review(state, now)):
                losses[peer] = loss
        return losses

    def on_late_part(self, peer: NodeName, part: PublicationPart) -> Publication | None:
        """Do as `on_part` in a replay, which the caller acknowledges at the pace of delivery."""
        if (link := self._links.get(peer)) is not None:
            link.received_bytes = 0
        return self.on_part(peer, part)

    def on_part(self, peer: NodeName, part: PublicationPart) -> Publication | None:
        """Return the publication that `part` completes, if it is to be delivered.

        Raises:
            ValueError: the part is malformed.
        """
        link = self._links.get(peer)
        if link is None or self.is_paused:
            return None
        publication = link.joiner.join(part)
        link.received_bytes += len(part.data) + ENTRY_OVERHEAD_BYTES
        if publication is not None:
            link.source.number = part.number
            if link.received_bytes >= ACKNOWLEDGE_EVERY_BYTES:
                link.received_bytes = 0
                self.acknowledge(peer)
        return publication

    def published_by(self, peer: NodeName, published_at_ms: int) -> float:
        """Return the latest time on this machine's clock for a time in the log of `peer`."""
        source = self._sources.get(peer)
        if source is None:
            return math.inf
        return source.log_began_by + published_at_ms / 1000 + CLOCK_DRIFT_S

    def pack(self) -> list[tuple[Any, ...]]:
        """Return the positions for the node's next process."""
        now = self._now()
        for source in self._sources.values():
            source.interrupt(now)
        return [
            (
                peer,
                (source.position.log_id, source.position.run_id, source.number),
                source.log_began_by,
                source.interrupted_at,
                source.is_open,
                source.is_absence_reported,
                source.is_end_reported,
                source.may_exit_until,
            )
            for peer, source in self._sources.items()
        ]

    def restore(self, state: list[tuple[Any, ...]], *, paused_at: float) -> None:
        """Continue with the positions of the previous process, before any link has opened.

        `paused_at` is when that process began to hand over its subscribers.
        """
        for peer, packed_position, log_began_by, interrupted_at, is_open, *rest in state:
            position = Position(*packed_position)
            self._sources[peer] = source = _Source(
                position,
                position.number,
                log_began_by=log_began_by,
                interrupted_at=interrupted_at,
                is_open=is_open and position != NO_POSITION,
            )
            if rest:  # A later release may add fields.
                source.is_absence_reported, source.is_end_reported, source.may_exit_until, *_ = rest
            else:
                # Releases up to 0.10.0 set `is_open` only for the peers that had a link until
                # shortly before the upgrade, and do not say how that link has ended.
                source.may_have_left = interrupted_at < paused_at
