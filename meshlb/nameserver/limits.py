"""Response rate limiting (RRL): limits how many DNS answers a network gets over UDP.

The sender of a UDP message is easily forged, and answers are larger than queries, so a server
without limits could flood a victim. The limit applies to whole networks, because a flood may be
meant for any machine there. Beyond it, some queries get a truncated answer that asks the client to
retry over TCP, which resolvers can do and forgers cannot. The others get no answer.
"""

import enum
from collections import OrderedDict
from ipaddress import ip_address
from typing import Final

ANSWERS_PER_S: Final = 50.0
"""The answers per second to one network: at most 25 KB, which is too little for a flood. It is
enough for a resolver, which asks only once in each TTL for each name and type.
"""

BURST: Final = 100.0
"""The answers that a network can get at once after some seconds of silence."""

SLIP: Final = 2
"""Beyond the limit, one in this many queries gets a truncated answer, as with BIND's `slip`."""

NETWORKS_MAX: Final = 16_384
"""The most networks that are tracked (some 3 MB); the least recently seen one is evicted."""

NETWORK_BYTES: Final = {4: 3, 6: 7}
"""The prefix length in bytes by IP version: a /24 or a /56 usually has a single owner."""


class RateLimitAction(enum.Enum):
    """What to do with a query."""

    ANSWER = enum.auto()
    BY_TCP = enum.auto()
    """Send a truncated answer, which asks the client to retry over TCP."""
    NOTHING = enum.auto()


class _Network:
    """The token bucket of one network; each answer takes one token."""

    __slots__ = ("as_of", "refused", "room")

    def __init__(self, now: float) -> None:
        self.as_of = now
        self.room = BURST
        self.refused = 0
        """How many queries have exceeded the limit."""


class ResponseRateLimiter:
    """The rate limits of one name server, with a token bucket for each client network."""

    def __init__(self) -> None:
        self._networks: OrderedDict[bytes, _Network] = OrderedDict()

    def judge(self, client: str, now: float) -> RateLimitAction:
        """Count a query from `client`, an IP address, and return what to do with it.

        `now` is in monotonic seconds.
        """
        network = network_of(client)
        bucket = self._networks.get(network)
        if bucket is None:
            if len(self._networks) >= NETWORKS_MAX:
                self._networks.popitem(last=False)
            bucket = self._networks[network] = _Network(now)
        else:
            self._networks.move_to_end(network)

        bucket.room = min(BURST, bucket.room + (now - bucket.as_of) * ANSWERS_PER_S)
        bucket.as_of = now
        if bucket.room >= 1.0:
            bucket.room -= 1.0
            return RateLimitAction.ANSWER
        bucket.refused += 1
        return RateLimitAction.NOTHING if bucket.refused % SLIP else RateLimitAction.BY_TCP


def network_of(client: str) -> bytes:
    """Return the network to which an address belongs."""
    address = ip_address(client)
    return address.packed[: NETWORK_BYTES[address.version]]
