"""A Redis client that sends anything gets one reply for each request, and no other client suffers.

However its bytes are cut, they are the same requests. Each reply is read by a reader of its own,
and whatever a key holds afterwards can be read.

Input: what the client sends.
"""

from collections.abc import Awaitable, Callable, Iterator

import trio
from trio.testing import MockClock

from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.connection import REQUEST_LIMITS
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol.resp import Request, RequestError, RequestReader
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.transactions.multi_key_commit import Commits
from tests.fakes.peer_links import NoLinks
from tests.fakes.redis_client import encoded_reply
from tests.fakes.values import ValuesInMemory
from tests.runtime.redis.key_transcripts import KEY_TRANSCRIPTS, TRANSACTIONS
from tests.runtime.redis.kit import request

REQUESTS_PER_SEED = 12

WORDS = (
    *("*1\r\n", "*2\r\n", "*3\r\n", "*4\r\n", "$0\r\n", "$1\r\n", "$3\r\n", "\r\n", "$-1"),
    *("$3\r\nSET", "$3\r\nGET", "$4\r\nHSET", "$4\r\nSADD", "$4\r\nZADD", "$4\r\nXADD"),
    *("$5\r\nMULTI", "$4\r\nEXEC", "$5\r\nWATCH", "$4\r\nEVAL", "$4\r\nSCAN", "$1\r\na"),
    *("redis.call", "KEYS[1]", "ARGV[1]", "return ", "local ", "if ", " then ", " end", ".."),
)

Answer = Callable[[ClientState, Request], Awaitable[bytes]]


def requests(chunks: list[bytes]) -> list[Request]:
    """What a reader makes of these chunks, up to the first fault."""
    reader = RequestReader(REQUEST_LIMITS)
    found: list[Request] = []
    try:
        for chunk in chunks:
            reader.add(chunk)
            found += iter(reader.next, None)
    except RequestError:
        pass
    return found


def read(reply: bytes, at: int = 0) -> int:
    """Where the reply ends that begins at `at`; raises for what is none."""
    end = reply.index(b"\r\n", at)
    mark, head, at = reply[at : at + 1], reply[at + 1 : end], end + 2
    if mark in b"+-:,_#":
        return at
    count = int(head)
    if mark in b"$=":
        if count < 0:
            return at
        assert reply[at + count : at + count + 2] == b"\r\n"
        return at + count + 2
    assert mark in b"*~%>", reply
    for _ in range(count * (2 if mark == b"%" else 1)):
        at = read(reply, at)
    return at


async def reply_to(client: ClientState, request: Request) -> bytes:
    """What a connection answers."""
    return await encoded_reply(client, request)


def check(given: bytes, reply_to: Answer = reply_to) -> None:
    """Raises what must not happen."""
    found = requests([given])
    third = len(given) // 3
    assert requests([given[:third], given[third:]]) == found
    assert requests([bytes([byte]) for byte in given]) == found
    trio.run(_ask, found, reply_to, clock=MockClock(autojump_threshold=0))


async def _ask(found: list[Request], reply_to: Answer) -> None:
    hub = Hub(NoLinks())
    keyspace = Keyspace(Commits(ValuesInMemory()), hub)
    client = ClientState(
        hub,
        keyspace,
        number=1,
        password=None,
        send=lambda encoded: None,
        until_gone=trio.lowlevel.checkpoint,
    )
    for words in found:
        reply = await reply_to(client, words)
        is_many = words[0].upper().endswith(b"SUBSCRIBE")
        end = read(reply)
        while is_many and end < len(reply):
            end = read(reply, end)
        assert end == len(reply), (words, reply)
    for key in await keyspace.keys(b""):
        await keyspace.read(key)


def seeds() -> Iterator[bytes]:
    for transcript in [*KEY_TRANSCRIPTS.values(), TRANSACTIONS]:
        for start in range(0, len(transcript), REQUESTS_PER_SEED):
            part = transcript[start : start + REQUESTS_PER_SEED]
            yield b"".join(request(*words) for words in part)
