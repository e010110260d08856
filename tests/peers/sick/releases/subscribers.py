"""A publisher and a subscriber at each node's own address, and what the subscribers miss."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field

from tests.peers.sick.site import PASSWORD, REDIS_PORT
from tests.peers.twins.http1 import Streams

CHANNEL = "changes"
TIMEOUT_S = 3.0
RECONNECT_S = 1.0
LAST_MESSAGES_S = 2.0
"""How long the subscribers wait for the last messages."""
FAILURES = (OSError, EOFError)


@dataclass(slots=True)
class Subscription:
    """One connection of a subscriber."""

    host: str
    first_number: int
    """The first message that began after the node had confirmed the subscription."""
    got: list[int] = field(default_factory=list)
    has_ended: bool = False


class Subscribers:
    """Their coroutines run in the thread of the site's crowd."""

    def __init__(self, hosts: Iterable[str], count: Callable[[str, str], None]) -> None:
        self._hosts = [*hosts]
        self._count = count
        self._next_number = 0
        self._confirmed: dict[str, list[int]] = {host: [] for host in self._hosts}
        self._idle: dict[str, Streams] = {}
        self._busy: set[str] = set()
        self._subscriptions: list[Subscription] = []
        self._tasks: list[asyncio.Task[None]] = []

    def begin(self) -> None:
        self._tasks = [asyncio.create_task(self._listen(host)) for host in self._hosts]

    async def publish(self, _: int) -> None:
        """Publish at each node that has answered the message before; writers count the failures."""
        await asyncio.gather(*map(self._publish_at, set(self._hosts) - self._busy))

    async def finish(self) -> None:
        await asyncio.sleep(LAST_MESSAGES_S)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for _, writer in self._idle.values():
            writer.close()
        for subscription in self._subscriptions:
            for description in missed(subscription, self._confirmed):
                self._count("missed", description)

    async def _publish_at(self, host: str) -> None:
        self._busy.add(host)
        connection = self._idle.pop(host, None)
        try:
            async with asyncio.timeout(TIMEOUT_S):
                connection = connection or await _log_in(host)
                number = self._next_number
                self._next_number += 1
                await _ask(connection, f"PUBLISH {CHANNEL} {number}", b":")
            self._confirmed[host].append(number)
            self._idle[host] = connection
        except FAILURES:
            if connection:
                connection[1].close()
        self._busy.remove(host)

    async def _listen(self, host: str) -> None:
        while True:
            subscription = None
            with suppress(*FAILURES):
                reader, writer = await asyncio.wait_for(_log_in(host), TIMEOUT_S)
                with closing(writer):
                    writer.write(f"SUBSCRIBE {CHANNEL}\r\n".encode())
                    await reader.readuntil(b":1\r\n")
                    subscription = Subscription(host, self._next_number)
                    self._subscriptions.append(subscription)
                    while True:
                        await reader.readuntil(f"{CHANNEL}\r\n$".encode())
                        await reader.readuntil(b"\n")
                        subscription.got.append(int(await reader.readuntil(b"\n")))
            if subscription:
                subscription.has_ended = True
                self._count("ended", f"the subscription at {host}")
            await asyncio.sleep(RECONNECT_S)


def missed(subscription: Subscription, confirmed: dict[str, list[int]]) -> Iterator[str]:
    """Describe each message that a subscriber has missed unknowingly, or has got twice."""
    got = set(subscription.got)
    yield from [f"a repeat at {subscription.host}"] * (len(subscription.got) - len(got))
    for publisher, numbers in confirmed.items():
        due = [number for number in numbers if number >= subscription.first_number]
        while subscription.has_ended and due and due[-1] not in got:
            due.pop()  # A subscriber that is disconnected knows that it may have missed the rest.
        for number in due:
            if number not in got:
                yield f"message {number} from {publisher} at {subscription.host}"


async def _log_in(host: str) -> Streams:
    connection = await asyncio.open_connection(host, REDIS_PORT)
    try:
        await _ask(connection, f"AUTH {PASSWORD}", b"+OK")
    except BaseException:
        connection[1].close()
        raise
    return connection


async def _ask(connection: Streams, line: str, expected_start: bytes) -> None:
    reader, writer = connection
    writer.write(f"{line}\r\n".encode())
    if not (reply := await reader.readline()).startswith(expected_start):
        raise ConnectionError(reply)
