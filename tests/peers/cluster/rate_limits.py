"""A route with a rate limit, and a client that uses it up."""

import asyncio
import time
from collections import Counter

from tests.peers.harness.child import wait_until
from tests.peers.harness.http import Connection, Door, fetch

LIMIT = 30
ROUTES = f'routes = [{{ pool = "app", limit = {{ requests = {LIMIT}, per = "1d" }} }}]'


def is_refused(door: Door) -> bool:
    return asyncio.run(fetch(door)).status == 429


def let_in_before_it_knows(door: Door) -> int:
    """Count the requests that a new process admits before it learns the client's usage.

    The client has already used up its limit at the other nodes.
    """
    answers: list[bool] = []

    def is_told() -> bool:
        time.sleep(0.2 * len(answers))  # Each request uses up the limit, and nodes may be slow.
        answers.append(is_refused(door))
        return answers[-1]

    wait_until(is_told, "the node knows that the client is beyond its limit")
    return answers.count(False)


async def ask(door: Door, times: int) -> Counter[int]:
    """The statuses of so many requests of one client."""
    statuses: Counter[int] = Counter()
    for _ in range(times):
        async with await Connection.open(door) as connection:
            statuses[(await connection.request()).status] += 1
    return statuses
