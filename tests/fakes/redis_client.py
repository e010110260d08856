"""A Redis client without a connection, on values of its own or shared with others."""

from itertools import pairwise

import trio

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.dispatch import execute_and_encode, look_up_call
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol.resp import RESP2, ReplyDialect
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.transactions.multi_key_commit import Commits
from tests.fakes.peer_links import NoLinks
from tests.fakes.values import ValuesInMemory

PATIENCE_S = 120


def nobody() -> Hub:
    """The hub of a node that stands alone; until the test ends, it continues its long work."""
    hub = Hub(NoLinks())
    trio.lowlevel.spawn_system_task(hub.jobs.run)
    return hub


async def encoded_reply(client: ClientState, request: list[bytes]) -> bytes:
    """Execute `request`, and return all bytes of its reply."""
    reply = await execute_and_encode(client, look_up_call(client, request))
    return reply if isinstance(reply, bytes) else b"".join(reply.pieces)


class RedisClient:
    """Asks as clients do, and gets the bytes of the reply."""

    def __init__(self, values: ValuesInMemory | None = None, hub: Hub | None = None) -> None:
        hub = hub or nobody()
        keyspace = Keyspace(Commits(values or ValuesInMemory()), hub)
        keyspace.register_callbacks()
        self._turns = hub.jobs
        self.sent: list[bytes] = []
        self.client = ClientState(hub, keyspace, number=1, password=None, send=self.sent.append)

    @property
    def keyspace(self) -> Keyspace:
        """The database that the client has selected."""
        assert self.client.keyspace is not None
        return self.client.keyspace

    async def ask(self, *words: str | bytes | int) -> bytes:
        request = [word if isinstance(word, bytes) else str(word).encode() for word in words]
        with trio.move_on_after(PATIENCE_S):
            reply = await encoded_reply(self.client, request)
            self.keyspace.account.release()
            while not self._turns.is_idle:  # Subscribers get their messages before a test looks.
                await trio.lowlevel.checkpoint()
            return reply
        raise AssertionError(f"expected a reply to {request!r:.200}, got none in {PATIENCE_S} s")

    async def texts(self, *words: str | bytes | int) -> list[str]:
        """The byte strings within a reply, in order."""
        lines = (await self.ask(*words)).decode().split("\r\n")
        return [text for mark, text in pairwise(lines) if mark[:1] == "$" and mark != "$-1"]


class Ear:
    """A fake pub/sub subscriber, which keeps the encoded messages that it gets in `heard`."""

    def __init__(self, dialect: ReplyDialect = RESP2) -> None:
        self.dialect = dialect
        self.heard: list[bytes] = []

    def send(self, encoded: bytes) -> None:
        self.heard.append(encoded)
