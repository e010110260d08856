"""The state of one Redis client: its name, its login, and its subscriptions.

A SUBSCRIBE with thousands of names is split into time slices (`redis.time_slices`).
"""

import hashlib
import hmac
from collections.abc import Awaitable, Callable, Sequence
from itertools import islice
from typing import Final

import trio

from meshlb.counters import RedisCounters
from meshlb.redis.keys.keyspace import Keyspace
from meshlb.redis.protocol import resp
from meshlb.redis.protocol.replies import CaughtLimitReply, ErrorReply, Reply
from meshlb.redis.protocol.resp import RESP2, ReplyDialect
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind, subscription_bytes
from meshlb.redis.time_slices import STEPS_PER_SLICE, TaskPace, in_batches
from meshlb.redis.transactions.transaction import Transaction

USER: Final = b"default"
"""The only user that exists."""

_COUNTED_TOGETHER: Final = {
    SubscriptionKind.CHANNEL: (SubscriptionKind.CHANNEL, SubscriptionKind.PATTERN),
    SubscriptionKind.PATTERN: (SubscriptionKind.CHANNEL, SubscriptionKind.PATTERN),
    SubscriptionKind.SHARD: (SubscriptionKind.SHARD,),
}
"""For each kind of subscription, the kinds whose total a confirmation reports, as in Redis."""


def password_digest(password: str | None) -> bytes:
    """Return the digest that stands for a password in comparisons, and in a hot upgrade."""
    return hashlib.sha256((password or "").encode()).digest()


class ClientState:
    """The state of one client's connection, which the `Hub` also uses as a `Subscriber`.

    Attributes:
        hub: the node's publish and subscribe, which holds the subscriptions of all clients.
        counters: the server's counters, which cover all clients.
        keyspace: the database that the client has selected; None if the node offers only
            publish and subscribe.
        number: the client's id, which identifies it at this node.
        name: the name that the client has given itself.
        dialect: the version of the protocol that the client has chosen, RESP2 or RESP3.
        transaction: the commands queued since MULTI, and the keys that the client watches.
        is_checking_watched: whether a task keeps checking the missing keys among the watched ones.
        may_block: whether a command may block; False within a transaction.
        is_authenticated: the client has given the password, or needs none.
        login_digest: the digest of that password; before a login, of the expected password.
        is_leaving: the client has sent QUIT, or its connection is ending.
        is_draining: the node is ending this connection gracefully, for example because it stops or
            gives up an address. A client in a blocking command has to continue elsewhere.
        has_blocked: the client has sent a blocking command such as BLPOP, as the workers of a job
            queue do again and again.
        blocked_s: how much of its timeout a blocking command had used when it was interrupted, so
            that the node's next process can continue it after a hot upgrade; otherwise 0.
        is_connected: returns whether a reply can still reach the client.
        has_closed: returns whether the client has closed its side, though it may still read.
        has_abandoned: returns whether the client has left, and its request is too late to publish.
        disconnect: ends the client's connection at once.
        wait_until_gone: waits until the client disconnects, or the node has to disconnect it.
    """

    def __init__(
        self,
        hub: Hub,
        keyspace: Keyspace | None = None,
        *,
        number: int,
        password: str | None,
        send: Callable[[bytes], None],
        counters: RedisCounters | None = None,
        until_gone: Callable[[], Awaitable[None]] = trio.sleep_forever,
        is_connected: Callable[[], bool] = lambda: True,
        has_closed: Callable[[], bool] = lambda: False,
        has_abandoned: Callable[[], bool] = lambda: False,
        disconnect: Callable[[], None] = lambda: None,
    ) -> None:
        """Create the state of a new client; `send` queues bytes for it, and never waits."""
        self.send = send
        self.disconnect = disconnect
        self.wait_until_gone = until_gone
        self.is_connected = is_connected
        self.has_closed = has_closed
        self.has_abandoned = has_abandoned
        self.number = number
        self.counters = counters or RedisCounters()
        self.hub = hub
        self.keyspace = keyspace
        self.login_digest = password_digest(password)
        self._password_digests: tuple[bytes, ...] = () if password is None else (self.login_digest,)
        """The digests of the accepted passwords; empty if no password is required."""
        self._subscriptions: dict[SubscriptionKind, dict[SubscribedName, None]] = {
            kind: {} for kind in SubscriptionKind
        }
        """The client's subscriptions by kind; each inner dict is an ordered set."""
        self.is_leaving = False
        self.is_draining = False
        self.has_blocked = False
        self.is_checking_watched = False
        self.may_block = True
        self.blocked_s = 0.0
        self._set_defaults()

    def _set_defaults(self) -> None:
        """Set the state with which a connection starts, and to which RESET returns it."""
        self.dialect: ReplyDialect = RESP2
        self.name = b""
        self.is_authenticated = not self._password_digests
        self.transaction = Transaction()
        self.hub.clients.add(self)  # CLIENT LIST reads this set.
        if self.keyspace is not None:
            self.keyspace = self.keyspace.database(0)

    async def reset(self) -> None:
        """Reset the state of the client, as if it had just connected."""
        await self.unsubscribe_all()
        self._set_defaults()

    def count_refusal(self, reply: Reply) -> None:
        """Count the limit that a command has met, if any; call this once, with its final reply.

        Errors are not counted where they are raised, because a command may run several times.
        """
        if isinstance(reply, (ErrorReply, CaughtLimitReply)) and reply.limit is not None:
            self.counters.beyond_limits[reply.limit] += 1

    @property
    def needs_no_password(self) -> bool:
        """Whether no password is set, so that every client may do everything."""
        return not self._password_digests

    def use_passwords(self, digests: tuple[bytes, ...]) -> None:
        """Accept the passwords with these digests from now on; without any, require none."""
        self._password_digests = digests
        if not digests:
            self.login_digest = password_digest(None)
            self.is_authenticated = True

    def log_in(self, user: bytes, password: bytes) -> bool:
        """Return whether the login succeeds; without a configured password, any is accepted."""
        if user != USER:
            return False
        if self._password_digests:
            digest = hashlib.sha256(password).digest()
            if not any(
                hmac.compare_digest(digest, accepted) for accepted in self._password_digests
            ):
                return False
            self.login_digest = digest
            self.is_authenticated = True
        return True

    @property
    def is_in_subscriber_mode(self) -> bool:
        """Whether the client is in RESP2's subscriber mode, where few commands are allowed."""
        return self.dialect is RESP2 and self.has_subscriptions

    @property
    def has_subscriptions(self) -> bool:
        """Whether the client has any subscription."""
        return any(self._subscriptions.values())

    @property
    def may_read_directly(self) -> bool:
        """Whether a command that reads a key can be answered directly from the key's value.

        It cannot before the login, after MULTI, in subscriber mode, or if the node has no keys.
        """
        runs_directly = self.is_authenticated and not self.transaction.is_open
        return runs_directly and self.keyspace is not None and not self.is_in_subscriber_mode

    def subscribe_now(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes | None:
        """Subscribe like `subscribe`, but without yielding; `texts` must fit into a time slice."""
        new_names = {SubscribedName(kind, text) for text in texts}.difference(
            self._subscriptions[kind]
        )
        if not self.hub.has_capacity(sum(map(subscription_bytes, new_names))):
            return None
        return self._update_subscriptions(kind, texts, is_subscribe=True)

    async def subscribe(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes | None:
        """Subscribe to all channels or patterns in `texts`, or to none of them.

        Returns:
            The encoded confirmations of the last time slice; those of earlier slices are already
            sent. None if the subscriptions would exceed the node's memory limit for them.
        """
        subscribed = self._subscriptions[kind]
        new_texts: dict[bytes, None] = {}
        new_bytes = 0
        pace = TaskPace()
        for text in texts:
            if text not in new_texts and (name := SubscribedName(kind, text)) not in subscribed:
                new_texts[text] = None
                new_bytes += subscription_bytes(name)
            await pace.yield_if_due()
        if not self.hub.has_capacity(new_bytes):
            return None

        confirmations: list[bytes] = []
        for batch in in_batches(texts):
            await self._flush_confirmations(confirmations)
            confirmations.append(self._update_subscriptions(kind, batch, is_subscribe=True))
        return b"".join(confirmations)

    def _update_subscriptions(
        self, kind: SubscriptionKind, texts: Sequence[bytes], *, is_subscribe: bool
    ) -> bytes:
        """Subscribe to `texts` if `is_subscribe`, or else unsubscribe from them.

        Returns a confirmation for each of `texts`, also for those that needed no change.
        """
        subscribed = self._subscriptions[kind]
        verb = b"subscribe" if is_subscribe else b"unsubscribe"
        confirmations = []
        changed_names = []
        for text in texts:
            name = SubscribedName(kind, text)
            if is_subscribe and name not in subscribed:
                subscribed[name] = None
                changed_names.append(name)
            elif not is_subscribe and name in subscribed:
                del subscribed[name]
                changed_names.append(name)
            confirmations.append(self._encode_confirmation(verb, kind, text))
        if is_subscribe:
            self.hub.subscribe(self, changed_names)
        else:
            self.hub.unsubscribe(self, changed_names)
        return b"".join(confirmations)

    def subscribed_names(self, kind: SubscriptionKind, limit: int) -> list[bytes]:
        """Return up to `limit` of the client's subscribed names of one kind, the oldest first."""
        return [name.text for name in islice(self._subscriptions[kind], limit)]

    def unsubscribe_now(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes:
        """Unsubscribe like `unsubscribe`, but without yielding.

        `texts` must fit into one time slice, and must not be empty.
        """
        return self._update_subscriptions(kind, texts, is_subscribe=False)

    async def unsubscribe(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes:
        """End the subscriptions to `texts`, or all subscriptions of `kind` if `texts` is empty.

        Returns:
            The encoded confirmations of the last time slice; those of earlier slices are already
            sent.
        """
        subscribed = self._subscriptions[kind]
        confirmations: list[bytes] = []
        for batch in in_batches(texts or [name.text for name in subscribed]):
            await self._flush_confirmations(confirmations)
            confirmations.append(self.unsubscribe_now(kind, batch))
        # A client without such subscriptions still gets a confirmation, with a null name.
        return b"".join(confirmations) or self._encode_confirmation(b"unsubscribe", kind, None)

    async def _flush_confirmations(self, confirmations: list[bytes]) -> None:
        """Send the confirmations of the previous time slice, if any, and let other tasks run."""
        if confirmations:
            self.send(b"".join(confirmations))
            confirmations.clear()
            await trio.lowlevel.checkpoint()

    async def unsubscribe_all(self) -> None:
        """End all subscriptions of the client, because it leaves or is reset."""
        self.hub.clients.discard(self)
        for subscribed in self._subscriptions.values():
            while names := list(islice(subscribed, STEPS_PER_SLICE)):
                for name in names:
                    del subscribed[name]
                self.hub.unsubscribe(self, names)
                if subscribed:
                    await trio.lowlevel.checkpoint()

    def _encode_confirmation(
        self, verb: bytes, kind: SubscriptionKind, text: bytes | None
    ) -> bytes:
        """Encode a confirmation, such as `psubscribe`, the name, and the count of subscriptions."""
        count = sum(
            len(self._subscriptions[counted_kind]) for counted_kind in _COUNTED_TOGETHER[kind]
        )
        encoded_name = self.dialect.null if text is None else resp.bulk(text)
        prefix = {
            SubscriptionKind.CHANNEL: b"",
            SubscriptionKind.PATTERN: b"p",
            SubscriptionKind.SHARD: b"s",
        }[kind]
        return self.dialect.push([resp.bulk(prefix + verb), encoded_name, resp.integer(count)])
