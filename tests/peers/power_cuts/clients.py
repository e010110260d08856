"""Clients that note what a node has confirmed and when, and later look for all of it."""

import asyncio
import base64
import math
import time
import urllib.request
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from random import Random
from typing import NamedTuple

from redis import Redis, RedisError

from meshlb.core.affinity.keys.session_key import hash_key
from meshlb.core.configuration.keyring import first_hash_key
from meshlb.model import KeySource
from meshlb.wire.backup import PINS_CODEC
from tests.peers.harness.http import Connection
from tests.peers.harness.mesh import ADMIN_TIMEOUT_S, Node

VALUE_KEYS = 300
VALUE_BYTES = 0, 40, 40, 1_500, 30_000
"""The sizes that are drawn. 0 deletes the key, and the largest soon fills the journal."""


class Visitors:
    """Clients whose every request makes a new pin."""

    def __init__(self, secret: str) -> None:
        self.pins: dict[bytes, tuple[str, float]] = {}
        """The backend of each session key, and when it answered."""
        self._secret, self._numbers = first_hash_key(base64.b64decode(secret)), count()

    async def visit(self, node: Node, sessions: int, *, pause_s: float) -> None:
        async with await Connection.open(node.door) as connection:
            for _ in range(sessions):
                name = f"user-{next(self._numbers)}"
                response = await connection.request(fields={"X-Session": name})
                assert response.status == 200, f"a new session got {response.status}"
                key = hash_key(self._secret, "app", KeySource.HEADER, "x-session", name.encode())
                self.pins[key] = response.backend, time.monotonic()
                await asyncio.sleep(pause_s)

    def first_loss(self, node: Node) -> float:
        """Return when the oldest pin was confirmed that `node` lacks, or has at another backend."""
        found = dict(_pins_of(node))
        lost = (at for key, (backend, at) in self.pins.items() if found.get(key) != backend)
        return min(lost, default=math.inf)


def _pins_of(node: Node) -> Iterator[tuple[bytes, str]]:
    url, after = f"http://127.0.0.1:{node.admin_port}/v1/backup/pins?force=true", b""
    while True:
        request = urllib.request.Request(url, after, {"Content-Type": "application/octet-stream"})
        with urllib.request.urlopen(request, timeout=ADMIN_TIMEOUT_S) as response:
            page = PINS_CODEC.unpack(response.read())
        if not page:
            return
        yield from ((pin.key, pin.backend) for pin in page)
        after = page[-1].key


class Change(NamedTuple):
    value: str | None
    sent_at: float
    confirmed_at: float


class ValueWriter:
    """A Redis client that sets, overwrites and deletes keys."""

    def __init__(self, chance: Random) -> None:
        self.changes: dict[str, list[Change]] = defaultdict(lambda: [Change(None, 0.0, math.inf)])
        self._chance = chance

    @property
    def confirmed(self) -> int:
        return sum(it.confirmed_at < math.inf for each in self.changes.values() for it in each)

    def write(self, client: Redis) -> None:
        key = f"key-{self._chance.randrange(VALUE_KEYS)}"
        content = self._chance.randbytes(self._chance.choice(VALUE_BYTES))
        value = base64.b64encode(content).decode() or None
        sent_at, confirmed_at = time.monotonic(), math.inf
        with suppress(RedisError):  # An upgrade may close the connection.
            client.execute_command(*(("SET", key, value) if value else ("DEL", key)))
            confirmed_at = time.monotonic()
        self.changes[key].append(Change(value, sent_at, confirmed_at))

    def first_loss(self, client: Redis, cut_at: float) -> float:
        """Return when the oldest change was confirmed that the cut has undone."""
        lost = [math.inf]
        for key, changes in self.changes.items():
            found, sent = client.get(key), [each for each in changes if each.sent_at < cut_at]
            while sent and sent[-1].value != found:
                lost.append(sent.pop().confirmed_at)
            assert sent, f"{key} has a value that nobody had written"
        return min(lost)
