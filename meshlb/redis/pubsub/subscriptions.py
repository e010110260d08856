"""The subscriptions of a node's clients, and the subscriber counts that other nodes report."""

import math
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from typing import Final, NamedTuple

from meshlb.model import NodeName
from meshlb.redis.protocol.patterns import compile_glob, literal_prefix

NAME_BYTES_MAX: Final = 8 * 1024
"""The longest channel or pattern that can be subscribed to; a name has to fit into a broadcast."""

SUBSCRIPTION_OVERHEAD_BYTES: Final = 64
"""The memory that is charged for a subscription, in addition to its name."""

SUBSCRIPTIONS_BYTES_MAX: Final = 128 * 1024 * 1024
"""The memory limit for all subscriptions of one node; further subscriptions are refused.

It is enough for more than a million subscriptions with names like those of Socket.IO.
"""


class SubscriptionKind(IntEnum):
    """What a client subscribes to; members use these numbers on the wire."""

    CHANNEL = 0
    """SUBSCRIBE: the client gets what is sent to this channel with PUBLISH."""
    PATTERN = 1
    """PSUBSCRIBE: the client gets what is sent to any matching channel with PUBLISH."""
    SHARD = 2
    """SSUBSCRIBE: the client gets what is sent to this channel with SPUBLISH.

    These channels are separate from those of SUBSCRIBE.
    """


class SubscribedName(NamedTuple):
    """A channel or pattern."""

    kind: SubscriptionKind
    text: bytes


class Patterns:
    """All patterns that have a subscriber, indexed by their literal prefix.

    An application may have a pattern for each of its tenants, such as `tenant17:*`. So a channel is
    compared only with the patterns whose prefix it starts with; finding them takes one look-up for
    each length that a prefix has. A pattern is compiled only when it is first compared, because
    compiling takes longer than everything else.
    """

    def __init__(self) -> None:
        self._by_prefix: dict[int, dict[bytes, dict[SubscribedName, re.Pattern[bytes] | None]]] = {}
        """The patterns by prefix length and prefix, each with its regex (None until compiled)."""

    def add(self, name: SubscribedName) -> None:
        """Add the pattern `name`."""
        prefix = literal_prefix(name.text)
        self._by_prefix.setdefault(len(prefix), {}).setdefault(prefix, {})[name] = None

    def remove(self, name: SubscribedName) -> None:
        """Remove the pattern `name`, which must exist."""
        prefix = literal_prefix(name.text)
        same_length = self._by_prefix[len(prefix)]
        del same_length[prefix][name]
        if not same_length[prefix]:
            del same_length[prefix]
            if not same_length:
                del self._by_prefix[len(prefix)]

    def matching(self, channel: SubscribedName) -> Iterable[SubscribedName | None]:
        """Return the names that match `channel`: the channel itself, and then the patterns.

        Each pattern that is compared but does not match gives a None, so that the caller can count
        the work, and pause. Patterns may be added and removed during the iteration.
        """
        if self._by_prefix and channel.kind is SubscriptionKind.CHANNEL:
            return self._compare(channel)
        return (channel,)

    def _compare(self, channel: SubscribedName) -> Iterator[SubscribedName | None]:
        yield channel
        for length in tuple(self._by_prefix):
            candidates = self._by_prefix.get(length, {}).get(channel.text[:length], {})
            for name, expression in tuple(candidates.items()):
                if name.text[length:] == b"*":  # Every channel with this prefix matches.
                    yield name
                    continue
                if expression is None:
                    expression = compile_glob(name.text)
                    if name in candidates:  # It may have been removed during a `yield`.
                        candidates[name] = expression
                yield name if expression.fullmatch(channel.text) else None


class Subscriptions[Client]:
    """The subscriptions of this node's clients."""

    def __init__(self) -> None:
        self._clients: dict[SubscribedName, dict[Client, float]] = {}
        """The subscribers of each name, each with the time at which it has subscribed."""
        self._patterns = Patterns()
        self._size_bytes = 0
        self.total = 0
        """The number of subscriptions."""

    def has_capacity(self, more_bytes: int) -> bool:
        """Return whether further subscriptions that take `more_bytes` fit into the memory limit."""
        return self._size_bytes + more_bytes <= SUBSCRIPTIONS_BYTES_MAX

    def add(self, client: Client, name: SubscribedName, now: float) -> None:
        """Subscribe `client` to `name`, to which it does not subscribe yet."""
        clients = self._clients.get(name)
        if clients is None:
            clients = self._clients[name] = {}
            if name.kind is SubscriptionKind.PATTERN:
                self._patterns.add(name)
        clients[client] = now
        self._size_bytes += subscription_bytes(name)
        self.total += 1

    def remove(self, client: Client, name: SubscribedName) -> None:
        """End the subscription of `client` to `name`, which must exist."""
        clients = self._clients[name]
        del clients[client]
        self._size_bytes -= subscription_bytes(name)
        self.total -= 1
        if not clients:
            del self._clients[name]
            if name.kind is SubscriptionKind.PATTERN:
                self._patterns.remove(name)

    def subscribed_at(self, client: Client, name: SubscribedName) -> float:
        """Return when `client` has subscribed to `name`."""
        return self._clients[name][client]

    def backdate(self, client: Client, name: SubscribedName, subscribed_at: float) -> None:
        """Set the time of an existing subscription that was made in the node's previous process."""
        self._clients[name][client] = subscribed_at

    def clients_subscribed_by(self, name: SubscribedName, time: float) -> Iterator[Client | None]:
        """Yield, for each subscription to `name`, its client if it was made by `time`, else None.

        Clients may subscribe and unsubscribe during the iteration.
        """
        clients = self._clients.get(name, {})
        for client, subscribed_at in tuple(clients.items()):
            yield client if subscribed_at <= time and client in clients else None

    def names(self) -> list[SubscribedName]:
        """Return all channels and patterns that have a subscriber."""
        return list(self._clients)

    def count(self, name: SubscribedName) -> int:
        """Return how many clients subscribe to `name`."""
        return len(self._clients.get(name, ()))

    def receivers(
        self, channel: SubscribedName, published_by: float = math.inf
    ) -> Iterator[tuple[SubscribedName, Client] | None]:
        """Yield each client that gets what is published on `channel`, as (subscribed name, client).

        A None stands for a pattern that does not match, or for a subscription that was made after
        `published_by`, so that the caller can count that work too. Clients may subscribe and
        unsubscribe during the iteration.
        """
        for name in self._patterns.matching(channel):
            if name is None:
                yield None
                continue
            clients = self._clients.get(name, {})
            for client in tuple(clients):
                # It may have unsubscribed during a `yield`.
                if (subscribed_at := clients.get(client)) is not None:
                    yield (name, client) if subscribed_at <= published_by else None


class RemoteSubscribers:
    """The numbers of subscribers that the other nodes report."""

    def __init__(self) -> None:
        self._by_member: dict[NodeName, dict[SubscribedName, int]] = {}
        self._sizes_bytes: Counter[NodeName] = Counter()
        self._totals: Counter[SubscribedName] = Counter()
        """The number of subscribers to each name, summed over all other nodes."""
        self._patterns = Patterns()

    def update(self, member: NodeName, counts: Mapping[SubscribedName, int]) -> None:
        """Store the counts that `member` reports; its counts for other names stay as they are.

        Names that would take the member beyond `SUBSCRIPTIONS_BYTES_MAX` are ignored.
        """
        stored = self._by_member.setdefault(member, {})
        for name, count in counts.items():
            if name in stored:
                self._sizes_bytes[member] -= subscription_bytes(name)
                self._add_to_total(name, -stored.pop(name))
            if (
                count
                and self._sizes_bytes[member] + subscription_bytes(name) <= SUBSCRIPTIONS_BYTES_MAX
            ):
                self._sizes_bytes[member] += subscription_bytes(name)
                stored[name] = count
                self._add_to_total(name, count)

    def forget(self, member: NodeName) -> Iterator[None]:
        """Drop all counts of `member`, which is gone or about to report all of them again.

        This generator yields after each name. Call `update` only after it is exhausted.
        """
        self._sizes_bytes.pop(member, None)
        for name, count in self._by_member.pop(member, {}).items():
            self._add_to_total(name, -count)
            yield

    def members(self) -> list[NodeName]:
        """Return the members that have reported any counts."""
        return list(self._by_member)

    def names_of(self, member: NodeName) -> list[SubscribedName]:
        """Return the channels and patterns that have a subscriber at `member`."""
        return list(self._by_member.get(member, ()))

    def size_bytes(self, member: NodeName) -> int:
        """Return approximately how much memory the names of `member` take."""
        return self._sizes_bytes[member]

    def counts(self) -> Mapping[SubscribedName, int]:
        """Return the sums over all other nodes; names without subscribers are left out."""
        return self._totals

    def receiver_counts(self, channel: SubscribedName) -> Iterator[int]:
        """Yield the other nodes' subscriber count for each name that is compared with `channel`.

        The sum is the number of subscriptions that match. A client with two matching subscriptions
        is counted twice.
        """
        for name in self._patterns.matching(channel):
            yield 0 if name is None else self._totals.get(name, 0)

    def _add_to_total(self, name: SubscribedName, difference: int) -> None:
        """Add `difference` to the total for `name`, and keep the index of patterns up to date."""
        had_subscribers = name in self._totals
        self._totals[name] += difference
        has_subscribers = bool(self._totals[name])
        if not has_subscribers:
            del self._totals[name]
        if name.kind is SubscriptionKind.PATTERN and has_subscribers != had_subscribers:
            if has_subscribers:
                self._patterns.add(name)
            else:
                self._patterns.remove(name)


def subscription_bytes(name: SubscribedName) -> int:
    """Return approximately how much memory a subscription to `name` takes."""
    return len(name.text) + SUBSCRIPTION_OVERHEAD_BYTES
