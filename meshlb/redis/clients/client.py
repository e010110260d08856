"""The state of one Redis client: its name, its login, and its subscriptions.

A SUBSCRIBE with thousands of names is split into time slices (`redis.turns`).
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
from meshlb.redis.protocol.resp import RESP2, ReplyDialect
from meshlb.redis.pubsub.hub import Hub
from meshlb.redis.pubsub.subscriptions import SubscribedName, SubscriptionKind, size_bytes
from meshlb.redis.transactions.transaction import Transaction
from meshlb.redis.turns import STEPS_PER_TURN, TaskPace, slices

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
        may_wait: whether a command may block; False within a transaction.
        is_authenticated: the client has given the password, or needs none.
        password_given: the digest of that password; before a login, of the expected password.
        is_leaving: the client has sent QUIT, or its connection is ending.
        has_to_go: the node is draining this connection, for example because it stops or gives up
            an address. A client in a blocking command has to continue elsewhere.
        has_waited: the client has sent a blocking command such as BLPOP, as the workers of a job
            queue do again and again.
        waited_s: how much of the timeout of its blocking command has passed; 0 without one.
        may_have_lost_scripts: the client was taken over from a process of a release up to
            0.2.0.dev0, which has not handed over its cached Lua scripts.
        is_connected: returns whether a reply can still reach the client.
        until_gone: waits until the client disconnects, or the node has to disconnect it.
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
    ) -> None:
        """Create the state of a new client; `send` queues bytes for it, and never waits."""
        self.send = send
        self.until_gone = until_gone
        self.is_connected = is_connected
        self.number = number
        self.counters = counters or RedisCounters()
        self.hub = hub
        self.keyspace = keyspace
        self.password_given = password_digest(password)
        self._passwords: tuple[bytes, ...] = () if password is None else (self.password_given,)
        """The digests of the accepted passwords; empty if no password is required."""
        self._names: dict[SubscriptionKind, dict[SubscribedName, None]] = {
            kind: {} for kind in SubscriptionKind
        }
        """The client's subscriptions by kind; each inner dict is an ordered set."""
        self.is_leaving = False
        self.has_to_go = False
        self.has_waited = False
        self.may_wait = True
        self.waited_s = 0.0
        self.may_have_lost_scripts = False
        self._begin()

    def _begin(self) -> None:
        """Set the state with which a connection starts, and to which RESET returns it."""
        self.dialect: ReplyDialect = RESP2
        self.name = b""
        self.is_authenticated = not self._passwords
        self.transaction = Transaction()
        self.hub.clients.add(self)
        if self.keyspace is not None:
            self.keyspace = self.keyspace.database(0)

    async def reset(self) -> None:
        """Reset the state of the client, as if it had just connected."""
        await self.unsubscribe_all()
        self._begin()

    @property
    def needs_no_password(self) -> bool:
        """Whether no password is set, so that every client may do everything."""
        return not self._passwords

    def use_passwords(self, digests: tuple[bytes, ...]) -> None:
        """Accept the passwords with these digests from now on; without any, require none."""
        self._passwords = digests
        if not digests:
            self.password_given = password_digest(None)
            self.is_authenticated = True

    def log_in(self, user: bytes, password: bytes) -> bool:
        """Return whether the login succeeds; without a configured password, any is accepted."""
        if user != USER:
            return False
        if self._passwords:
            digest = hashlib.sha256(password).digest()
            if not any(hmac.compare_digest(digest, accepted) for accepted in self._passwords):
                return False
            self.password_given = digest
            self.is_authenticated = True
        return True

    @property
    def is_subscribed(self) -> bool:
        """Whether the client is in RESP2's subscriber mode, where few commands are allowed."""
        return self.dialect is RESP2 and self.has_subscriptions

    @property
    def has_subscriptions(self) -> bool:
        """Whether the client has any subscription."""
        return any(self._names.values())

    @property
    def may_read(self) -> bool:
        """Whether a command that reads a key can be answered directly from the key's value.

        It cannot before the login, after MULTI, in subscriber mode, or if the node has no keys.
        """
        runs_directly = self.is_authenticated and not self.transaction.is_open
        return runs_directly and self.keyspace is not None and not self.is_subscribed

    def subscribe_now(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes | None:
        """Subscribe like `subscribe`, but without yielding; `texts` must fit into a time slice."""
        new_names = {SubscribedName(kind, text) for text in texts}.difference(self._names[kind])
        if not self.hub.has_room(sum(map(size_bytes, new_names))):
            return None
        return self._change(kind, texts, begins=True)

    async def subscribe(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes | None:
        """Subscribe to all channels or patterns in `texts`, or to none of them.

        Returns:
            The encoded confirmations of the last time slice; those of earlier slices are already
            sent. None if the subscriptions would exceed the node's memory limit for them.
        """
        subscribed = self._names[kind]
        new_texts: dict[bytes, None] = {}
        new_bytes = 0
        pace = TaskPace()
        for text in texts:
            if text not in new_texts and (name := SubscribedName(kind, text)) not in subscribed:
                new_texts[text] = None
                new_bytes += size_bytes(name)
            await pace.step()
        if not self.hub.has_room(new_bytes):
            return None

        confirmations: list[bytes] = []
        for batch in slices(texts):
            await self._let_out(confirmations)
            confirmations.append(self._change(kind, batch, begins=True))
        return b"".join(confirmations)

    def _change(self, kind: SubscriptionKind, texts: Sequence[bytes], *, begins: bool) -> bytes:
        """Subscribe to `texts` if `begins`, or else unsubscribe from them.

        Returns a confirmation for each of `texts`, also for those that needed no change.
        """
        subscribed = self._names[kind]
        verb = b"subscribe" if begins else b"unsubscribe"
        confirmations = []
        changed_names = []
        for text in texts:
            name = SubscribedName(kind, text)
            if begins and name not in subscribed:
                subscribed[name] = None
                changed_names.append(name)
            elif not begins and name in subscribed:
                del subscribed[name]
                changed_names.append(name)
            confirmations.append(self._confirm(verb, kind, text))
        if begins:
            self.hub.subscribe(self, changed_names)
        else:
            self.hub.unsubscribe(self, changed_names)
        return b"".join(confirmations)

    def first_names(self, kind: SubscriptionKind, limit: int) -> list[bytes]:
        """Return up to `limit` of the client's subscribed names of one kind, the oldest first."""
        return [name.text for name in islice(self._names[kind], limit)]

    def unsubscribe_now(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes:
        """Unsubscribe like `unsubscribe`, but without yielding.

        `texts` must fit into one time slice, and must not be empty.
        """
        return self._change(kind, texts, begins=False)

    async def unsubscribe(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes:
        """End the subscriptions to `texts`, or all subscriptions of `kind` if `texts` is empty.

        Returns:
            The encoded confirmations of the last time slice; those of earlier slices are already
            sent.
        """
        subscribed = self._names[kind]
        confirmations: list[bytes] = []
        for batch in slices(texts or [name.text for name in subscribed]):
            await self._let_out(confirmations)
            confirmations.append(self.unsubscribe_now(kind, batch))
        # A client without such subscriptions still gets a confirmation, with a null name.
        return b"".join(confirmations) or self._confirm(b"unsubscribe", kind, None)

    async def _let_out(self, confirmations: list[bytes]) -> None:
        """Send the confirmations of the previous time slice, if any, and let other tasks run."""
        if confirmations:
            self.send(b"".join(confirmations))
            confirmations.clear()
            await trio.lowlevel.checkpoint()

    async def unsubscribe_all(self) -> None:
        """End all subscriptions of the client, because it leaves or is reset."""
        self.hub.clients.discard(self)
        for subscribed in self._names.values():
            while names := list(islice(subscribed, STEPS_PER_TURN)):
                for name in names:
                    del subscribed[name]
                self.hub.unsubscribe(self, names)
                if subscribed:
                    await trio.lowlevel.checkpoint()

    def _confirm(self, word: bytes, kind: SubscriptionKind, text: bytes | None) -> bytes:
        """Encode a confirmation, such as `psubscribe`, the name, and the count of subscriptions."""
        count = sum(len(self._names[counted_kind]) for counted_kind in _COUNTED_TOGETHER[kind])
        encoded_name = self.dialect.null if text is None else resp.bulk(text)
        prefix = {
            SubscriptionKind.CHANNEL: b"",
            SubscriptionKind.PATTERN: b"p",
            SubscriptionKind.SHARD: b"s",
        }[kind]
        return self.dialect.push([resp.bulk(prefix + word), encoded_name, resp.integer(count)])
