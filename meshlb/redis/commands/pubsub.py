"""The commands of publish and subscribe.

Unless a command has very many names or subscribers, it takes effect without yielding to other
tasks, because a client that has seen another one subscribe may publish immediately.
"""

from collections.abc import Awaitable
from typing import Final

from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import MANY, CommandTable, Run
from meshlb.redis.keys.changes import CommandError
from meshlb.redis.keys.keyspace import failure
from meshlb.redis.protocol.patterns import compiled
from meshlb.redis.protocol.replies import EncodedReply, ErrorReply, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.pubsub.payloads import MESSAGE_BYTES_MAX, Publication, publication_at
from meshlb.redis.pubsub.subscriptions import (
    NAME_BYTES_MAX,
    SUBSCRIPTIONS_BYTES_MAX,
    SubscribedName,
    SubscriptionKind,
)
from meshlb.redis.turns import STEPS_PER_TURN, TaskPace

_NO_ROOM: Final = ErrorReply(
    "ERR this node has no room for more subscriptions: their names may take"
    f" {SUBSCRIPTIONS_BYTES_MAX >> 20} MiB in total; unsubscribe from some, or use another node"
    " too"
)
_LONG_NAME: Final = ErrorReply(f"ERR a channel or pattern may have at most {NAME_BYTES_MAX} bytes")

COMMANDS: Final = CommandTable()


def _subscribing(kind: SubscriptionKind) -> Run:
    def run(client: ClientState, arguments: Request) -> Reply | Awaitable[Reply]:
        if len(arguments) > STEPS_PER_TURN:
            return subscribe(client, arguments)
        if max(map(len, arguments)) > NAME_BYTES_MAX:
            return _LONG_NAME
        return answer(client.subscribe_now(kind, arguments))

    async def subscribe(client: ClientState, arguments: Request) -> Reply:
        if max(map(len, arguments)) > NAME_BYTES_MAX:
            return _LONG_NAME
        return answer(await client.subscribe(kind, arguments))

    def answer(confirmations: bytes | None) -> Reply:
        return _NO_ROOM if confirmations is None else EncodedReply(confirmations)

    return run


def _unsubscribing(kind: SubscriptionKind) -> Run:
    def run(client: ClientState, arguments: Request) -> Reply | Awaitable[Reply]:
        names = arguments or client.first_names(kind, STEPS_PER_TURN + 1)
        if 0 < len(names) <= STEPS_PER_TURN:
            return EncodedReply(client.unsubscribe_now(kind, names))
        return unsubscribe(client, arguments)

    async def unsubscribe(client: ClientState, arguments: Request) -> Reply:
        return EncodedReply(await client.unsubscribe(kind, arguments))

    return run


def publication(kind: SubscriptionKind, arguments: Request) -> Publication:
    """Return the publication of a PUBLISH command.

    Raises:
        CommandError: it is too long.
    """
    channel, message = arguments
    if len(channel) > NAME_BYTES_MAX:
        raise CommandError(_LONG_NAME)
    if len(channel) + len(message) > MESSAGE_BYTES_MAX:
        raise CommandError(f"ERR a message may have at most {MESSAGE_BYTES_MAX} bytes")
    return publication_at(kind, channel, message)


def _publishing(kind: SubscriptionKind) -> Run:
    def run(client: ClientState, arguments: Request) -> Reply | Awaitable[Reply]:
        try:
            return client.hub.publish(publication(kind, arguments))
        except CommandError as error:
            return failure(error)

    return run


def _listing(kind: SubscriptionKind) -> Run:
    async def run(client: ClientState, arguments: Request) -> Reply:
        pattern = arguments[0] if arguments else b"*"
        if len(pattern) > NAME_BYTES_MAX:
            return _LONG_NAME
        return await client.hub.names(kind, compiled(pattern))

    return run


def _counting(kind: SubscriptionKind) -> Run:
    async def run(client: ClientState, arguments: Request) -> Reply:
        counts: list[Reply] = []
        pace = TaskPace()
        for text in arguments:
            counts += (text, client.hub.count(SubscribedName(kind, text)))
            await pace.step()
        return counts

    return run


@COMMANDS.command("PUBSUB|NUMPAT")
async def _count_patterns(client: ClientState, arguments: Request) -> Reply:
    return len(await client.hub.names(SubscriptionKind.PATTERN, compiled(b"*")))


for _subscribe, _unsubscribe, _kind in (
    ("SUBSCRIBE", "UNSUBSCRIBE", SubscriptionKind.CHANNEL),
    ("PSUBSCRIBE", "PUNSUBSCRIBE", SubscriptionKind.PATTERN),
    ("SSUBSCRIBE", "SUNSUBSCRIBE", SubscriptionKind.SHARD),
):
    COMMANDS.command(_subscribe, 1, MANY, for_subscribers=True)(_subscribing(_kind))
    COMMANDS.command(_unsubscribe, 0, MANY, for_subscribers=True)(_unsubscribing(_kind))
COMMANDS.command("PUBLISH", 2, is_last=True)(_publishing(SubscriptionKind.CHANNEL))
COMMANDS.command("PUBSUB|CHANNELS", 0, 1)(_listing(SubscriptionKind.CHANNEL))
COMMANDS.command("PUBSUB|NUMSUB", 0, MANY)(_counting(SubscriptionKind.CHANNEL))
COMMANDS.command("SPUBLISH", 2, is_last=True)(_publishing(SubscriptionKind.SHARD))
COMMANDS.command("PUBSUB|SHARDCHANNELS", 0, 1)(_listing(SubscriptionKind.SHARD))
COMMANDS.command("PUBSUB|SHARDNUMSUB", 0, MANY)(_counting(SubscriptionKind.SHARD))
