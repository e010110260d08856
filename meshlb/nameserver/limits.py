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
    TRUNCATE = enum.auto()
    """Send a truncated answer, which asks the client to retry over TCP."""
    DROP = enum.auto()


class _TokenBucket:
    """The token bucket of one network; each answer takes one token."""

    __slots__ = ("over_limit", "refilled_at", "tokens")

    def __init__(self, now: float) -> None:
        self.refilled_at = now
        self.tokens = BURST
        self.over_limit = 0
        """How many queries have exceeded the limit."""


class ResponseRateLimiter:
    """The rate limits of one name server, with a token bucket for each client network."""

    def __init__(self) -> None:
        self._buckets: OrderedDict[bytes, _TokenBucket] = OrderedDict()

    def action_for(self, client: str, now: float) -> RateLimitAction:
        """Count a query from `client`, an IP address, and return what to do with it.

        `now` is in monotonic seconds.
        """
        network = network_of(client)
        bucket = self._buckets.get(network)
        if bucket is None:
            if len(self._buckets) >= NETWORKS_MAX:
                self._buckets.popitem(last=False)
            bucket = self._buckets[network] = _TokenBucket(now)
        else:
            self._buckets.move_to_end(network)

        bucket.tokens = min(BURST, bucket.tokens + (now - bucket.refilled_at) * ANSWERS_PER_S)
        bucket.refilled_at = now
        if bucket.tokens >= 1.0:
            bucket.tokens -= 1.0
            return RateLimitAction.ANSWER
        bucket.over_limit += 1
        return RateLimitAction.DROP if bucket.over_limit % SLIP else RateLimitAction.TRUNCATE


def network_of(client: str) -> bytes:
    """Return the network to which an address belongs."""
    address = ip_address(client)
    return address.packed[: NETWORK_BYTES[address.version]]
