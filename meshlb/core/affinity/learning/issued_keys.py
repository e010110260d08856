"""Finds the session keys that a backend issues in a response, and proposes pins for them.

Suppose web2 responds with `Set-Cookie: JSESSIONID=abc`. That session exists only on web2, so the
key has to be pinned (bound to web2 in the stick table) before the client comes back with it. A
response can issue:

* the key of a configured rule, in a cookie, a header field or a SOAP Header;
* the id of a protocol such as Socket.IO, which needs no rule of its own if the pool has a `cookie`
  rule (`issued_session_ids`);
* the id of a rule with the option `learn`, in its JSON body (`json_ids`);
* a key in the URL of its `Location`.

This module does no I/O; `meshlb.upstream.session_learner` reads the bodies, and has the cluster
agree on the proposed pins.

A shared rule finds the key of a room, a session that many clients share. A split divides a route's
sessions between several pools, and its version pins record the pool of a key.

Spec: protocol/spec/pins.md; docs/stickiness.md describes it for users.
"""

from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from typing import Final

from meshlb.core.affinity.decision import Decision, propose_pin
from meshlb.core.affinity.keys.key_hasher import KeyHasher
from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.affinity.keys.room_names import (
    CREATED_LOCATION,
    CREATED_STATUSES,
    LOCATION,
    REDIRECT_STATUSES,
    resolve_location,
)
from meshlb.core.affinity.keys.rule_order import rules_for_application_keys, rules_for_issued_ids
from meshlb.core.affinity.keys.session_key import (
    NO_IDS,
    KeyRule,
    extract_issued,
    issued_cookies,
    key_in_target,
)
from meshlb.core.affinity.learning.issued_session_ids import is_typical_id
from meshlb.core.affinity.migration.old_proxy import OldCookie
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.affinity.pins.version_pins import first_version_pin, pool_named_by
from meshlb.core.affinity.sessions import FoundSession, SessionFinder
from meshlb.core.pins.pin import Pin, Proposal
from meshlb.core.protocols.http.fields import field_value
from meshlb.core.upstream.balancing import Routable
from meshlb.model import KeySource, PoolName, SessionKey, StickyBy

_SET_BY_COOKIES: Final = (KeyCarrier.COOKIE, KeyCarrier.TARGET)
"""The parts of a request whose keys a response issues by Set-Cookie; see `extract_issued`."""


class IssuedKeys[B: Routable]:
    """Knows where the responses of one pool may issue keys; `use_rules` completes the set-up.

    Attributes:
        has_configured_keys: whether responses may issue the keys of configured rules.
        has_protocol_ids: whether the ids of protocols such as Socket.IO are followed.
        key_fields: the lower-case names of the header fields in which a response may issue a key.
        key_cookies: the lower-case names of the cookies in which a response may issue a key.
        soap_names: the names of the SOAP Header elements that rules ask for.
        learning_rules: the rules with the option `learn`, which accept only ids that a backend has
            issued.
        location_rules: the shared rules that may find a new room in a response's `Location`.
        creation_rules: the other rules that may find a new id there, if the status is 201 or 202.
        reads_locations: whether there are `location_rules` or `creation_rules`.
        splits: the names of the splits that the pool is in.
        split_pools: the `IssuedKeys` of all pools in those splits, including this one; empty if the
            pool is in no split.
    """

    splits: Sequence[str] = ()
    split_pools: Sequence[IssuedKeys[B]] = ()

    def __init__(
        self,
        pool: PoolName,
        *,
        table: StickTable,
        hasher: KeyHasher,
        old_cookie: OldCookie | None,
        balances_by_hash: bool,
    ) -> None:
        """Create the finder for `pool`.

        Args:
            old_cookie: the cookie of the proxy that meshlb replaces, if it has one.
            balances_by_hash: whether the hash of a key decides on its backend.
        """
        self._pool = pool
        self._table = table
        self._hasher = hasher
        self._old_cookie = old_cookie
        self._balances_by_hash = balances_by_hash

    def use_rules(
        self, rules: Sequence[KeyRule], routing_rules: Sequence[KeyRule], sessions: SessionFinder
    ) -> None:
        """Look for the keys of `rules`, of which `routing_rules` can route an HTTP request."""
        self._sessions = sessions
        # The first are configured rules; the second are for the ids of protocols such as Socket.IO.
        self._application_rules = tuple(rules_for_application_keys(rules))
        self._protocol_rules = tuple(rules_for_issued_ids(rules))
        self.learning_rules = sessions.learning_rules

        target_rules = [r for r in routing_rules if r.kind.carrier is KeyCarrier.TARGET]
        self.location_rules = tuple(rule for rule in target_rules if rule.is_shared)
        self.creation_rules = tuple(
            r for r in target_rules if not r.is_shared and (r.learn or not self._balances_by_hash)
        )
        self.reads_locations = bool(self.location_rules or self.creation_rules)

        all_rules = dict.fromkeys((*self._application_rules, *self._protocol_rules))
        self._field_rules = tuple(r for r in all_rules if r.kind.carrier is KeyCarrier.FIELD)
        self.key_fields = tuple(rule.token for rule in self._field_rules)
        if self.location_rules:
            self.key_fields += (b"location",)
        cookie_rules = (r for r in self._application_rules if r.kind.carrier in _SET_BY_COOKIES)
        self.key_cookies = tuple(rule.token.lower() for rule in cookie_rules)
        self.soap_names = tuple(r.name for r in self._application_rules if r.by is StickyBy.SOAP)

        self.has_configured_keys = bool(
            self._application_rules or self.reads_locations or self.learning_rules
        )
        self.has_protocol_ids = bool(self._protocol_rules)

    def propose_pins(
        self, lines: bytes, backend: B, now: float, new_ids: Mapping[str, bytes] = NO_IDS
    ) -> list[Proposal]:
        """Return the pins to propose because `backend` has started a session.

        The session exists only on that backend. Without these pins, a client that comes back with
        its key would get any backend, and most of them do not know the session.

        Args:
            lines: the field lines of the response, each with its CRLF.
            now: the time on the stick table's clock, which is close to wall-clock time, in seconds.
            new_ids: by name, the session ids in the body or the `Location` of the response; see
                `extract_issued`, `location_in`, `issued_session_ids` and `json_ids`.
        """
        proposals: list[Proposal] = []
        if not backend.is_sticky:
            return proposals
        for rule, value in self._named_keys(lines, backend, now, new_ids):
            if rule.is_shared and self._is_pinned_anywhere(rule, value, now):
                continue  # Any backend may mention a room that is at another backend.
            key = self._hasher.hash(rule, value)
            if self._table.look_up(key, now) is None:  # No response moves a pin.
                proposals += self._pins_for(rule, value, key, backend)

        if new_ids and (self.reads_locations or self.learning_rules):
            for rule, value in self._created_keys(new_ids):
                if not self._is_pinned_anywhere(rule, value, now):
                    key = self._hasher.hash(rule, value)
                    proposals += self._pins_for(rule, value, key, backend)
        return proposals

    def _named_keys(
        self, lines: bytes, backend: B, now: float, new_ids: Mapping[str, bytes]
    ) -> list[tuple[KeyRule, bytes]]:
        """Return the keys that a response has under the name of a rule, each with that rule."""
        keys: list[tuple[KeyRule, bytes]] = []
        cookies = issued_cookies(lines, now) if self._application_rules else []
        field_block = b"\n" + lines  # `field_value` expects a line break before each field.
        values_by_rule = [
            (rule, [value])
            for rule in self._field_rules
            if (value := field_value(field_block, rule.token)) is not None
        ]
        if not (cookies or new_ids or values_by_rule):
            return keys

        values_by_rule += [
            (rule, extract_issued(rule, cookies, new_ids)) for rule in self._application_rules
        ]
        values_by_rule += [
            (rule, [new_ids[rule.name]]) for rule in self._protocol_rules if rule.name in new_ids
        ]

        old_cookie = self._old_cookie
        for rule, values in values_by_rule:
            for issued_value in filter(None, values):
                value = issued_value
                if old_cookie is not None and (rule.by, rule.token) == (
                    StickyBy.APP_COOKIE,
                    old_cookie.name,
                ):
                    # The client gets the cookie as the old proxy would have edited it.
                    value = old_cookie.edit_value(issued_value, backend.name)
                if value := rule.form.key_in(value):
                    keys.append((rule, value))
        return keys

    def _pins_for(self, rule: KeyRule, value: bytes, key: SessionKey, backend: B) -> list[Proposal]:
        """Return the pin of `key` to `backend`, and for each split a version pin to this pool."""
        # Nobody asks for the pin of an id that looks like any parameter, so it must spread at once.
        is_asked_for = (
            rule.by is not StickyBy.QUERY
            or rule not in self._sessions.id_rules
            or is_typical_id(rule.name, value)
        )
        proposals = [propose_pin(self._pool, rule, key, backend.name, is_issued=is_asked_for)]
        # The client may reach another node before the first pin does.
        for split in self.splits:
            version_key = self._hasher.hash_for_split(split, rule, value)
            proposals.append(first_version_pin(version_key, self._pool, rule))
        return proposals

    def location_in(self, status: int, lines: bytes, target: bytes) -> Mapping[str, bytes]:
        """Return a response's `Location` as `new_ids` for `propose_pins`, if it may create a key.

        Redirects do not count in a pool that balances by hash: they may also lead to an existing
        document that nobody has open, which must return to the backend of its hash.

        Args:
            lines: the field lines of the response.
            target: the target of the request, against which a relative `Location` is resolved.
        """
        may_create = status in CREATED_STATUSES or (
            status in REDIRECT_STATUSES and not self._balances_by_hash
        )
        location = field_value(b"\n" + lines, b"location") if may_create else None
        if not location:
            return NO_IDS
        names = (LOCATION, CREATED_LOCATION) if status in CREATED_STATUSES else (LOCATION,)
        return dict.fromkeys(names, resolve_location(location, target))

    def _created_keys(self, new_ids: Mapping[str, bytes]) -> Iterator[tuple[KeyRule, bytes]]:
        """Yield the keys that a response names in its JSON or in `Location`, with their rules."""
        yield from self._ids_in_json(new_ids)
        for name, rules in (
            (LOCATION, self.location_rules),
            (CREATED_LOCATION, self.creation_rules),
        ):
            for rule in rules:
                if value := key_in_target(rule, new_ids.get(name, b"")):
                    yield rule, value
                    break  # As for a request, the first rule that finds a key decides.

    def _ids_in_json(self, new_ids: Mapping[str, bytes]) -> list[tuple[KeyRule, bytes]]:
        """Return the ids that rules with `learn` have found in a JSON body."""
        return [(r, new_ids[r.label]) for r in self.learning_rules if r.label in new_ids]

    def with_issued_ids(self, decision: Decision[B], new_ids: Mapping[str, bytes]) -> Decision[B]:
        """Return a copy of `decision` that also keeps alive the pins of the issued `new_ids`."""
        ids = [
            (r, r.form.key_in(new_ids[r.name])) for r in self._protocol_rules if r.name in new_ids
        ]
        return self._with_other_keys(decision, ids + self._ids_in_json(new_ids))

    def with_keys_in_head(
        self, decision: Decision[B], lines: bytes, backend: B, now: float
    ) -> Decision[B]:
        """Do as `with_issued_ids` for the keys that the field `lines` of a response issue."""
        keys = self._named_keys(lines, backend, now, NO_IDS)
        # A response that mentions a room is no use of it.
        return self._with_other_keys(decision, [(r, value) for r, value in keys if not r.is_shared])

    def _with_other_keys(
        self, decision: Decision[B], ids: Sequence[tuple[KeyRule, bytes]]
    ) -> Decision[B]:
        decision = copy(decision)
        decision.other_keys += tuple((rule, self._hasher.hash(rule, value)) for rule, value in ids)
        return decision

    def conflicting_pin(self, new_ids: Mapping[str, bytes], backend: B, now: float) -> Pin | None:
        """Return the pin of an id that `backend` has issued, if that pin names another backend.

        This detects ids that are not unique across backends. Only rules with `learn` count, and not
        shared ones: any backend may mention a room that is at another backend.
        """
        for rule, value in self._created_keys(new_ids):
            if rule.is_shared or not rule.learn:
                continue
            for pool_keys in self.split_pools or (self,):
                pin = pool_keys._sessions.pin_of(rule, value, now)
                if pin is None or pool_named_by(pin.backend):
                    continue  # The key has no pin in that pool, or has left it.
                if pin.backend != backend.name or pool_keys._pool != self._pool:
                    return pin
        return None

    def _is_pinned_anywhere(self, rule: KeyRule, value: bytes, now: float) -> bool:
        """Return whether the key `value` has a pin, here or in any other pool of a split."""
        for split in self.splits:
            pin = self._table.look_up(self._hasher.hash_for_split(split, rule, value), now)
            # A pin with the source COOKIE only records that a node has asked about the key.
            if pin is not None and pin.by is not KeySource.COOKIE:
                return True
        return any(
            pool_keys._sessions.pin_of(rule, value, now)
            for pool_keys in self.split_pools or (self,)
        )

    def has_moved_here(self, session: FoundSession, now: float) -> bool:
        """Return whether another pool of a split has passed the key of `session` to this one."""
        pins = (
            pool_keys._sessions.pin_of(session.rule, session.value, now)
            for pool_keys in self.split_pools
        )
        return any(pin is not None and pool_named_by(pin.backend) == self._pool for pin in pins)
