"""Says for how long a routing decision may be reused for further requests of the same session.

The cache itself is `meshlb.proxy.decision_cache`. A cached decision skips `BackendChooser`. So it
must expire before the session's pin has to be kept from expiring, and before its load-balancer
cookie has to be renewed.
"""

import math
from collections.abc import Sequence
from typing import Final

from meshlb.core.affinity.cookies.cookie_writer import COOKIE_FRESH_S
from meshlb.core.affinity.decision import Decision
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.pins.table import StickTable
from meshlb.core.pins.change_counters import change_count_of, counter_index_of
from meshlb.core.pins.pin import same_pin
from meshlb.core.upstream.balancing import Routable
from meshlb.model import SessionKey, StickyBy
from meshlb.wire.messages import Rank

_COOKIE: Final[StickyBy] = StickyBy.COOKIE
"""A module-level alias, because looking up an enum member in its class costs ten times as much."""


class CachePolicy[B: Routable]:
    """Judges the decisions that one pool has made under one list of rules."""

    def __init__(
        self, table: StickTable, rules: Sequence[KeyRule], id_rules: Sequence[KeyRule]
    ) -> None:
        """Set up the policy.

        Args:
            rules: the sticky rules that can route a request.
            id_rules: the rules for session ids that backends issue, and that may outrank cookies.
        """
        self._table = table
        self._ordinary_rule_ids = {id(rule) for rule in rules if rule not in id_rules}
        """The `id()` of each rule that is not among `id_rules`."""

    def validity(
        self, decision: Decision[B], now: float, *, with_id: bool = False
    ) -> tuple[float, float, int] | None:
        """Return how long `decision` may be cached for requests with the same session keys.

        Args:
            with_id: whether the cache's key includes the session id that a backend has issued, such
                as a Socket.IO `sid`. It must do so exactly if the decision depends on that id.

        Returns:
            None if it may not be cached, or else `(until, check_logins_from, change_count)`. The
            two times are on the stick table's clock.

            The decision is valid up to `until`, while the keys' change counters add up to
            `change_count`. From `check_logins_from` on, a response that sets cookies or redirects
            has to be checked for a login, which needs a fresh cookie; see
            `CookieWriter.refresh_for_login`. A key's change counter changes when its pin is
            replaced.
        """
        key = decision.key
        pin = decision.pin
        rule = decision.rule
        sent_cookie = decision.client_cookie
        depends_on_id = id(rule) not in self._ordinary_rule_ids or bool(decision.other_keys)
        if (
            key is None
            or pin is None
            or rule is None
            or depends_on_id != with_id
            or decision.has_unknown_id
            or decision.has_new_pin  # later requests must not move it
            or decision.cookie is not None  # the response has to set a cookie
            or pin.rank is not Rank.QUORATE  # the pin was not agreed on with a quorum
            or decision.backend is None
            or decision.backend.name != pin.backend  # it is only a temporary stand-in
        ):
            return None

        change_count = change_count_of(self._table.change_counters, key)
        # Unless a pin has moved since the look-up, the table still has this one.
        current_pin = (
            pin if change_count == decision.change_count else self._table.look_up(key, now)
        )
        # A count of 0 means that the table does not track moves.
        if not change_count or current_pin is None or not same_pin(current_pin, pin):
            return None

        # From this time on, a request has to postpone the pin's expiry.
        until = current_pin.expires_at - rule.quiet_s
        check_logins_from = math.inf
        if rule.by is _COOKIE:
            if sent_cookie is None:
                return None
            until = min(until, sent_cookie.refreshed_at + rule.reseal_s)
            if rule.max_age_s is not None:
                until = min(until, sent_cookie.made_at + rule.max_age_s)
            # Without SameSite, Chromium sends only a recently set cookie with the form by which
            # another site returns from a login.
            if rule.cookie.same_site is None:
                check_logins_from = sent_cookie.refreshed_at + COOKIE_FRESH_S

        for other_rule, other_key in decision.other_keys:
            change_count += self._table.change_counters[
                counter_index_of(self._table.change_counters, other_key)
            ]
            until = min(until, self._other_key_valid_until(decision, other_rule, other_key, now))
        return (until, check_logins_from, change_count) if until > now else None

    def _other_key_valid_until(
        self, decision: Decision[B], rule: KeyRule, key: SessionKey, now: float
    ) -> float:
        """Return until when `key` needs no renewal and cannot alter routing; `now` if it may.

        `key` is one of `other_keys`: of a request's cookie and session id, the one that has not
        routed it.
        """
        pin = self._table.look_up(key, now)
        backend = decision.backend
        if pin is None or backend is None or pin.rank is not Rank.QUORATE:
            return now
        # The cookie wins for good only if both keys lead to the same address; see
        # `SessionFinder._outranks`. An id that has lost because its backend is unusable would win
        # again when that backend comes back.
        cookie_decides = pin.backend == backend.name and not backend.has_many_endpoints
        # Only cookies yield to the session ids that backends issue.
        key_is_id = not rule.kind.yields_to_ids
        stays_outranked = key_is_id == cookie_decides
        return pin.expires_at - rule.quiet_s if stays_outranked else now
