"""Two more backends of each site: one that carries out slow orders, and a database."""

import asyncio
from collections import Counter
from contextlib import closing, suppress

from tests.peers.sick.site import BACKENDS_AT
from tests.peers.twins.http1 import read_head, written_head

ORDER_S = 6.0
"""Longer than a planned move waits for a request."""
ORDERS_PATH = "/orders/"
DATABASE_LISTENER_PORT = 5432
_ORDERS_PORT, _DATABASE_PORT = 9021, 9022

ROUTE = f'{{ path = "{ORDERS_PATH}", pool = "orders" }}'
TABLES = f"""
[[listener]]
name = "shop-database"
bind = "0.0.0.0:{DATABASE_LISTENER_PORT}"
protocol = "tcp"
pool = "shop-database"

[pool.shop-database]
backend = [{{ name = "database", address = "{BACKENDS_AT}:{_DATABASE_PORT}" }}]

[pool.orders]
backend = [{{ name = "orders", address = "{BACKENDS_AT}:{_ORDERS_PORT}" }}]
"""


class Shop:
    """The backends, whose coroutines run in the thread of the site's crowd.

    Attributes:
        carried_out: how often each order has arrived, by its path.
        is_closing: once it is set, orders are answered at once.
    """

    def __init__(self) -> None:
        self.carried_out: Counter[str] = Counter()
        self.is_closing = asyncio.Event()

    async def serve(self) -> None:
        orders = await asyncio.start_server(self._take_orders, BACKENDS_AT, _ORDERS_PORT)
        database = await asyncio.start_server(_answer_queries, BACKENDS_AT, _DATABASE_PORT)
        await asyncio.gather(orders.serve_forever(), database.serve_forever())

    async def _take_orders(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with closing(writer), suppress(OSError, EOFError, asyncio.CancelledError):
            while True:
                head = await read_head(reader)
                self.carried_out[head.start.split()[1]] += 1
                with suppress(TimeoutError):
                    await asyncio.wait_for(self.is_closing.wait(), ORDER_S)
                writer.write(written_head("HTTP/1.1 200 OK", [("content-length", "0")]))


async def _answer_queries(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError, asyncio.CancelledError):
        while line := await reader.readline():
            writer.write(line)
