"""Waits until the other nodes have handled all that this node has posted to them.

Postings are not acknowledged. But a link keeps its order, so the acknowledgement of a broadcast
that follows them covers them too. That broadcast says nothing, and every release understands it.

Spec: protocol/spec/broadcast.md, B154.
"""

from collections.abc import Awaitable, Callable, Collection, Set
from typing import Final

import trio

from meshlb.model import NodeName
from meshlb.redis.pubsub.payloads import NO_COUNTS, SUBSCRIPTIONS
from meshlb.redis.pubsub.peer_links import PeerLinks

POLL_S: Final = 0.01
"""How often a full link is tried again."""

RoundTrip = Callable[[Set[NodeName]], Awaitable[Collection[NodeName]]]
"""Broadcasts `NO_COUNTS`, waits a while for the given peers, and returns those that have it."""


async def assume_arrival(peers: Set[NodeName]) -> Collection[NodeName]:
    """Stand in for a `RoundTrip` where there is no mesh."""
    return peers


class Barrier:
    """Lets any number of tasks wait for the peers, with one broadcast at a time."""

    def __init__(
        self, links: PeerLinks, round_trip: RoundTrip, peers: Callable[[], Set[NodeName]]
    ) -> None:
        """Store the dependencies; `peers` returns the linked members that have a Redis port."""
        self._links = links
        self._round_trip = round_trip
        self._peers = peers
        self._lock = trio.Lock()
        self._rounds_begun = 0
        self._last_complete_round = 0

    async def wait(self) -> None:
        """Return once each peer has all earlier postings, or has lost its link."""
        earlier_rounds = self._rounds_begun
        async with self._lock:
            if self._last_complete_round > earlier_rounds:
                return
            self._rounds_begun += 1
            waiting = set(self._peers())
            while waiting:
                # The broadcast would overtake postings that wait for space in a link.
                if not self._links.offer(SUBSCRIPTIONS, NO_COUNTS, waiting):
                    waiting.difference_update(await self._round_trip(waiting))
                if waiting:
                    await trio.sleep(POLL_S)
                waiting &= self._peers()
            self._last_complete_round = self._rounds_begun
