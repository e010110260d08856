"""Caches the routing decisions that Python has made for the requests of one listener.

Suppose Python has decrypted a cookie, and has found that its pin leads to web1. The next request
with that cookie can skip this work. As in the megaflow cache of Open vSwitch, the cache key
consists of all facts (request properties; here the cookie) that the decision depended on. A
decision on a session expires when its pin or cookie is due for renewal, or when the pin moves to
another backend.

`SessionFacts` builds the key, `Decisions.look_up_session` looks it up, and
`Decisions.cache_session` stores the decision after a miss. The C fast path reads the same tables.

A moved pin is noticed without a look-up in the stick table. A cached session keeps the value of its
pin's counter in `StickTable.change_counters`, and is stale once that value differs.
"""

import math
from array import array
from collections.abc import Callable, Sequence
from operator import attrgetter, itemgetter
from random import random
from typing import Any, Final, NamedTuple

from meshlb.bounded import ENTRY_BYTES, HostMemo
from meshlb.cache_budget import GRANT_BYTES, budget
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.split import Split
from meshlb.core.pins.change_counters import counter_index_of
from meshlb.core.protocols.http.request import RequestHead, without_secure_prefix
from meshlb.native import c_struct
from meshlb.net.memory_order import ordered
from meshlb.proxy.plans.facts import FACT_READERS, Fact, Piece, cache_key_template, fact_of_rule
from meshlb.proxy.plans.steps import Count
from meshlb.proxy.routing.address_rules import AddressRules, AdmittedAddresses
from meshlb.proxy.routing.route import Route
from meshlb.proxy.routing.route_matching import PathTable
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import Connector
from meshlb.upstream.pool import Pool
from meshlb.upstream.session_meter import SessionMeter

DECISIONS_MAX: Final = 131_072
"""The most sessions, and the most other decisions, that a listener caches.

Beyond that, or beyond the process's memory budget for caches, each new decision evicts a random
one, which is made again when it is needed.
"""

KNOWN_SESSION_BYTES: Final = 1_000
"""The approximate size of a cached session, with its pin and cookie but without its key."""

CALLBACK_RESULT_S_MAX: Final = 300.0
"""The longest time for which a callback's result is cached, since its client may have left.

A decision on a session needs no such limit, because it expires when its pin is due for renewal.
"""

EXPIRY_SAMPLE_SIZE: Final = 32
"""How many random decisions one sample checks for expiry."""

EXPIRY_SAMPLES_MAX: Final = 64
"""The most samples that are drawn before clients are served again: some milliseconds of work."""

SESSION_CACHE_KEY_BYTES_MAX: Final = 2_048
"""The longest cache key of a session; most of it is cookies."""

CALLBACK_KEY_BYTES_MAX: Final = 512
"""The longest cache key of a callback's result. It is shorter, as any client can invent them."""


class KnownSession(NamedTuple):
    """The decision on the backend of a request, in the form that the session cache stores.

    The C code reads the fields in this order. The fields from `until` on show whether a cached
    decision is still valid.
    """

    backend: Backend
    """The backend that gets the request; for a host name, the address behind it."""
    connector: Connector
    """Finds the connections to the backends of the pool."""
    meter: SessionMeter
    """The pool's counts of known, new and missing sessions."""
    decision: Decision[Backend]
    """The decision, which several exchanges share. Copy it before changing it."""
    key: bytes
    """The hash of the session key; empty if there is none."""
    counter: Count
    """The counter to which a request with this decision adds, such as `PINS_HIT`."""
    cookie_lines: bytes = b""
    """The header lines that set the load-balancer cookie; empty in a cached decision."""
    check_logins_from: float = -math.inf
    """From this time on, a response that may begin a login has to renew the cookie."""
    until: float = -math.inf
    """When a new decision is needed, on the reactor's clock."""
    counter_index: int = 0
    """The index of the pin's counter in `StickTable.change_counters`."""
    change_count: int = 0
    """The result of `change_count_of` when this was cached; it changes when the pin moves."""
    has_many_endpoints: bool = False
    """Whether the backend had ever had several addresses when this was cached."""
    other_counter_index: int = 0
    """The counter index of a second pin that the decision depends on; 0 if there is none.

    `change_count` includes that counter.
    """
    pinned_name: bytes = b""
    """The name of the header field or SOAP element whose value in the request has a pin.

    A response that only repeats this value needs no new pin. For a sticky rule with the option
    `learn`, this is the rule's label. It may be empty.
    """


class RandomEvictionCache[T](dict[bytes, T]):
    """A cache of at most `DECISIONS_MAX` values, with random eviction. Implements `Budgeted`.

    If more clients than that send requests in rotation, random eviction still gives some hits.
    Evicting the oldest value, or all values at once, would give none.
    """

    __slots__ = (
        "__weakref__",
        "_entry_bytes",
        "_expiry_of",
        "_keys",
        "_peak_size",
        "quota_bytes",
        "size_bytes",
    )

    def __init__(self, expiry_of: Callable[[T], float], entry_bytes: int) -> None:
        """`expiry_of(value)` is a value's expiry time; `entry_bytes` its size without the key."""
        super().__init__()
        self._expiry_of = expiry_of
        self._entry_bytes = entry_bytes
        self._keys: list[bytes] = []
        """The keys, for random picks. A key that left the dict stays here until it is picked."""
        self._peak_size = self.size_bytes = 0
        self.quota_bytes = GRANT_BYTES
        """This cache's quota of the memory budget that all caches of the process share."""

    def keep(self, key: bytes, value: T) -> None:
        """Store `value` under `key`; evict random values if the cache is full."""
        if key not in self:
            size = self.size_bytes = self.size_bytes + self._entry_bytes + len(key)
            # Ask for a larger quota first, and evict only if that is refused.
            if size > self.quota_bytes and not budget.grant(self, size):
                self.shrink(size - self.quota_bytes)
            elif len(self._keys) >= DECISIONS_MAX:
                self.shrink(1)
            self._keys.append(key)
        self[key] = value

    def shrink(self, by_bytes: float) -> None:
        """Evict random values, until the cache has shrunk by `by_bytes` or is empty."""
        target_bytes = self.size_bytes - by_bytes
        while self._keys and self.size_bytes > target_bytes:
            self._drop(int(random() * len(self._keys)))

    def age(self, now: float) -> float:
        """Drop expired values by sampling, as Redis does; return when to call this again."""
        self._peak_size = max(self._peak_size, len(self))
        # Sampling goes on while more than an eighth of each sample has expired. If that holds for
        # all samples, more work is waiting, so the next call is due at once.
        if all(
            self._drop_expired_sample(now) > EXPIRY_SAMPLE_SIZE // 8
            for _ in range(EXPIRY_SAMPLES_MAX)
        ):
            return now

        # A dict does not free memory when keys are deleted, so refill one that is mostly empty.
        if len(self) <= self._peak_size // 8:
            remaining = dict(self)
            self._peak_size = len(self)
            self.clear()
            self.update(remaining)
        return now + 1 if self._keys else math.inf

    def _drop_expired_sample(self, now: float) -> int:
        """Check a random sample of keys; drop the expired ones, and return their number."""
        keys = self._keys
        count_before = len(self._keys)
        for _ in range(min(EXPIRY_SAMPLE_SIZE, count_before)):
            index = int(random() * len(keys))
            if (value := self.get(keys[index])) is None or self._expiry_of(value) <= now:
                self._drop(index)
        return count_before - len(keys)

    def _drop(self, index: int) -> None:
        # Move the last key into the gap, so that the removal takes constant time.
        key, self._keys[index] = self._keys[index], self._keys[-1]
        self._keys.pop()
        self.pop(key, None)
        self.size_bytes -= self._entry_bytes + len(key)


class SessionFacts:
    """Builds the cache keys for the sessions of one pool or split, whichever route leads there.

    Attributes:
        pieces: the facts (request properties) that its sticky rules read.
        template: the template that makes a session's cache key from these facts.
        template_with_ids: the same for a request with a session id that a backend has issued.
    """

    __slots__ = (
        "_key_prefix",
        "_readers",
        "_reads_only_lb_cookies",
        "pieces",
        "template",
        "template_with_ids",
    )

    def __init__(self, target: Pool | Split[Pool]) -> None:
        pools = pools_of(target)
        # Use serial numbers, so that a new pool does not inherit the decisions of its namesake. The
        # suffix tells a split with a single pool from that pool.
        name = b"+".join(b"%d" % pool.serial for pool in pools)
        if isinstance(target, Split):
            name += b"+"

        # A split's pools have the same rules, but a pool that also serves TCP or UDP skips the last
        # rule for HTTP requests. So take the longest list.
        rules = max((pool.chooser.routing_rules for pool in pools), key=len)
        self.pieces = list(filter(None, map(fact_of_rule, rules)))
        # The sticky cookie of the proxy that meshlb has replaced can decide on the backend too.
        for old_cookie in filter(None, (pool.chooser.old_proxy.cookie for pool in pools)):
            if (piece := Piece(Fact.COOKIE, old_cookie.name)) not in self.pieces:
                self.pieces.append(piece)
        if soap_names := pools[0].chooser.issued_keys.soap_names:
            self.pieces.append(Piece(Fact.SOAP_ELEMENTS, soap_names))
        issued_id_facts = filter(None, map(fact_of_rule, pools[0].chooser.sessions.id_rules))

        self._key_prefix = name + b"\n"
        self._readers = [(FACT_READERS[piece.fact], piece.argument) for piece in self.pieces]
        self._reads_only_lb_cookies = self.pieces == [Piece(Fact.LB_COOKIES)]
        self.template = cache_key_template(name, self.pieces)
        self.template_with_ids = cache_key_template(name + b"?", [*issued_id_facts, *self.pieces])

    def key_of(self, request: RequestHead, address: bytes) -> bytes:
        """Return the cache key of a request; empty if no sticky rule can find a session key in it.

        The result is the same as when the C code fills in `template`; see `Escape.KEY`.
        """
        # This shortcut halves the time for the most common kind of pool.
        if self._reads_only_lb_cookies:
            cookies = b";".join(request.lb_cookies)
            return cookies and b"%b%b\r\n" % (self._key_prefix, cookies)
        key = self._key_prefix
        has_value = False
        for read, argument in self._readers:
            value = read(argument, request, address)
            key += b"\n" if value is None else value + b"\r\n"
            has_value = has_value or bool(value)
        return key if has_value else b""


def pools_of(target: Pool | Split[Pool]) -> tuple[Pool, ...]:
    """Return the pools of a split, or the one pool."""
    return target.pools if isinstance(target, Split) else (target,)


class _FactsByPool(dict[Pool | Split[Pool], SessionFacts]):
    """The `SessionFacts` of each pool or split, created at the first use."""

    def __missing__(self, target: Pool | Split[Pool]) -> SessionFacts:
        return self.setdefault(target, SessionFacts(target))


class _CookieNamesByHost(HostMemo[bytes]):
    """Caches the load-balancer cookie names for each Host field; see `pack_cookie_names`."""

    def __init__(self, pools: ListenerPools) -> None:
        super().__init__()
        self._pools = pools

    def __missing__(self, authority: bytes) -> bytes:
        names = pack_cookie_names(self._pools.cookie_names_at(authority))
        self.keep(authority, names)
        return names


@c_struct
class Decisions:
    """The cached decisions of one listener, and the routes and settings that the C code needs.

    Attributes:
        sessions: the decisions on sessions, under keys from `SessionFacts`.
        facts: the builders of these keys, by pool or split.
        callback_results: the results of the C code's other callbacks, as (expiry time, decision)
            pairs under the keys from `PlanCallback.cache_key`.
        change_counters: the counters that show when pins move; see `StickTable.change_counters`.
        counts: the C code's counters since the last `take_counts`, indexed by `Count`.
        sole_route: the route that takes all requests, if there is such a route.
        not_found_route: the route that answers with 404 when no other route matches.
        hosts: the routes to search for each Host field; see `RouteTable`.
        restricts_access: some routes refuse requests, or require a login or a client certificate.
        cookie_names: the names of the load-balancer cookies; see `pack_cookie_names`. At a listener
            with Kubernetes sites, it maps each Host field to these names.
        has_address_rules: the listener has `from` or `not_from`, or some address is blocked.
        admitted_addresses: the verdicts of these rules; None without any.
        has_trusted_proxies: the listener has `trusted_proxies`, or expects some.
        keeps_only_plain_names: the listener has `drop_underscore_headers`.
    """

    sessions: RandomEvictionCache[KnownSession]
    callback_results: RandomEvictionCache[tuple[float, Any]]
    change_counters: memoryview
    counts: memoryview
    sole_route: Route | None
    not_found_route: Route
    hosts: dict[bytes, tuple[PathTable, ...]]
    restricts_access: bool
    cookie_names: bytes | _CookieNamesByHost
    admitted_addresses: AdmittedAddresses | None
    has_address_rules: bool
    has_trusted_proxies: bool
    head_bytes_max: int
    keeps_only_plain_names: bool

    __slots__ = (
        "_ordered_counters",
        "admitted_addresses",
        "callback_results",
        "change_counters",
        "cookie_names",
        "counts",
        "facts",
        "has_address_rules",
        "has_trusted_proxies",
        "head_bytes_max",
        "hosts",
        "keeps_only_plain_names",
        "not_found_route",
        "restricts_access",
        "sessions",
        "sole_route",
    )

    def __init__(
        self,
        pools: ListenerPools,
        *,
        has_proxies: bool,
        head_bytes_max: int,
        keeps_only_plain_names: bool,
        change_counters: memoryview,
    ) -> None:
        """Start without any decision."""
        self.use_routes(pools)
        self.has_trusted_proxies = has_proxies
        self.head_bytes_max = head_bytes_max
        self.keeps_only_plain_names = keeps_only_plain_names
        self.change_counters = change_counters
        # Reads through this view stay in order, even on a processor that reorders them.
        self._ordered_counters = ordered(change_counters)
        self.sessions = RandomEvictionCache(attrgetter("until"), KNOWN_SESSION_BYTES)
        self.callback_results = RandomEvictionCache(itemgetter(0), ENTRY_BYTES)
        self.counts = memoryview(array("Q", [0] * len(Count)))
        self.facts = _FactsByPool()

    def use_routes(self, pools: ListenerPools) -> None:
        """Switch to the routes of `pools`; the cached decisions of unchanged routes stay valid."""
        routes = pools.routes
        self.sole_route = routes.sole_route
        self.hosts = routes.hosts
        self.use_address_rules(routes.address_rules)
        self.restricts_access = routes.restricts_access
        self.not_found_route = routes.not_found_route
        self.cookie_names = (
            _CookieNamesByHost(pools) if pools.has_sites else pack_cookie_names(pools.cookie_names)
        )

    def use_address_rules(self, rules: AddressRules | None) -> None:
        """Have the C code judge each request by `rules`; no cached decision depends on them."""
        self.has_address_rules = rules is not None
        self.admitted_addresses = None if rules is None else rules.admitted

    def look_up_session(self, key: bytes, now: float) -> KnownSession | None:
        """Return the cached session for `key`; None if there is none, or if it is stale.

        The C code makes the same checks in `is_session_valid`. `other_counter_index` is ignored
        here: only keys with backend-issued ids have one, and only C uses those.
        """
        session = self.sessions.get(key)
        counters = self._ordered_counters
        if (
            session is None
            or now >= session.until
            # This is `change_count_of`, inlined; `counters[0]` counts changes that affect all pins.
            or session.change_count
            != (counters[0] and counters[0] + counters[session.counter_index])
            or not session.backend.accepts_pinned
            # `configured_backend` is the backend itself, where `session.backend` may be one of its
            # addresses. A change means that the session now needs a pin to an address too.
            or session.backend.configured_backend.has_many_endpoints
            is not session.has_many_endpoints
        ):
            return None
        return session

    def cache_session(
        self,
        key: bytes,
        pool: Pool,
        decision: Decision[Backend],
        backend: Backend,
        *,
        now: float,
        table_ahead_s: float,
        with_id: bool = False,
    ) -> KnownSession | None:
        """Cache and return the decision on a session; None if it is only good for one request.

        Args:
            backend: the backend that gets the request; for a host name, the address behind it.
            table_ahead_s: by how much the stick table's clock is ahead of `now`, the reactor's.
            with_id: `key` includes a session id that a backend has issued.
        """
        validity = pool.chooser.cache_policy.validity(
            decision, now + table_ahead_s, with_id=with_id
        )
        if validity is None or decision.key is None or len(key) > SESSION_CACHE_KEY_BYTES_MAX:
            self.sessions.pop(key, None)
            return None
        until, check_logins_from, change_count = validity
        # With several addresses, the session also has a pin to one of them, which may be due first.
        if has_many_endpoints := backend.configured_backend.has_many_endpoints:
            until = min(until, pool.connector.endpoints.cacheable_until(decision, backend))

        # The request may have a second key, such as a session id next to a cookie. If backends tend
        # to repeat that key in their responses, its rule is the one for `pinned_name`.
        rule = decision.rule
        other_counter_index = 0
        for other_rule, other_key in decision.other_keys:
            other_counter_index = counter_index_of(self.change_counters, other_key)
            if other_rule.kind.is_echoed:
                rule = other_rule
        session = KnownSession(
            backend,
            pool.connector,
            pool.connector.meter,
            decision,
            decision.key,
            Count.PINS_HIT,
            b"",  # `cookie_lines`
            check_logins_from - table_ahead_s,
            until - table_ahead_s,
            counter_index_of(self.change_counters, decision.key),
            change_count,
            has_many_endpoints,
            other_counter_index,
            b"" if rule is None else _pinned_name(rule),
        )
        self.sessions.keep(key, session)
        return session

    def take_counts(self) -> dict[Count, int]:
        """Return what the C code has counted since the last call, and reset its counters."""
        taken = {count: self.counts[count] for count in Count}
        for count in Count:
            self.counts[count] = 0
        return taken


def _pinned_name(rule: KeyRule) -> bytes:
    """Return the `KnownSession.pinned_name` of a session that `rule` has found."""
    if rule.learn:
        return rule.label.encode()
    return rule.token if rule.kind.is_echoed else b""


def pack_cookie_names(cookies: Sequence[bytes]) -> bytes:
    """Return cookie names for the C code, as a sequence of NUL-terminated strings.

    Each name is there twice: as it is, and without a prefix such as `__Host-`.
    """
    return b"".join([b"%b\0%b\0" % (name, without_secure_prefix(name)) for name in cookies])
