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


def password_digest(password: str | None) -> bytes:
    """Return the digest by which a password is known, also to the node's next process."""
    return hashlib.sha256((password or "").encode()).digest()


class ClientState:
    """The state of one connection, which is also a subscriber of the hub.

    Attributes:
        hub: has the subscriptions of all clients.
        counters: the server's counters, which cover all clients.
        keyspace: the database that the client has selected; None if the node offers only
            publish and subscribe.
        number: identifies the client at this node.
        name: the name that the client has given itself.
        dialect: the version of the protocol that the client has chosen.
        transaction: the commands queued since MULTI, and the keys that the client watches.
        may_wait: whether a command may block; False within a transaction.
        is_authenticated: the client has given the password, or needs none.
        password_given: the digest of that password; before a login, of the one to expect.
        is_leaving: the client has sent QUIT, or its connection ends.
        has_to_go: the node, or its address, is about to go; a client in a blocking command has to
            continue elsewhere.
        has_waited: the client has sent a blocking command, as the workers of a job queue do
            again and again.
        waited_s: how much of the timeout of its blocking command has passed; 0 without one.
        may_have_lost_scripts: the client comes from a process of a release up to 0.2.0.dev0, which
            has not passed its scripts on.
        is_there: tells whether a reply can still reach the client.
        until_gone: returns when the client disconnects, or the node has to disconnect it.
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
        """`send` queues bytes for the client, and never waits."""
        self.send = send
        self.until_gone = until_gone
        self.is_connected = is_connected
        self.number = number
        self.counters = counters or RedisCounters()
        self.hub = hub
        self.keyspace = keyspace
        self.password_given = password_digest(password)
        self._passwords: tuple[bytes, ...] = () if password is None else (self.password_given,)
        self._names: dict[SubscriptionKind, dict[SubscribedName, None]] = {
            kind: {} for kind in SubscriptionKind
        }
        self.is_leaving = False
        self.has_to_go = False
        self.has_waited = False
        self.may_wait = True
        self.waited_s = 0.0
        self.may_have_lost_scripts = False
        self._begin()

    def _begin(self) -> None:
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
            given = hashlib.sha256(password).digest()
            if not any(hmac.compare_digest(given, each) for each in self._passwords):
                return False
            self.password_given = given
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
        """Whether a command that reads a key can be answered directly from the key's value."""
        is_free = self.is_authenticated and not self.transaction.is_open
        return is_free and self.keyspace is not None and not self.is_subscribed

    def subscribe_now(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes | None:
        """Subscribe like `subscribe`, but without waiting; `texts` must fit into one turn."""
        new = {SubscribedName(kind, text) for text in texts}.difference(self._names[kind])
        if not self.hub.has_room(sum(map(size_bytes, new))):
            return None
        return self._change(kind, texts, begins=True)

    async def subscribe(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes | None:
        """Subscribe to all of `texts`, or to none if there is no room for them.

        Returns:
            The confirmations that were not sent yet (those of earlier turns were); None if there is
            no room.
        """
        known = self._names[kind]
        new: dict[bytes, None] = {}
        new_bytes = 0
        pace = TaskPace()
        for text in texts:
            if text not in new and (name := SubscribedName(kind, text)) not in known:
                new[text] = None
                new_bytes += size_bytes(name)
            await pace.step()
        if not self.hub.has_room(new_bytes):
            return None
        confirmations: list[bytes] = []
        for part in slices(texts):
            await self._let_out(confirmations)
            confirmations.append(self._change(kind, part, begins=True))
        return b"".join(confirmations)

    def _change(self, kind: SubscriptionKind, texts: Sequence[bytes], *, begins: bool) -> bytes:
        """Begin or end subscriptions where necessary; return a confirmation for each of `texts`."""
        known = self._names[kind]
        word = b"subscribe" if begins else b"unsubscribe"
        confirmations = []
        names = []
        for text in texts:
            name = SubscribedName(kind, text)
            if begins and name not in known:
                known[name] = None
                names.append(name)
            elif not begins and name in known:
                del known[name]
                names.append(name)
            confirmations.append(self._confirm(word, kind, text))
        (self.hub.subscribe if begins else self.hub.unsubscribe)(self, names)
        return b"".join(confirmations)

    def first_names(self, kind: SubscriptionKind, most: int) -> list[bytes]:
        """Return the names that the client is subscribed to, `most` at most."""
        return [name.text for name in islice(self._names[kind], most)]

    def unsubscribe_now(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes:
        """Unsubscribe like `unsubscribe`, but without waiting.

        `texts` must fit into one turn, and must not be empty.
        """
        return self._change(kind, texts, begins=False)

    async def unsubscribe(self, kind: SubscriptionKind, texts: Sequence[bytes]) -> bytes:
        """End the subscriptions to `texts`, or all subscriptions if `texts` is empty.

        Returns:
            The confirmations that were not sent yet; those of earlier turns were.
        """
        known = self._names[kind]
        confirmations: list[bytes] = []
        for part in slices(texts or [name.text for name in known]):
            await self._let_out(confirmations)
            confirmations.append(self.unsubscribe_now(kind, part))
        return b"".join(confirmations) or self._confirm(b"unsubscribe", kind, None)

    async def _let_out(self, confirmations: list[bytes]) -> None:
        """Send the confirmations of the previous turn, and let other tasks run."""
        if confirmations:
            self.send(b"".join(confirmations))
            confirmations.clear()
            await trio.lowlevel.checkpoint()

    async def unsubscribe_all(self) -> None:
        """End all subscriptions of the client, because it leaves or is reset."""
        self.hub.clients.discard(self)
        for known in self._names.values():
            while names := list(islice(known, STEPS_PER_TURN)):
                for name in names:
                    del known[name]
                self.hub.unsubscribe(self, names)
                if known:
                    await trio.lowlevel.checkpoint()

    def _confirm(self, word: bytes, kind: SubscriptionKind, text: bytes | None) -> bytes:
        left = sum(len(self._names[each]) for each in _COUNTED_TOGETHER[kind])
        what = self.dialect.null if text is None else resp.bulk(text)
        letter = {
            SubscriptionKind.CHANNEL: b"",
            SubscriptionKind.PATTERN: b"p",
            SubscriptionKind.SHARD: b"s",
        }[kind]
        return self.dialect.push([resp.bulk(letter + word), what, resp.integer(left)])
