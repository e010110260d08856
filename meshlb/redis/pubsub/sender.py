"""Sends a node's publications to its peers, and sends again what a peer has missed.

Each peer is in one of these states:

    absent    it has no link, or has not yet said on its new link where to continue
    behind    it is sent publications from the log, as fast as its link takes them
    current   it is sent each publication at once

A `ReplayRequest` takes a peer from absent to behind, and the end of the log from behind to current.
A full link puts it behind again, so a slow peer needs no queue of its own.

Spec: protocol/spec/broadcast.md, B143 to B147, B149 and B151.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, Final

import structlog

from meshlb.counters import PubsubCounters
from meshlb.logs.throttle import LogThrottle
from meshlb.model import NodeName
from meshlb.records import dataclass
from meshlb.redis.pubsub.payloads import (
    LAST_PUBLICATIONS,
    LATE_PER_ACKNOWLEDGEMENT,
    LATE_PUBLICATIONS,
    PUBLICATIONS,
    REPLAY_STARTS,
    UNKNOWN_CHANNELS,
    LastPublication,
    LatePart,
    LostChannels,
    Position,
    Publication,
    ReplayRequest,
    ReplayStart,
    decode_publication,
    encode_publication,
    part_of,
)
from meshlb.redis.pubsub.peer_links import PeerLinks
from meshlb.redis.pubsub.replay_log import KEEP_S_MAX, SPARE_BYTES_MAX, LogLimit, ReplayLog

KEEP_S_MIN: Final = 5.0
"""How long a publication is kept although all known peers have it, within `SPARE_BYTES_MAX`.

A peer that has just started may serve subscribers a moment before it has a link to this node.
"""

ABSENT_S_MAX: Final = 900.0
"""How long publications are kept for a peer at all; then it is taken for dead.

If it returns even so, it learns from its position how many it has lost.
"""

LATE_WINDOW: Final = 4 * LATE_PER_ACKNOWLEDGEMENT
"""How many late publications may be unacknowledged.

A minute's backlog at once would stall this node's event loop, and the peer's even longer.
"""

LOSS_LOG_EVERY_S: Final = 60.0

UNKNOWN_PEERS: Final = NodeName("*")
"""The name under which a new log is kept for peers that were cut off when this node started."""

THIS_NODE: Final = NodeName("")
"""The name under which this node's own subscribers are absent during an upgrade."""

log = structlog.get_logger("meshlb.redis")


@dataclass(slots=True)
class _Replay:
    """The progress of a peer that is behind."""

    number: int
    """The publication that is being sent, or is to be sent next."""
    late_through: int = 0
    """The last publication that is sent as late, because the peer was absent at its time."""
    is_start_due: bool = False
    """Whether a `ReplayStart` has to be sent first."""
    lost: int = 0
    """How many publications were skipped since the last `ReplayStart`."""
    begun: tuple[bytes, float] | None = None
    """The log's entry for `number`. It is finished even if the log drops it meanwhile."""
    part_index: int = 0


class PublicationSender:
    """The sending side of one node's publications."""

    def __init__(
        self,
        links: PeerLinks,
        counters: PubsubCounters,
        *,
        run_id: int,
        now: Callable[[], float],
    ) -> None:
        """Begin an empty log.

        Args:
            run_id: a random number that identifies this object; see `Position`.
            now: reads the machine's monotonic clock, which goes on in the node's next process.
        """
        self._links = links
        self._counters = counters
        self._now = now
        self._log = ReplayLog()
        self._log_id = self._run_id = run_id
        self._began_at = now()
        self._last_inherited = 0
        """The last publication of the previous process."""
        self._acknowledged: dict[NodeName, int] = {UNKNOWN_PEERS: 0}
        """The last publication that each absent, behind or current peer is known to have."""
        self.absent_since: dict[NodeName, float] = {UNKNOWN_PEERS: self._began_at}
        self._behind: dict[NodeName, _Replay] = {}
        self._current: set[NodeName] = set()
        self._linked_at: dict[NodeName, float] = {}
        """When the link to each linked peer has opened."""
        self._has_met_all = False
        """Whether no member is missing that `UNKNOWN_PEERS` could stand for."""
        self._has_ended = False
        """Whether this node is stopping, and publishes nothing more."""
        self._loss_throttle = LogThrottle(LOSS_LOG_EVERY_S)
        self.limits_reached: Counter[LogLimit] = Counter()
        """How many losses each limit has caused, as reported by this process."""

    def send(self, publication: Publication) -> None:
        """Send a publication to all peers, now or when they can take it; never waits."""
        encoded = encode_publication(publication)
        number = self._log.append(encoded, self._now() - self._began_at)
        part = part_of(encoded, number, 0)
        if part.parts == 1:
            left_behind = self._links.offer(PUBLICATIONS, part, self._current)
        else:
            left_behind = tuple(self._current)
        for peer in left_behind:
            self._current.remove(peer)
            self._behind[peer] = _Replay(number)
            self._catch_up(peer)
        if not self._current:  # No acknowledgement may come that would shrink the log.
            self._shrink()

    # Peers -------------------------------------------------------------------------------

    def on_link_opened(self, peer: NodeName) -> None:
        """Wait for the request of `peer`."""
        self.on_link_closed(peer)  # The new link may have replaced an open one.
        self._linked_at[peer] = self._now()

    def on_link_closed(self, peer: NodeName) -> None:
        """Keep from now on all that `peer` has not acknowledged."""
        self._linked_at.pop(peer, None)
        self._current.discard(peer)
        self._behind.pop(peer, None)
        if peer in self._acknowledged:
            self.absent_since.setdefault(peer, self._now())

    @property
    def receiving_peers(self) -> set[NodeName]:
        """The peers that are current or behind."""
        return self._current | self._behind.keys()

    @property
    def has_peers_behind(self) -> bool:
        """Whether a linked peer has yet to be sent some publications."""
        return bool(self._behind)

    def on_request(self, peer: NodeName, request: ReplayRequest, *, has_subscribers: bool) -> None:
        """Send `peer`, which is absent, all publications after its position, and each new one."""
        received = self._last_received(request)
        if has_subscribers and self._has_dropped_since_start(request):
            received = self._last_before_loss(peer)
        self._acknowledged[peer] = received
        self.absent_since.pop(peer, None)
        self._behind[peer] = _Replay(received + 1, late_through=self._log.last, is_start_due=True)
        self._catch_up(peer)

    def announce_end(self) -> None:
        """Tell the linked peers that this node is stopping, and which publication is its last."""
        self._has_ended = True
        for peer in self.receiving_peers:
            self._links.post(LAST_PUBLICATIONS, LastPublication(self._log.last, True), to=peer)

    def _started_at_s(self, request: ReplayRequest) -> float:
        """Return when the sender of `request` has started, as a time of the log."""
        return self._now() - self._began_at - request.running_ms / 1000

    def _has_dropped_since_start(self, request: ReplayRequest) -> bool:
        """Return whether a peer that is younger than the log, and new to it, comes too late."""
        is_new = request.position.log_id != self._log_id
        return is_new and 0 < self._started_at_s(request) <= self._log.dropped_at_s

    def _last_before_loss(self, peer: NodeName) -> int:
        """Return a number from which a report covers all that the restarted `peer` has lost.

        The log no longer knows which of the dropped publications was the first after that start.
        """
        unknown = max(0, self._log.dropped_channels.unknown_through - 1)
        return min(self._acknowledged.get(peer, unknown), self._log.first - 2)

    def _last_received(self, request: ReplayRequest) -> int:
        """Return the last publication that the sender of `request` has, or has no use for."""
        position = request.position
        if position.log_id != self._log_id:
            # The peer does not know this log, and has no use for the time before its start.
            started_at_s = self._started_at_s(request)
            return self._log.last_before(started_at_s) if started_at_s > 0 else 0
        if position.run_id != self._run_id:
            # Any higher numbers were given out by a process whose upgrade has failed.
            return min(position.number, self._last_inherited)
        return min(position.number, self._log.last)

    def on_acknowledged(self, peer: NodeName, number: int) -> None:
        """Note that `peer` has all publications through `number`."""
        if peer in self._current or peer in self._behind:
            self._acknowledged[peer] = min(max(number, self._acknowledged[peer]), self._log.last)
        if peer in self._behind:
            self._catch_up(peer)
        self._shrink()

    def catch_up(self) -> None:
        """Send more to the peers that are behind, as their links may have space again."""
        for peer in tuple(self._behind):
            self._catch_up(peer)

    def _catch_up(self, peer: NodeName) -> None:
        """Send from the log until the link or `LATE_WINDOW` is full, or `peer` is current."""
        replay = self._behind[peer]
        while True:
            if replay.begun is None:
                if replay.number < self._log.first:
                    replay.lost += self._log.first - replay.number
                    replay.number = self._log.first
                    replay.is_start_due = True
                if replay.is_start_due and not self._send_start(peer, replay):
                    return
                if replay.number > self._log.last:
                    del self._behind[peer]
                    self._current.add(peer)
                    return
                if self._acknowledged[peer] + LATE_WINDOW < replay.number <= replay.late_through:
                    return
            if not self._send_next_part(peer, replay):
                return

    def _send_start(self, peer: NodeName, replay: _Replay) -> bool:
        """Tell `peer` where the publications continue; return False if its link is full."""
        now = self._now()
        received = replay.number - 1 - replay.lost
        lost_channels = UNKNOWN_CHANNELS
        if replay.lost:
            lost_channels = self._log.dropped_channels.after(received)
        start = ReplayStart(
            Position(self._log_id, self._run_id, replay.number - 1),
            log_age_ms=math.floor((now - self._began_at) * 1000),
            lost=replay.lost,
            lost_at_ms=math.ceil(self._log.dropped_at_s * 1000),
            lost_channels=lost_channels,
        )
        if self._links.offer(REPLAY_STARTS, start, (peer,)):
            return False
        self._links.post(
            LAST_PUBLICATIONS, LastPublication(self._log.last, self._has_ended), to=peer
        )
        if replay.lost:
            self._acknowledged[peer] = replay.number - 1
            self._count_loss(received, replay.lost)
            if count := self._loss_throttle.due(now, times=replay.lost):
                log.warning(
                    "a member was absent or slow for too long; its subscribers miss messages",
                    member=peer,
                    messages=count,
                )
        replay.lost = 0
        replay.is_start_due = False
        return True

    def _count_loss(self, received: int, lost: int) -> None:
        """Count the `lost` publications after the number `received`, and the limits behind that."""
        self._counters.missed += lost
        self.limits_reached.update(self._log.limits_reached_after(received))

    def _send_next_part(self, peer: NodeName, replay: _Replay) -> bool:
        """Send one part of a publication; return False if the link to `peer` is full."""
        encoded, published_at_s = entry = replay.begun or self._log.get(replay.number)
        part = part_of(encoded, replay.number, replay.part_index)
        if replay.number <= replay.late_through:
            late_part = LatePart(math.ceil(published_at_s * 1000), part)
            is_full = self._links.offer(LATE_PUBLICATIONS, late_part, (peer,))
        else:
            is_full = self._links.offer(PUBLICATIONS, part, (peer,))
        if is_full:
            return False

        if replay.part_index + 1 < part.parts:
            replay.part_index += 1
            replay.begun = entry
        else:
            replay.number += 1
            replay.part_index = 0
            replay.begun = None
        return True

    def note_peer_count(self, peer_count: int | None) -> None:
        """Note how many other members the cluster has; None if this node cannot be sure of that."""
        if UNKNOWN_PEERS not in self._acknowledged:
            return
        # A peer that has asked for nothing after a few seconds has no Redis port.
        linked_by = self._now() - KEEP_S_MIN
        met = {peer for peer, linked_at in self._linked_at.items() if linked_at < linked_by}
        met |= self._acknowledged.keys() - {UNKNOWN_PEERS, THIS_NODE}
        self._has_met_all = peer_count is not None and len(met) >= peer_count

    def expire(self) -> list[NodeName]:
        """Drop acknowledged and old publications; return the peers that were given up."""
        now = self._now()
        dead = [peer for peer, since in self.absent_since.items() if now - since > ABSENT_S_MAX]
        for peer in dead:
            self._forget(peer)

        now_s = now - self._began_at
        if now_s > KEEP_S_MAX:  # Any peer that is still unknown has been away for longer.
            self._forget(UNKNOWN_PEERS)
        unneeded = min(self._acknowledged_by_all, self._log.last_before(now_s - KEEP_S_MIN))
        self._log.release_through(unneeded, LogLimit.AGE)
        self._log.lose_through(self._log.last_before(now_s - KEEP_S_MAX), LogLimit.AGE)
        self._shrink()
        return dead

    def _shrink(self) -> None:
        """Keep no more than `SPARE_BYTES_MAX` for peers of which this node knows nothing."""
        if self._log.size_bytes <= SPARE_BYTES_MAX:
            return
        acknowledged = self._acknowledged.copy()
        if self._has_met_all:
            acknowledged.pop(UNKNOWN_PEERS, None)
        self._log.shrink(min(acknowledged.values(), default=self._log.last))

    @property
    def _acknowledged_by_all(self) -> int:
        return min(self._acknowledged.values(), default=self._log.last)

    def _forget(self, peer: NodeName) -> None:
        self._acknowledged.pop(peer, None)
        self.absent_since.pop(peer, None)

    # Upgrades ----------------------------------------------------------------------------

    def keep_for_own_subscribers(self) -> None:
        """Keep all further publications for this node's subscribers, as for an absent peer."""
        self._acknowledged.setdefault(THIS_NODE, self._log.last)
        self.absent_since.setdefault(THIS_NODE, self._now())

    def take_for_own_subscribers(self) -> tuple[Iterator[Publication], int, LostChannels]:
        """End `keep_for_own_subscribers`.

        Returns:
            The kept publications, how many were lost, and the channels of the lost ones.
        """
        first = self._acknowledged.get(THIS_NODE, self._log.last) + 1
        self._forget(THIS_NODE)
        numbers = range(max(first, self._log.first), self._log.last + 1)
        kept = [self._log.get(number)[0] for number in numbers]
        if lost := numbers.start - first:
            self._count_loss(first - 1, lost)
        return map(decode_publication, kept), lost, self._log.dropped_channels.after(first - 1)

    def pack(self) -> dict[str, Any]:
        """Return the state for the node's next process, for which all peers are absent."""
        self._log.release_through(self._acknowledged_by_all, LogLimit.AGE)
        now = self._now()
        return {
            "log_id": self._log_id,
            "began_at": self._began_at,
            "log": self._log.pack(),
            "peers": [
                (peer, number, self.absent_since.get(peer, now))
                for peer, number in self._acknowledged.items()
            ],
        }

    def restore(self, state: dict[str, Any]) -> None:
        """Continue with the state of the previous process, before anything is published."""
        self._log_id = state["log_id"]
        self._began_at = state["began_at"]
        self._log.restore(state["log"])
        self._last_inherited = self._log.last
        self._forget(UNKNOWN_PEERS)
        for peer, number, absent_since in state["peers"]:
            self._acknowledged[peer] = number
            self.absent_since[peer] = absent_since
