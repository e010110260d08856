"""Adopts the sessions of the proxy that meshlb replaces, at the backends where they are.

A client that arrives without a pin may already have a session through the old proxy, such as
HAProxy or nginx. `BackendChooser` asks here before it balances such a client. Three things can
reveal the session's backend:

* the old proxy's cookie;
* a pin that was imported from the old proxy's stick table, which has truncated the key;
* the old proxy's hash.

The module `old_proxy` reproduces the cookie and the hash.

docs/stickiness.md describes it for users.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace

from meshlb.core.affinity.cookies.cookie import LbCookie
from meshlb.core.affinity.decision import Decision, propose_pin
from meshlb.core.affinity.keys.key_hasher import KeyHasher
from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.migration.old_proxy import OldCookie, OldHash
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.sessions import COOKIES_TRIED_MAX, FoundSession
from meshlb.core.pins.pin import Choice, Pin
from meshlb.core.protocols.http.request import RequestHead, find_further_cookies
from meshlb.core.upstream.balancing import Routable
from meshlb.model import SESSION_KEY_BYTES, BackendName, PoolName, SessionKey, StickyBy


class OldProxySessions[B: Routable]:
    """Finds the old proxy's sessions in one pool; without an old proxy, it finds none.

    Attributes:
        cookie: the old proxy's cookie that names a backend, if it has one.
    """

    def __init__(
        self,
        pool: PoolName,
        *,
        cookie: OldCookie | None,
        old_hash: OldHash | None,
        backends: Mapping[BackendName, B],
        table: StickTable,
        hasher: KeyHasher,
        random_bytes: Callable[[int], bytes],
        usable_backend: Callable[[Pin], B | None],
    ) -> None:
        """Set up the search in `pool`.

        Args:
            old_hash: reproduces the old proxy's hash; None if it did not balance by one.
            hasher: turns a value that a sticky rule has found into a session key.
            usable_backend: returns the backend of a pin, or None if that backend cannot be used.
        """
        self.cookie = cookie
        self._old_hash = old_hash
        self._pool = pool
        self._backends = backends
        self._table = table
        self._hasher = hasher
        self._random_bytes = random_bytes
        self._usable_backend = usable_backend

    @property
    def has_hash(self) -> bool:
        """Whether the old proxy balances by a hash, which names a backend for any client."""
        return self._old_hash is not None

    def backend_of(
        self,
        session: FoundSession,
        rule: KeyRule,
        request: RequestHead | None,
        client: bytes,
        now: float,
    ) -> B | None:
        """Return the backend at which the old proxy has `session`, or None if none is known.

        `rule` is the sticky rule under which the session is about to be pinned. `client` is the
        client's IP address, as text.
        """
        backend = None
        if self.cookie is not None:
            backend = self.backend_in_cookie(rule, request, now, session.value)
        if backend is None and session.rule.old_key_length is not None:
            backend = self._backend_by_truncated_key(session, request, now)
        if backend is None and self._old_hash is not None:
            backend = self._old_hash.find(client, _key_as_sent(session, request), self._backends)
        return backend

    def backend_in_cookie(
        self, rule: KeyRule, request: RequestHead | None, now: float, key: bytes = b""
    ) -> B | None:
        """Return the usable backend that the old proxy's cookie names, if there is one.

        Args:
            key: the key that `rule` has found. It takes the place of a missing cookie if the rule
                has the cookie's name, as with `;jsessionid=` and `JSESSIONID`.
        """
        if (old_cookie := self.cookie) is None or request is None:
            return None
        value = old_cookie.value_in(request) or (
            key if rule.token.lower() == old_cookie.name.lower() else b""
        )
        return old_cookie.find(value, self._backends, now=now, ttl_s=rule.ttl_s)

    def _backend_by_truncated_key(
        self, session: FoundSession, request: RequestHead | None, now: float
    ) -> B | None:
        """Look up a long key by its prefix, as the old proxy's stick table has truncated it."""
        rule = session.rule
        prefix_length = rule.old_key_length
        if rule.kind.carrier is KeyCarrier.ADDRESS:
            return None
        prefixes = [session.value[:prefix_length]]
        if rule.is_shared and not rule.form.selects_part and request is not None:
            # A shared rule, whose key many clients use, may decode percent-escapes. The old proxy
            # may have truncated the key without decoding it first.
            prefixes.append(
                rule.form.normalize((rule.kind.find(rule, request) or b"")[:prefix_length])
            )
        if rule.by is StickyBy.APP_COOKIE and request is not None:
            # Another application's cookie of the same name may come first.
            further = find_further_cookies(request.cookies, rule.token)[: COOKIES_TRIED_MAX - 1]
            prefixes += [key[:prefix_length] for key in map(rule.form.key_in, further) if key]
        for value in prefixes:
            if value == session.value:
                continue  # Nothing was cut off.
            if pin := self._table.look_up(self._hasher.hash(rule, value), now):
                return self._usable_backend(pin)
        return None

    def adopt(
        self, rule: KeyRule, key: SessionKey | None, backend: B, request: RequestHead | None
    ) -> Decision[B]:
        """Return a decision that pins a session to `backend`, where the old proxy has it.

        Unlike a first visit, the session gets a pin at once, so its request waits if the backend is
        full or restarts.

        Args:
            key: the session's key; None to generate a new one.
        """
        key = key or SessionKey(self._random_bytes(SESSION_KEY_BYTES))
        # The client may have made the key up, so its pin may be short-lived. Tunnels are exempt,
        # because they renew their pins too rarely for that.
        is_unproven = request is not None and not request.upgrade
        proposal = propose_pin(self._pool, rule, key, backend.name, is_unproven=is_unproven)
        # This `choice` lets the node choose another backend only if an operator has unpinned
        # the key. So a client cannot undo `meshlb unpin` with the old proxy's cookie.
        return Decision(
            None, rule, key, proposal=replace(proposal, choice=Choice.FIXED_UNLESS_UNPINNED)
        )

    def follow_move(
        self, rule: KeyRule, cookie: LbCookie, pin: Pin, request: RequestHead | None, now: float
    ) -> Decision[B] | None:
        """Propose to move `pin` if the old proxy has moved the client; otherwise return None.

        Call this if the old proxy's cookie does not name the backend in the load-balancer `cookie`.
        meshlb sets both cookies together, so the old proxy may have moved the client since.
        """
        old_cookie = self.cookie
        if not (old_cookie and request and old_cookie.was_replaced(request, cookie.backend)):
            return None
        named_backend = self.backend_in_cookie(rule, request, now)
        if named_backend is None or named_backend.name == pin.backend or named_backend.drained_at:
            return None
        move = propose_pin(
            self._pool,
            rule,
            cookie.key,
            named_backend.name,
            moved_from=pin.backend,
            epoch=pin.epoch,
        )
        # The backend is fixed, unless an operator has unpinned the key.
        move = replace(move, choice=Choice.FIXED_UNLESS_UNPINNED)
        return Decision(None, rule, cookie.key, proposal=move, client_cookie=cookie)


def _key_as_sent(session: FoundSession, request: RequestHead | None) -> bytes:
    """Return the key of `session` as the client spelled it, unless it is a part of a text."""
    rule = session.rule
    return (
        request and not rule.form.selects_part and rule.kind.find(rule, request)
    ) or session.value
