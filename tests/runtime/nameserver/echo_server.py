"""A name server that answers each query with its own bytes in upper case."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import trio.testing

from meshlb.model import Address
from meshlb.nameserver.messages import DnsOutcome
from meshlb.nameserver.server import AnswerQuery, NameServer
from tests.tasks import running_tasks

PATIENCE_S = 60.0


def echo(wire: bytes, by_tcp: bool, is_too_much: bool) -> tuple[DnsOutcome, bytes]:
    if wire == b"fault":
        raise RuntimeError("a bug")
    return (DnsOutcome.BY_TCP, b"TC") if is_too_much else (DnsOutcome.ANSWERED, wire.upper())


@asynccontextmanager
async def served(
    kind: Callable[[Address], socket.socket], host: str = "127.0.0.1", answer: AnswerQuery = echo
) -> AsyncIterator[tuple[NameServer, int]]:
    """A server at a free port."""
    names = NameServer(answer)
    with kind(Address(host, 0)) as bound:
        async with running_tasks(lambda: names.run([bound])):
            await trio.testing.wait_all_tasks_blocked()
            yield names, bound.getsockname()[1]
