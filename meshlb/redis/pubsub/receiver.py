"""Receives the publications of a node's peers, and asks for those that it has missed.

The receiver remembers its position in each peer's log. On each new link it sends that position, and
the peer continues from there, so no publication is skipped or repeated.

A publication that comes late must not go to a subscription that was made after it. Clocks of two
machines cannot be compared, so the peer says how old its log is. The log began at least that long
before the message arrived. This gives the latest time, on this machine's clock, at which each of
the log's publications can have been made.

Spec: protocol/spec/broadcast.md, B144 to B149.
"""

import math
from collections.abc import Callable
from dataclasses import field
from typing import Any, Final, NamedTuple

from meshlb.bounded import keep_newest
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.redis.pubsub.lost_channels import MissedChannels
from meshlb.redis.pubsub.payloads import (
    ACKNOWLEDGEMENTS,
    NO_POSITION,
    REPLAY_REQUESTS,
    Position,
    Publication,
    PublicationJoiner,
    PublicationPart,
    ReplayRequest,
    ReplayStart,
)
from meshlb.redis.pubsub.peer_links import PeerLinks
from meshlb.redis.pubsub.replay_log import ENTRY_OVERHEAD_BYTES, KEEP_S_MAX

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

NOTICE_S_MAX: Final = 15.0
"""How long after losing its links a node may notice that it is in a minority.

A link that closed earlier than that has closed for another reason.
"""

RETURN_S_MIN: Final = 5.0
RETURN_S_MAX: Final = 30.0
"""How long a node may take to reach all peers again after a minority, a stall or an upgrade.

Within these bounds, it may take as long as it was away. A peer that reports a loss later than that
was absent itself.
"""


class Loss(NamedTuple):
    """Publications of a peer that were dropped before they reached this node."""

    messages: int
    channels: MissedChannels
    was_away: bool
    """Whether this node was in a minority, stalled or being upgraded, rather than the peer."""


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
    own_fault_until: float = -math.inf
    """Until when a loss that the peer reports is put down to this node's own absence."""

    def interrupt(self, now: float) -> None:
        """Note that the peer's link has ended, unless it had not started."""
        if self.interrupted_at is not None:
            return
        self.interrupted_at = now
        if now - self.started_at > KEEP_S_MAX:  # No kept publication is as old as an earlier link.
            self.log_began_by = self.log_began_by_last_link


@dataclass(slots=True)
class _Link:
    """What lasts only as long as the link to a peer."""

    source: _Source | None
    """None for a peer of a release up to 0.8.1."""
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
        self.receiving_since = now()
        self._sources: dict[NodeName, _Source] = {}
        self._links: dict[NodeName, _Link] = {}
        self._acknowledged_at = -math.inf
        self._away_since = self._away_until = -math.inf
        """The present or last time in a minority, a stall or an upgrade."""
        self.is_paused = False

    def on_link_opened(self, peer: NodeName, *, has_replay: bool) -> None:
        """Note a new link; a peer that `has_replay` sends nothing on it before `request`."""
        self.on_link_closed(peer)  # The new link may have replaced an open one.
        source = None
        if has_replay:  # Otherwise the position stays, as the peer's downgrade may yet fail.
            source = self._sources.get(peer) or _Source(interrupted_at=self._now())
            keep_newest(self._sources, peer, source, SOURCES_MAX)
        self._links[peer] = _Link(source)

    def on_link_closed(self, peer: NodeName) -> None:
        """Drop a publication of `peer` that has arrived only in part."""
        link = self._links.pop(peer, None)
        if link is not None and link.source is not None:
            link.source.interrupt(self._now())

    @property
    def linked_peers(self) -> list[NodeName]:
        """The peers to which there is a link."""
        return list(self._links)

    @property
    def has_peers_without_replay(self) -> bool:
        """Whether there is a link to a peer of a release up to 0.8.1."""
        return any(link.source is None for link in self._links.values())

    def _is_waiting_for(self, peer: NodeName) -> bool:
        """Return whether `peer` has a link, and has yet to answer a `request` on it."""
        link = self._links.get(peer)
        return bool(link and link.source and link.source.interrupted_at is not None)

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

    def on_start(self, peer: NodeName, start: ReplayStart) -> Loss | None:
        """Continue at the position in `start`; return what `peer` has dropped before it, if any."""
        link = self._links.get(peer)
        if link is None or (source := link.source) is None or self.is_paused:
            return None
        now = self._now()
        began_by = now - start.log_age_ms / 1000
        if source.interrupted_at is not None:
            if start.position.log_id != source.position.log_id:
                source.log_began_by = -math.inf
            source.log_began_by = max(source.log_began_by, began_by)
            source.log_began_by_last_link = began_by
            source.started_at = now
            source.interrupted_at = None
        source.position = start.position
        source.number = source.acknowledged = start.position.number
        if not start.lost:
            return None

        # If this link has lasted for days, the clocks may have drifted since it opened.
        channels = MissedChannels(
            start.lost_channels,
            log_began_by=max(began_by, source.log_began_by) + CLOCK_DRIFT_S,
            lost_at_ms=start.lost_at_ms,
        )
        return Loss(start.lost, channels, was_away=now <= source.own_fault_until)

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
        if link is None:
            return None
        if link.source is None:  # The peer will not send it again, so even a paused node takes it.
            return link.joiner.join(part)
        if self.is_paused:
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

    def note_away(self, since: float) -> None:
        """Note that this node has been in a minority, stalled or paused from `since` until now."""
        now = self._now()
        if since > self._away_until + RETURN_S_MIN:
            self._away_since = since
        self._away_until = now
        return_s = min(max(now - self._away_since, RETURN_S_MIN), RETURN_S_MAX)
        for source in self._sources.values():
            was_following = (
                source.interrupted_at is None or source.interrupted_at >= since - NOTICE_S_MAX
            )
            # An absence that is already put down to this node stays so while the node is away.
            if was_following or source.own_fault_until >= since:
                source.own_fault_until = max(source.own_fault_until, now + return_s)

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
                source.own_fault_until >= now,
            )
            for peer, source in self._sources.items()
        ]

    def restore(self, state: list[tuple[Any, ...]]) -> None:
        """Continue with the positions of the previous process, before any link has opened."""
        # A later release may add fields.
        for peer, packed_position, log_began_by, interrupted_at, is_own_fault, *_ in state:
            position = Position(*packed_position)
            self._sources[peer] = _Source(
                position,
                position.number,
                log_began_by=log_began_by,
                interrupted_at=interrupted_at,
                own_fault_until=self._now() + RETURN_S_MIN if is_own_fault else -math.inf,
            )
