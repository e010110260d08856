"""Stores the sessions of the demo's visitors, with their names and their baskets.

The nodes speak the Redis protocol, so the backends store the sessions there with an ordinary Redis
client, as any application would.
"""

import json
import random
import threading
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import asdict
from typing import Final
from weakref import WeakValueDictionary

import trio
from redis import Redis, RedisError
from redis.backoff import NoBackoff
from redis.retry import Retry

from meshlb.records import dataclass
from meshlb.text.host_port import split_port

SESSION_TTL_S: Final = 3600
"""How long a session lives after its last use."""

RESPONSE_S_MAX: Final = 1.5
"""How long a node may take to respond before the next one is tried."""

BASKET_MAX: Final = 40
"""The number of items in a basket; beyond that, the oldest item is dropped."""

GOODS: Final = ("tea", "bread", "apples", "honey", "cheese")

NAMES: Final = (
    "Alder", "Aspen", "Birch", "Briony", "Cedar", "Clover", "Fern", "Hazel", "Heather", "Iris",
    "Ivy", "Jasmine", "Juniper", "Laurel", "Linden", "Maple", "Myrtle", "Olive", "Poppy", "Reed",
    "Rowan", "Sage", "Sorrel", "Tansy", "Thistle", "Violet", "Willow", "Yarrow",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class ShopSession:
    """A visitor's session, which is the same at every backend."""

    name: str
    """A name that is chosen at random on the first visit, so another name means another session."""
    basket: tuple[str, ...] = ()


class ShopSessions:
    """All sessions; every backend sees the same ones."""

    def __init__(self, nodes: Iterable[str]) -> None:
        """Create a client for each Redis address in `nodes`; the first that responds is used."""
        self._nodes = deque(_client(address) for address in nodes)
        self._basket_locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()
        """By visitor, whose last connection may still change the basket when the next one does."""

    async def open(self, visitor: str) -> ShopSession | None:
        """Return the session of `visitor`, or a new one; None while no node responds.

        A node that is cut off from the majority is treated as one that does not respond.
        """
        return await trio.to_thread.run_sync(self._open, visitor, abandon_on_cancel=True)

    async def put(self, visitor: str, thing: str) -> ShopSession | None:
        """Put `thing` into the basket; return the stored session, or None if no node responds."""
        lock = self._basket_locks.setdefault(visitor, threading.Lock())

        def put_in_turn() -> ShopSession | None:
            with lock:
                return self._put(visitor, thing)

        return await trio.to_thread.run_sync(put_in_turn, abandon_on_cancel=True)

    def _open(self, visitor: str) -> ShopSession | None:
        def open_at(node: Redis) -> ShopSession:
            stored = node.getex(_key(visitor), ex=SESSION_TTL_S)
            if stored is None:
                return _store(node, visitor, ShopSession(random.choice(NAMES)))
            fields = json.loads(stored)
            return ShopSession(fields["name"], tuple(fields["basket"]))

        return self._run_with_failover(open_at)

    def _put(self, visitor: str, thing: str) -> ShopSession | None:
        before = self._open(visitor)
        if before is None:
            return None
        after = ShopSession(before.name, (*before.basket, thing)[-BASKET_MAX:])
        return self._run_with_failover(lambda node: _store(node, visitor, after))

    def _run_with_failover(self, command: Callable[[Redis], ShopSession]) -> ShopSession | None:
        """Run `command` on the first node that responds; later commands begin with that node."""
        for node in tuple(self._nodes):
            try:
                return command(node)
            except RedisError:
                # Move the failed node to the back, unless another thread has done so already.
                if self._nodes[0] is node:
                    self._nodes.rotate(-1)
        return None


def _store(node: Redis, visitor: str, session: ShopSession) -> ShopSession:
    node.set(_key(visitor), json.dumps(asdict(session)), ex=SESSION_TTL_S)
    return session


def _client(address: str) -> Redis:
    host, port = split_port(address)
    return Redis(
        host=host,
        port=int(port),
        socket_timeout=RESPONSE_S_MAX,
        socket_connect_timeout=RESPONSE_S_MAX,
        retry=Retry(NoBackoff(), 0),
    )


def _key(visitor: str) -> str:
    return f"session:{visitor}"
