"""The Redis commands for publish and subscribe, such as SUBSCRIBE, PUBLISH and PUBSUB.

A command normally takes effect without yielding to other tasks, because a client that has seen
another client subscribe may publish immediately. Only a command with very many channels or
subscribers is spread over several time slices; its handler then returns an awaitable. So does
that of a subscription to keyspace events: other nodes send these only once they know of it, so its
confirmation waits for them.

`client.hub` holds the subscriptions of all clients of this node. Commands are registered with their
minimum and maximum number of arguments. `for_subscribers` allows one even for a RESP2 client that
has subscriptions, and `is_publish` lets other clients' earlier requests run first.
"""

from collections.abc import Awaitable, Sequence
from typing import Final

import trio

from meshlb.errors import RedisLimit
from meshlb.redis.clients.client import ClientState
from meshlb.redis.commands.table import MANY, CommandTable, KeylessHandler
from meshlb.redis.keys.changes import CommandError
from meshlb.redis.keys.keyspace import error_reply
from meshlb.redis.protocol.patterns import compile_glob
from meshlb.redis.protocol.replies import EncodedReply, ErrorReply, Reply
from meshlb.redis.protocol.resp import Request
from meshlb.redis.pubsub.event_demand import may_match_event
from meshlb.redis.pubsub.payloads import MESSAGE_BYTES_MAX, Publication, make_publication
from meshlb.redis.pubsub.replay_log import LOG_BYTES_MAX
from meshlb.redis.pubsub.subscriptions import (
    NAME_BYTES_MAX,
    SUBSCRIPTIONS_BYTES_MAX,
    SubscribedName,
    SubscriptionKind,
)
from meshlb.redis.time_slices import STEPS_PER_SLICE, TaskPace, in_batches

_SUBSCRIPTIONS_FULL: Final = ErrorReply(
    "ERR this node has no room for more subscriptions: their names may take"
    f" {SUBSCRIPTIONS_BYTES_MAX >> 20} MiB in total; unsubscribe from some, or use another node"
    " too",
    limit=RedisLimit.SUBSCRIPTIONS,
)
_NAME_TOO_LONG: Final = ErrorReply(
    f"ERR a channel or pattern may have at most {NAME_BYTES_MAX} bytes", limit=RedisLimit.CHANNEL
)
_ABANDONED: Final = ErrorReply(
    "TRYAGAIN the request is late, and its client seems to have left; nothing was done"
)

_ALREADY_SENT: Final = EncodedReply(b"")

CONFIRMATION_S_MAX: Final = 15.0
"""How long a subscription to keyspace events waits for other nodes; then its client is cut off.

That is longer than a silent link stays open.
"""

DRAINED_CONFIRMATION_S_MAX: Final = 0.3
"""How long it still waits once a drain has begun, as all clients of an upgrade wait with it."""

POLL_DRAIN_S: Final = 0.05

COMMANDS: Final = CommandTable()


class _HeldOutput:
    """Keeps back all that a client is sent, so that no message overtakes a late confirmation."""

    def __init__(self, client: ClientState) -> None:
        self._client = client
        self._send = client.send
        self._held = bytearray()
        client.send = self.add

    def add(self, encoded: bytes) -> None:
        """Keep bytes for the client; disconnect it if more wait than for a node that is absent."""
        if len(self._held) > LOG_BYTES_MAX:
            self._client.disconnect()
        else:
            self._held += encoded

    async def release_after_peers(self, reply: Reply = _ALREADY_SENT) -> Reply:
        """Send the output once the other nodes know the subscriptions; then return `reply`."""
        try:
            with trio.move_on_after(CONFIRMATION_S_MAX) as wait:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._cancel_in_drain, wait)
                    await self._client.hub.wait_for_peers()
                    nursery.cancel_scope.cancel()
                self._send(bytes(self._held))
                return reply
            self._client.disconnect()
            return _ALREADY_SENT
        finally:
            self._client.send = self._send

    async def _cancel_in_drain(self, wait: trio.CancelScope) -> None:
        while not self._client.is_draining:  # noqa: ASYNC110 - most waits end before one poll.
            await trio.sleep(POLL_DRAIN_S)
        await trio.sleep(DRAINED_CONFIRMATION_S_MAX)
        wait.cancel()


def _subscribe_handler(kind: SubscriptionKind) -> KeylessHandler:
    """Return the handler of SUBSCRIBE, PSUBSCRIBE or SSUBSCRIBE, depending on `kind`."""

    def run(client: ClientState, arguments: Request) -> Reply | Awaitable[Reply]:
        if len(arguments) > STEPS_PER_SLICE:  # Too many names for one time slice.
            return subscribe_in_slices(client, arguments)
        if max(map(len, arguments)) > NAME_BYTES_MAX:
            return _NAME_TOO_LONG
        confirmations = client.subscribe_now(kind, arguments)
        if confirmations is not None and needs_peers(client, arguments):
            output = _HeldOutput(client)
            output.add(confirmations)
            return output.release_after_peers()
        return reply_for(confirmations)

    async def subscribe_in_slices(client: ClientState, arguments: Request) -> Reply:
        if max(map(len, arguments)) > NAME_BYTES_MAX:
            return _NAME_TOO_LONG
        output = None
        pace = TaskPace()
        for batch in in_batches(arguments):
            if needs_peers(client, batch):
                output = _HeldOutput(client)
                break
            await pace.yield_if_due()

        confirmations = await client.subscribe(kind, arguments)
        if output is None:
            return reply_for(confirmations)
        output.add(confirmations or b"")
        return await output.release_after_peers(
            _SUBSCRIPTIONS_FULL if confirmations is None else _ALREADY_SENT
        )

    def needs_peers(client: ClientState, texts: Sequence[bytes]) -> bool:
        """Return whether to wait for other nodes; the reply to EXEC cannot be split for that."""
        wants_events = any(may_match_event(SubscribedName(kind, text)) for text in texts)
        return wants_events and client.may_block and bool(client.hub.peers())

    def reply_for(confirmations: bytes | None) -> Reply:
        return _SUBSCRIPTIONS_FULL if confirmations is None else EncodedReply(confirmations)

    return run


def _unsubscribe_handler(kind: SubscriptionKind) -> KeylessHandler:
    """Return the handler of UNSUBSCRIBE, PUNSUBSCRIBE or SUNSUBSCRIBE, depending on `kind`."""

    def run(client: ClientState, arguments: Request) -> Reply | Awaitable[Reply]:
        # Without arguments, the client leaves all its subscriptions of this kind. One name beyond
        # the limit is enough to tell that they do not fit into one time slice.
        names = arguments or client.subscribed_names(kind, STEPS_PER_SLICE + 1)
        if 0 < len(names) <= STEPS_PER_SLICE:  # `unsubscribe_now` needs at least one name.
            return EncodedReply(client.unsubscribe_now(kind, names))
        return unsubscribe_in_slices(client, arguments)

    async def unsubscribe_in_slices(client: ClientState, arguments: Request) -> Reply:
        return EncodedReply(await client.unsubscribe(kind, arguments))

    return run


def parse_publication(kind: SubscriptionKind, arguments: Request) -> Publication:
    """Return the channel and the message of PUBLISH or SPUBLISH as a `Publication`.

    Raises:
        CommandError: the channel's name or the message is too long.
    """
    channel, message = arguments
    if len(channel) > NAME_BYTES_MAX:
        raise CommandError(_NAME_TOO_LONG, limit=RedisLimit.CHANNEL)
    if len(channel) + len(message) > MESSAGE_BYTES_MAX:
        raise CommandError(
            f"ERR a message may have at most {MESSAGE_BYTES_MAX} bytes", limit=RedisLimit.MESSAGE
        )
    return make_publication(kind, channel, message)


def drop_abandoned(client: ClientState) -> ErrorReply:
    """Count a request that is not run, as its messages could overtake newer ones; return its reply.

    Its client has given up waiting, and may have gone on to publish at another node.
    """
    client.hub.counters.abandoned += 1
    return _ABANDONED


def _publish_handler(kind: SubscriptionKind) -> KeylessHandler:
    def run(client: ClientState, arguments: Request) -> Reply | Awaitable[Reply]:
        try:
            return client.hub.publish(parse_publication(kind, arguments))
        except CommandError as error:
            return error_reply(error)

    return run


def _list_channels_handler(kind: SubscriptionKind) -> KeylessHandler:
    """Return the handler of PUBSUB CHANNELS or PUBSUB SHARDCHANNELS."""

    async def run(client: ClientState, arguments: Request) -> Reply:
        pattern = arguments[0] if arguments else b"*"
        if len(pattern) > NAME_BYTES_MAX:
            return _NAME_TOO_LONG
        return await client.hub.subscribed_names(kind, compile_glob(pattern))

    return run


def _count_subscribers_handler(kind: SubscriptionKind) -> KeylessHandler:
    """Return the handler of PUBSUB NUMSUB or SHARDNUMSUB, whose reply alternates name and count."""

    async def run(client: ClientState, arguments: Request) -> Reply:
        counts: list[Reply] = []
        pace = TaskPace()
        for channel in arguments:
            counts += (channel, client.hub.subscriber_count(SubscribedName(kind, channel)))
            await pace.yield_if_due()
        return counts

    return run


@COMMANDS.command("PUBSUB|NUMPAT")
async def _count_patterns(client: ClientState, arguments: Request) -> Reply:
    return len(await client.hub.subscribed_names(SubscriptionKind.PATTERN, compile_glob(b"*")))


for _subscribe, _unsubscribe, _kind in (
    ("SUBSCRIBE", "UNSUBSCRIBE", SubscriptionKind.CHANNEL),
    ("PSUBSCRIBE", "PUNSUBSCRIBE", SubscriptionKind.PATTERN),
    ("SSUBSCRIBE", "SUNSUBSCRIBE", SubscriptionKind.SHARD),
):
    COMMANDS.command(_subscribe, 1, MANY, for_subscribers=True)(_subscribe_handler(_kind))
    COMMANDS.command(_unsubscribe, 0, MANY, for_subscribers=True)(_unsubscribe_handler(_kind))

COMMANDS.command("PUBLISH", 2, is_publish=True)(_publish_handler(SubscriptionKind.CHANNEL))
COMMANDS.command("PUBSUB|CHANNELS", 0, 1)(_list_channels_handler(SubscriptionKind.CHANNEL))
COMMANDS.command("PUBSUB|NUMSUB", 0, MANY)(_count_subscribers_handler(SubscriptionKind.CHANNEL))
COMMANDS.command("SPUBLISH", 2, is_publish=True)(_publish_handler(SubscriptionKind.SHARD))
COMMANDS.command("PUBSUB|SHARDCHANNELS", 0, 1)(_list_channels_handler(SubscriptionKind.SHARD))
COMMANDS.command("PUBSUB|SHARDNUMSUB", 0, MANY)(_count_subscribers_handler(SubscriptionKind.SHARD))
