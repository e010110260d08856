"""Finds the session of a request: one answer for routing, splits, limits, logs and commands.

The pool's sticky rules are tried in order, and the first one that finds a key wins. But suppose a
request has a load-balancer cookie for web1, and a Socket.IO `sid` that web2 has issued. Only web2
knows that id, so it outranks the cookie. `SessionFinder.find` therefore has two steps:
`find_by_rules`, and then the search for a session id that a backend has issued.

This module only reads pins; `backend_chooser`, `pin_keeper` and `issued_keys` make them.

Pools that have the same backends can share sessions (`KeyRule.related_pools`): a client without a
session in one of them follows its session in another.

Spec: protocol/spec/pins.md; docs/stickiness.md describes it for users.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Final

from meshlb.core.affinity.cookies.cookie import CookieSealer, LbCookie
from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.affinity.keys.rule_order import (
    http_routing_rules,
    rules_for_issued_ids,
    rules_of_first_visits,
    rules_outranking_cookies,
)
from meshlb.core.affinity.keys.session_key import KeyRule, extract_key, key_in_target
from meshlb.core.affinity.learning.issued_session_ids import has_id_parameter, looks_issued
from meshlb.core.affinity.pins.lockout import pin_until_grace_ends
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.change_counters import change_count_of
from meshlb.core.pins.pin import MS_PER_S, Pin
from meshlb.core.protocols.http.forwarded import parse_address
from meshlb.core.protocols.http.request import RequestHead, find_further_cookies
from meshlb.core.upstream.balancing import Routable
from meshlb.model import BackendName, PoolName, SessionKey, StickyBy
from meshlb.records import dataclass

COOKIES_TRIED_MAX: Final = 180
"""The most cookies of one name whose pins are looked up; further ones are ignored. Chromium and
Firefox keep no more for a whole domain."""

PRESUMED_ISSUED_S: Final = 1.0
"""How long `presume_issued` applies; the request that needs it is routed at once."""

_COOKIE: Final[StickyBy] = StickyBy.COOKIE
_APP_COOKIE: Final[StickyBy] = StickyBy.APP_COOKIE
"""Module-level aliases, because looking up an enum member in its class costs ten times as much."""

_RoutingRule = tuple[int, KeyRule, KeyRule | None]
"""A rule's index in the order of trying, the rule, and its `FoundSession.cookie_rule`."""


@dataclass(slots=True, eq=False)
class FoundSession:
    """The session key by which one pool recognises a request, and the key's pin."""

    rule: KeyRule
    value: bytes
    """The text that was hashed to get `key`; for a load-balancer cookie, the key in it."""
    key: SessionKey
    change_count: int
    """A number that changes when the key's pin is replaced, read before `pin` was looked up."""
    pin: Pin | None
    """The live pin of the key, if it has one."""
    rule_index: int = 0
    """The index of `rule` in the order in which the pool's rules are tried."""
    cookie_index: int = 0
    """The index of the value among the request's cookies of that name. For an application's cookie,
    the forms with and without quotes are counted separately.
    """
    cookie: LbCookie | None = None
    """The load-balancer cookie that has the key; None if the key is from elsewhere."""
    cookie_rule: KeyRule | None = None
    """The `cookie` rule, if the client lacks the load-balancer cookie and a later rule has found
    this key. The client is then to get a cookie that carries this key.
    """
    outranked: FoundSession | None = None
    """The session that was outranked, if the request has both a cookie and an id that a backend has
    issued.
    """

    other_keys: tuple[SessionKey, ...] = ()
    """The keys of the other values and spellings of an application's cookie, if none has a pin."""

    @property
    def yields_to_ids(self) -> bool:
        """Whether an id that a backend has issued may outrank this key."""
        if self.rule.is_shared:
            return False
        return self.rule.kind.yields_to_ids or self.cookie_rule is not None


class SessionFinder:
    """Applies the sticky rules of one pool to requests.

    Attributes:
        id_rules: the rules for session ids that backends issue, and that may outrank cookies.
        learning_rules: the rules with the option `learn`. They accept a key only if a backend has
            issued it in a response.
    """

    def __init__(
        self,
        rules: Sequence[KeyRule],
        *,
        pool: PoolName,
        table: StickTable,
        sealer: CookieSealer | None,
        hash_value: Callable[[KeyRule, bytes, PoolName | None], SessionKey],
        earlier_keys: Callable[[KeyRule, bytes], Iterable[SessionKey]],
        usable_backend: Callable[[Pin], Routable | None],
        keeps_pin_at: Callable[[KeyRule, BackendName, float], bool],
        has_moved_here: Callable[[FoundSession, float], bool],
        has_non_http_clients: bool,
    ) -> None:
        """Set up the search; `BackendChooser` describes most arguments.

        Args:
            hash_value: returns the session key of a value; see `KeyHasher.hash`.
            earlier_keys: yields the keys that a room's name may have had under other settings.
            usable_backend: returns the backend of a pin, or None if that backend cannot be used.
            keeps_pin_at: see `BackendChooser.keeps_pin_at`.
            has_moved_here: returns whether another pool of a split, which divides sessions between
                pools, has passed a session to this one.
            sealer: decrypts the load-balancer cookie.
            has_non_http_clients: whether TCP or UDP clients use the pool too. Then a `source-ip`
                rule after a `cookie` rule applies only to them.
        """
        self._rules = tuple(rules)
        self._pool = pool
        self._table = table
        self._sealer = sealer
        self._hash = hash_value
        self._usable_backend = usable_backend
        self._keeps_pin_at = keeps_pin_at
        self._has_moved_here = has_moved_here
        self._earlier_keys = earlier_keys

        cookie_rules = dict(rules_of_first_visits(rules, has_non_http_clients=has_non_http_clients))
        routing = http_routing_rules(rules, has_non_http_clients=has_non_http_clients)
        self._routing_rules: tuple[_RoutingRule, ...] = tuple(
            (index, rule, cookie_rules.get(rule)) for index, rule in enumerate(routing)
        )
        self._soap_rule_index = next(
            (index for index, rule, _ in self._routing_rules if rule.by is StickyBy.SOAP), None
        )
        """The index of the first `soap` rule; None if there is none."""
        self.id_rules = tuple(rules_outranking_cookies(rules))
        self.learning_rules = tuple(rule for _, rule, _ in self._routing_rules if rule.learn)
        self._presumed: tuple[SessionKey | None, float] = None, 0.0
        """The latest key that was passed to `presume_issued`, and until when it counts as issued.
        """
        self._id_header_rules = tuple(r for r in self.id_rules if r.by is StickyBy.HEADER)
        self._id_query_rules = tuple(r for r in self.id_rules if r.by is StickyBy.QUERY)
        self._last_query_ids: tuple[bytes, tuple[tuple[KeyRule, bytes], ...]] = b"", ()
        """A cache of the latest request target with an id parameter, and of the ids in it. One
        decision needs them four times.
        """

    def find(self, request: RequestHead | None, client: bytes, now: float) -> FoundSession | None:
        """Return the session that a request follows or begins; None if it has no key.

        Args:
            request: None for a client without HTTP.
            client: the client's IP address, as text.
            now: the time on the stick table's clock, in seconds.
        """
        if request is None:
            return self.find_by_rules(None, client, now)
        session = self.find_by_rules(request, client, now)
        if not self.id_rules or (issued := self._find_by_issued_id(request, now)) is None:
            return session

        # The request has an id that a backend has issued. That wins outright if the other key
        # would only start a new cookie.
        if session is None or session.cookie_rule is not None:
            return issued
        if not session.yields_to_ids:
            return session
        if self._outranks(issued, session):
            issued.outranked = session
            return issued
        session.outranked = issued
        return session

    def find_by_rules(
        self, request: RequestHead | None, client: bytes, now: float
    ) -> FoundSession | None:
        """Return the session that the first matching rule finds; None if no rule finds a key.

        This is the first step of `find`, so no id from a backend outranks the result.
        """
        if request is None:
            for rule in self._rules:
                if (value := extract_key(rule, None, client)) is not None:
                    return self._session_of_value(rule, value, now)
            return None
        return self._find_in_request(self._routing_rules, request, client, now)

    def cookie_behind_claim(
        self, session: FoundSession, request: RequestHead | None, now: float
    ) -> FoundSession | None:
        """Return the session of the cookie that comes with a token, if `session` is its claim.

        A browser gets its token only when it logs in, and goes on sending some requests without it.
        So the claim has to begin where the cookie is. A shared claim belongs to no one browser.
        """
        if not session.rule.jwt_claim or session.rule.is_shared or request is None:
            return None
        cookie_rules = [row for row in self._routing_rules if row[1].by in (_COOKIE, _APP_COOKIE)]
        return self._find_in_request(cookie_rules, request, b"", now)

    def _find_in_request(
        self, rules: Sequence[_RoutingRule], request: RequestHead, client: bytes, now: float
    ) -> FoundSession | None:
        """Return the session that the first of `rules` with a key in `request` finds."""
        for index, rule, cookie_rule in rules:
            if rule.by is _COOKIE:
                values = (
                    _values_in_header(rule, request)
                    if rule.cookie.is_in_header
                    else request.lb_cookies
                )
                if (session := self._session_of_lb_cookies(rule, values, now)) is None:
                    continue
            elif (value := extract_key(rule, request, client)) is not None:
                session = self._session_of_value(rule, value, now)
                if rule.learn and not self._is_issued(session, now):
                    continue  # No backend has issued this id, so the next rule decides.
                if session.pin is None and rule.by is _APP_COOKIE:
                    further_values = find_further_cookies(request.cookies, rule.token)
                    session = self._session_of_app_cookies(session, further_values, now)
            else:
                continue
            session.rule_index = index
            session.cookie_rule = cookie_rule
            return session
        return None

    def find_by_text(
        self, text: bytes, now: float, *, may_be_target: bool = True
    ) -> list[FoundSession]:
        """Return what each rule would find if a client sent `text`, which an operator has typed.

        This serves commands such as `meshlb explain`. `text` is the key itself, in any spelling, so
        a rule's `regex` is not applied to it. With `may_be_target`, a `url-path` rule also accepts
        a whole path, with or without a query. A rule with `jwt_claim` also accepts a whole token.
        """
        sessions: list[FoundSession | None] = []
        is_target = may_be_target and text.startswith(b"/")
        for rule in dict.fromkeys((*self._rules, *rules_for_issued_ids(self._rules))):
            session = self._session_of_value(rule, rule.form.normalize(text), now)
            if rule.by is _COOKIE:
                sessions.append(self._session_of_lb_cookies(rule, [text], now))
            elif rule.by is _APP_COOKIE:
                sessions.append(self._session_of_app_cookies(session, [], now))
            elif rule.kind.carrier is KeyCarrier.ADDRESS and (address := parse_address(text)):
                # Spell the address as for a connection, and reduce it to the rule's network prefix.
                value = extract_key(rule, None, str(address).encode()) or text
                sessions.append(self._session_of_value(rule, value, now))
            elif rule.kind.identifies_resource and is_target and session.pin is None:
                value = key_in_target(rule, text)
                sessions.append(self._session_of_value(rule, value, now) if value else session)
            elif rule.jwt_claim and session.pin is None and (value := rule.form.key_in(text)):
                sessions.append(self._session_of_value(rule, value, now))
            else:
                sessions.append(session)

        by_key: dict[SessionKey, FoundSession] = {}  # Rules that differ in `regex` share keys.
        for found in filter(None, sessions):
            if found.pin is None and (
                earlier := self.pin_under_other_name(found.rule, found.value, now)
            ):
                found.key, found.pin = earlier
            by_key.setdefault(found.key, found)
        return list(by_key.values())

    def renewable_pin(self, session: FoundSession, now: float) -> Pin | None:
        """Return the pin of `session`, even if it has only just expired.

        Another node may have used such a pin meanwhile. So it has a grace period, in which the
        cluster renews it on request.
        """
        rule = session.rule
        # Looking up at an earlier time finds the pins in their grace period too. `ends_at` is when
        # `max_age` ends a pin for good.
        pin = session.pin or self._table.look_up(session.key, now - rule.grace_s)
        if pin is None and rule.is_shared:
            _, pin = self.pin_under_other_name(rule, session.value, now) or (None, None)
        return pin if pin is not None and now < pin.ends_at else None

    def pin_under_other_name(
        self, rule: KeyRule, name: bytes, now: float
    ) -> tuple[SessionKey, Pin] | None:
        """Return the key and the pin that the room `name` has under another form of its name.

        That form depends on the settings; see `room_names`. Return None if there is no such pin.
        """
        for key in self._earlier_keys(rule, name) if rule.names_rooms else ():
            # As in `renewable_pin`, include pins that have only just expired.
            pin = self._table.look_up(key, now - rule.grace_s)
            if pin is not None and now < pin.ends_at:
                return key, pin
        return None

    def pin_of(self, rule: KeyRule, value: bytes, now: float) -> Pin | None:
        """Return the pin that a request with the key `value` would follow or renew."""
        return self.renewable_pin(self._session_of_value(rule, value, now), now)

    def is_established(self, session: FoundSession, now: float) -> bool:
        """Return whether `session` has a valid cookie or a pin, so that it is not just made up."""
        return session.cookie is not None or self.renewable_pin(session, now) is not None

    def needs_body(self, request: RequestHead, client: bytes, now: float) -> bool:
        """Return whether routing `request` needs the SOAP Header in its body.

        It does if no rule before the first `soap` rule finds a key.
        """
        if self._soap_rule_index is None:
            return False
        session = self.find_by_rules(request, client, now)
        return session is None or session.rule_index >= self._soap_rule_index

    def _session_of_value(
        self, rule: KeyRule, value: bytes, now: float, pool: PoolName | None = None
    ) -> FoundSession:
        """Return the session of the key `value` in `pool`.

        By default that is the session in this pool. But if the key has no pin here, and has one in
        a pool that shares sessions with this one, the session there is returned.
        """
        key = self._hash(rule, value, pool)
        table = self._table
        own_session = FoundSession(
            rule, value, key, change_count_of(table.change_counters, key), table.look_up(key, now)
        )
        if own_session.pin is None and pool is None:
            for related_pool, _ in rule.related_pools:
                if (
                    session := self._session_of_value(rule, value, now, related_pool)
                ).pin is not None:
                    return session
        return own_session

    def _session_of_lb_cookies(
        self, rule: KeyRule, values: Sequence[bytes], now: float
    ) -> FoundSession | None:
        """Return the session of the best load-balancer cookie in `values`; None if none is valid.

        The best is the first cookie of this pool that has not reached `max_age`, or else the first
        such cookie of a pool that shares sessions with it. A later copy of that cookie replaces it.
        An expired cookie of a retired secret is valid only together with its pin.
        """
        best = None
        position = 0
        for index, value in enumerate(values[:COOKIES_TRIED_MAX] if rule.related_pools else values):
            if self._sealer is None or (cookie := self._sealer.open(value)) is None:
                continue
            if rule.max_age_s is not None and now > cookie.made_at + rule.max_age_s:
                # The client may keep sending it: its successor may have another name or path.
                continue
            if cookie.sealed_by_retired_key and has_expired(rule, cookie, now):
                cookie = self._confirm_by_pin(rule, cookie, now)
                if cookie is None:
                    continue
            if best is None or (best.is_of_related_pool and not cookie.is_of_related_pool):
                best = cookie
                position = index
            elif cookie is not best and _is_later_copy(cookie, best):
                best = cookie
        if best is None:
            return None

        key = best.key
        table = self._table
        change_count = change_count_of(table.change_counters, key)
        # The 0 is `rule_index`, which `find_by_rules` fills in.
        return FoundSession(
            rule, key, key, change_count, table.look_up(key, now), 0, position, best
        )

    def _confirm_by_pin(self, rule: KeyRule, cookie: LbCookie, now: float) -> LbCookie | None:
        """Return an expired cookie of a retired secret as far as a pin confirms it, or else None.

        A thief of that secret may have forged the cookie, so it must not start a session or choose
        a backend. But its session may be alive: an open WebSocket gets no new cookie, and some
        clients ignore new cookies.
        """
        pin = pin_until_grace_ends(self._table, rule, cookie.key, now)
        if pin is None:
            return None
        if pin.pool != self._pool and all(pin.pool != pool for pool, _ in rule.related_pools):
            return None  # The cookie is forged, or a Gateway's pool has changed its name.
        # A cookie's backend is preferred if its epoch is above the pin's, or the pin has expired.
        # Otherwise that backend has to stay, because the old proxy's cookie is compared with it.
        backend = cookie.backend if pin.is_live(now) else pin.backend
        return replace(cookie, backend=backend, epoch=min(cookie.epoch, pin.epoch))

    def _session_of_app_cookies(
        self, first: FoundSession, further: Sequence[bytes], now: float
    ) -> FoundSession:
        """Return the session of an application's cookie, under whichever of its values has a pin.

        A stale cookie may come before the cookie of the session. Or client and application disagree
        on quotes, which are part of the value by RFC 6265, but surround it by RFC 2109.

        Args:
            first: the session of the first cookie of that name; returned if no value has a pin.
            further: the values of the other cookies of that name.
        """
        other_values = [*filter(None, further)][: COOKIES_TRIED_MAX - 1]
        values = (first.value, *map(first.rule.form.key_in, other_values))
        spellings = dict.fromkeys(
            spelling for value in values for spelling in (value, _toggle_quotes(value))
        )
        tried = []
        for position, spelling in enumerate(spellings):
            session = self._session_of_value(first.rule, spelling, now) if position else first
            session.cookie_index = position
            if session.pin is not None:
                return session
            tried.append(session)
        first.other_keys = tuple([session.key for session in tried[1:]])
        # No value has a live pin, so settle for a pin that has only just expired.
        return next((candidate for candidate in tried if self.renewable_pin(candidate, now)), first)

    # Rules with the option `learn`, which accept only ids that a backend has issued

    def _is_issued(self, session: FoundSession, now: float) -> bool:
        """Return whether a backend is known or presumed to have issued the key of `session`."""
        presumed_key, presumed_until = self._presumed
        if self.is_established(session, now) or (
            session.key == presumed_key and now < presumed_until
        ):
            return True
        return self._has_moved_here(session, now)

    def presume_issued(self, key: SessionKey, now: float) -> None:
        """Treat `key` as issued for a moment, so that its request is routed like any other.

        This is for a worker, which may be unable to look up a pin that the cluster has reported.
        """
        self._presumed = key, now + PRESUMED_ISSUED_S

    def unknown_ids(self, request: RequestHead, now: float) -> Iterator[FoundSession]:
        """Yield the keys that rules with `learn` ignore, because they have no pin here.

        The search ends at the first key that has a pin.
        """
        for rule in self.learning_rules:
            if (value := extract_key(rule, request, b"")) is not None:
                session = self._session_of_value(rule, value, now)
                if self.is_established(session, now):
                    return
                yield session

    def rules_to_learn(self, request: RequestHead, now: float) -> list[KeyRule]:
        """Return the rules with `learn` for which `request` has no key with a pin."""
        return [
            rule
            for rule in self.learning_rules
            if not ((value := extract_key(rule, request, b"")) and self.pin_of(rule, value, now))
        ]

    # Session ids of protocols such as Socket.IO, which may outrank cookies

    def _find_by_issued_id(self, request: RequestHead, now: float) -> FoundSession | None:
        """Return the session of the first id in `request` that a backend has issued, if any."""
        for rule, value in self.ids_in(request):
            if (session := self.issued_session(rule, value, now)) is not None:
                return session
        return None

    def issued_session(self, rule: KeyRule, value: bytes, now: float) -> FoundSession | None:
        """Return the session of an id that `ids_in` has found, if a backend has issued that id."""
        session = self._session_of_value(rule, value, now)
        # A pin with another source was made for a request, and not for a backend's response.
        if session.pin is not None and session.pin.by is rule.kind.recorded_as:
            return session
        return None

    def _outranks(self, issued: FoundSession, by_cookie: FoundSession) -> bool:
        """Return whether the request has to follow its `issued` id instead of its cookie.

        It need not if both lead to the same address, which is uncertain if the backend has several
        (`has_many_endpoints`). If the id's backend cannot be used, that session is lost anyway, and
        the request follows its cookie. With `failover = false` it stays with the id.
        """
        assert issued.pin is not None
        if (backend := self._usable_backend(issued.pin)) is None:
            since = issued.pin.stamp_ms / MS_PER_S
            return self._keeps_pin_at(issued.rule, issued.pin.backend, since)
        pin = by_cookie.pin
        return pin is None or pin.backend != issued.pin.backend or backend.has_many_endpoints

    def ids_in(self, request: RequestHead) -> list[tuple[KeyRule, bytes]]:
        """Return the values that may be ids from a backend, each with its rule.

        Those in header fields come first, and then those in the query.
        """
        ids = self._ids_in_query(request.target)
        for rule in self._id_header_rules:
            if value := extract_key(rule, request, b""):
                ids.insert(0, (rule, value))
        return ids

    def _ids_in_query(self, target: bytes) -> list[tuple[KeyRule, bytes]]:
        if target == self._last_query_ids[0]:
            return list(self._last_query_ids[1])
        if not (self._id_query_rules and has_id_parameter(target)):
            return []
        ids = [
            (rule, value)
            for rule in self._id_query_rules
            if rule.token in target and (match := rule.pattern.match(target))
            if (value := rule.form.key_in(match[1]))
        ]
        self._last_query_ids = target, tuple(ids)
        return ids

    def ids_to_ask_about(self, request: RequestHead) -> list[tuple[KeyRule, bytes]]:
        """Return the ids for which the cluster should be asked if they have no pin here.

        These are the ids that look as if a backend had issued them, unlike an ordinary `?id=7`.
        """
        ids = self.ids_in(request)
        return ids and [
            (rule, value)
            for rule, value in ids
            if rule in self._id_header_rules
            or looks_issued(rule.name, request.method, request.target)
        ]

    def may_have_issued_id(self, request: RequestHead, now: float) -> bool:
        """Return whether a session id in `request` may outrank its cookies."""
        for rule in self._id_header_rules:
            if request.field(rule.token):
                return True
        return self.may_have_issued_id_in(request.method, request.target, now)

    def may_have_issued_id_in(self, method: bytes, target: bytes, now: float) -> bool:
        """Return whether a session id in the query of `target` may outrank a request's cookies."""
        for rule, value in self._ids_in_query(target):
            pin = self._table.look_up(self._hash(rule, value, None), now)
            # An id without a pin is judged by its looks, because the pin may be on its way here.
            if (
                looks_issued(rule.name, method, target)
                if pin is None
                else pin.by is rule.kind.recorded_as
            ):
                return True
        return False


def has_expired(rule: KeyRule, cookie: LbCookie, now: float) -> bool:
    """Return whether the session of `cookie` has been idle for too long, judging by the cookie.

    A cookie in use is renewed only every `reseal_s`, so that time is added to the ttl.
    """
    return not rule.cookie.outlives_pin and now > cookie.refreshed_at + rule.ttl_s + rule.reseal_s


def _is_later_copy(new: LbCookie, old: LbCookie) -> bool:
    """Return whether `new` is a later copy of `old`, which was set under another name."""
    return (new.key, new.is_of_related_pool) == (old.key, old.is_of_related_pool) and (
        (new.epoch, new.refreshed_at, not new.sealed_by_older_key)
        >= (old.epoch, old.refreshed_at, not old.sealed_by_older_key)
    )


def _values_in_header(rule: KeyRule, request: RequestHead) -> list[bytes]:
    """Return the load-balancer "cookie" of a rule that keeps it in a header field, as a list."""
    value = request.field(rule.token)
    return [value] if value else []


def _toggle_quotes(value: bytes) -> bytes:
    """Return a cookie's value without its quotes, or with them if it has none."""
    bare = value.strip(b'"')
    return b'"%b"' % bare if bare == value else bare
