"""Judges by samples of a pool's requests whether its sticky rules work, and if not, why.

Suppose a rule names the cookie `JSESSIONID`, but the application sets `PHPSESSID`: users lose their
sessions, and no request fails. `meshlb status` should warn of that. A low share of sticky requests
proves nothing, because crawlers have no sessions. Only these count as evidence:

- a cookie that one backend has set reaches another one, because no rule has recognised it;
- backends set a cookie with the name of the load-balancer cookie, and so never get it back;
- browsers repeatedly get a rule's cookie in a form that they do not send back;
- clients at several addresses keep coming, and no session is ever recognised;
- clients bring a cookie of the proxy that meshlb replaces, and it names no backend;
- a proxy that is not trusted brings many clients under its one address.

A request is a hit if a rule recognises its session, and otherwise a miss. Only the latest
observation of each session or address is kept, however many requests it sends.

The failures must come from three addresses. One private address is enough, as it may be a proxy in
front, unless sessions have stuck at three other addresses within a day. A cookie that changes with
each response, as in Laravel and Rails, counts as lost only if its client is redirected or refused,
or if the rule has not worked since the node started. TCP, UDP and WebSockets appear in the
statistics, but raise no warning. At a busy site, samples may miss a fault that affects only some
sessions.

A cookie with a taken name is the backend's doing and never works, so three of them are enough,
from any addresses and among any number of hits.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from meshlb.bounded import cache_key, keep_newest
from meshlb.core.affinity.diagnosis.samples import KeyCookie, RuleFlaw, SessionCookie, SessionSample
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.model import KeySource, StickyBy

TRACKED_MAX: Final = 256
"""The most cookies, and the most addresses, that are remembered; the oldest ones are forgotten."""

OBSERVATIONS_MAX: Final = 100
FAILURES_MIN: Final = 3
FAILURE_SHARE_MIN: Final = 0.2
"""A fault is reported once this many, and this share, of the latest 100 observations show it."""

RELAYED_MIN: Final = 10
RELAYED_SHARE_MIN: Final = 0.8
"""The same thresholds for the fault `SHARED_ADDRESS`. They are higher, since one office behind a
proxy does no harm.
"""

RETURNING_MISSES_MIN: Final = 4
"""After this many misses, an address counts as a returning client."""

APP_SESSION_TTL_S: Final = 20 * 60.0
"""Applications keep idle sessions at least this long; an older one may have ended anyway."""

OBSERVATION_TTL_S: Final = 3_600.0
"""How long an observation is used, which is enough at a site with one request a minute."""

RECOVERY_S: Final = 60.0
RECOVERY_HITS: Final = 10
"""A fault ends after this time and this many hits without new evidence."""

NO_EVIDENCE_S: Final = 24 * 3_600.0
"""A fault also ends after this long without evidence; a mere quiet night must not end it."""


class RuleFault(NamedTuple):
    """Why the sessions of a pool do not stick, and the cookie that shows it, if there is one."""

    flaw: RuleFlaw
    cookie: str = ""


class _AppSession(NamedTuple):
    """A session cookie that a backend has set, and that is followed through later requests."""

    cookie: SessionCookie
    backend: str
    """The backend at which the session belongs."""
    key: int
    """The hash of the session key in its latest request; 0 if that had none."""
    began_at: float
    seen_at: float


class _Observation(NamedTuple):
    """The latest hit or failure of one session, cookie or address."""

    at: float
    address: int
    may_be_proxy: bool
    fault: RuleFault | None
    """The reason for the failure, or None for a hit."""


class RuleCheck:
    """Collects the evidence about the sticky rules of one pool.

    Attributes:
        fault: why sessions do not stick; None if there is not enough evidence of a fault.
    """

    def __init__(
        self, rules: Sequence[KeyRule], now: float, fault: RuleFault | None = None
    ) -> None:
        """Begin without evidence; `fault` is one that the process before an upgrade has found."""
        self.rules = rules
        self.fault = fault
        self.sampled_at = now
        self._app_cookie_names = {rule.name for rule in rules if rule.by is StickyBy.APP_COOKIE}
        self._non_client_sources: set[KeySource | None] = {
            r.kind.recorded_as for r in rules if not r.identifies_client
        }
        """The sources of keys that name a shared room, a job or a page instead of a client. A
        client may use many such keys, or none, so their requests are no evidence.
        """
        if rules and not any(rule.identifies_client for rule in rules):
            # Then a request without a key is no evidence either.
            self._non_client_sources.add(None)

        self._app_sessions: dict[int, _AppSession] = {}
        """The followed sessions, by the hash of their cookie's value."""
        self._misses_by_address: dict[int, tuple[float, int]] = {}
        """By the hash of an address: the time of its last miss, and the number of its misses."""
        self._suspect_cookies: dict[int, int] = {}
        """Hash of value -> hash of attributes, for cookies that browsers should not send back."""
        self._working_attributes: set[int] = set()
        """The hashes of the cookie attributes that suit at least some clients."""
        self._rotated_at: dict[str, float] = {}
        """By cookie name: when a session's own backend last replaced a value that was itself a
        replacement. Such a cookie probably changes with each response."""
        self._address_hit_at: dict[int, float] = {}
        self._observations: dict[int, _Observation] = {}
        self._last_hit_at = -math.inf
        self._last_failure_at = now
        self._hits_since_failure = 0

    def add(self, sample: SessionSample) -> None:
        """Add the evidence in `sample`. This does not update `fault`; `update_fault` does."""
        self.sampled_at = now = sample.at
        # `relayed_for` is the hash of the X-Forwarded-For or Forwarded of an untrusted proxy.
        # `stray_cookie` names the old proxy's cookie, if its value leads to no backend.
        if sample.taken_cookie:
            # Each response counts, since one user who tries to log in again and again is evidence.
            self._observe(sample, hash(sample), RuleFault(RuleFlaw.TAKEN_NAME, sample.taken_cookie))
            return  # Whatever else goes wrong with this cookie is a consequence.
        if sample.relayed_for:
            self._observe(sample, sample.relayed_for, RuleFault(RuleFlaw.SHARED_ADDRESS))
        elif sample.stray_cookie:
            # The client's next request is a hit, which must not replace this failure.
            observed_id = hash((sample.address, sample.sent))
            self._observe(
                sample, observed_id, RuleFault(RuleFlaw.UNKNOWN_SERVER, sample.stray_cookie)
            )
        elif sample.by in self._non_client_sources:
            # A known room counts towards recovery, but an unknown one proves nothing.
            self._hits_since_failure += sample.is_known
            return
        elif sample.is_known:
            self._last_hit_at = now
            self._hits_since_failure = self._hits_since_failure + 1
            keep_newest(self._address_hit_at, sample.address, now, TRACKED_MAX)
            self._observe(sample, sample.key, None)
        else:
            self._check_miss(sample)
        self._track_cookies(sample)

    def _track_cookies(self, sample: SessionSample) -> None:
        """Check the cookies of the request, and remember those that the response sets."""
        now = sample.at
        # `sent` has the hashes of the request's cookie values, and `given` has the response's
        # cookies that may hold a session.
        for value_hash in sample.sent:
            if value_hash in self._suspect_cookies:
                # The cookie has come back after all, so its attributes work for some clients.
                cache_key(
                    self._working_attributes, self._suspect_cookies.pop(value_hash), TRACKED_MAX
                )
            session = self._app_sessions.get(value_hash)
            if session and now < session.seen_at + APP_SESSION_TTL_S:
                self._check_returned_cookie(session, sample)
        for cookie in sample.given:
            if cookie.value not in sample.sent:  # Some applications repeat whatever they get.
                session = _AppSession(cookie, sample.backend, sample.key, now, now)
                keep_newest(self._app_sessions, cookie.value, session, TRACKED_MAX)

    def update_fault(self, now: float) -> None:
        """Bring `fault` up to date: drop a fault that has ended, and report one with evidence."""
        if self.fault is not None and now > self._last_failure_at + self._recovery_s(self.fault):
            self.fault = None
            self._observations.clear()
        if (fault := self._fault_with_enough_evidence(now)) is not None:
            self.fault = fault

    def is_suspicious(self, now: float) -> bool:
        """Return whether there is a fault, or a recent failure that more samples may confirm."""
        recent = (
            observation
            for observation in self._observations.values()
            if now < observation.at + RECOVERY_S
        )
        return self.fault is not None or any(observation.fault for observation in recent)

    def _recovery_s(self, fault: RuleFault) -> float:
        """Return how long after its last failure `fault` ends."""
        if self._hits_since_failure < RECOVERY_HITS:
            return NO_EVIDENCE_S
        # These faults show only after a pause or at a login, with many hits in between.
        is_rarely_seen = fault.flaw in (RuleFlaw.EXPIRES_EARLY, RuleFlaw.TAKEN_NAME)
        return APP_SESSION_TTL_S if is_rarely_seen else RECOVERY_S

    def _fault_with_enough_evidence(self, now: float) -> RuleFault | None:
        """Return the most frequent of the recent faults that pass their thresholds, if any."""
        recent = [
            observation
            for observation in self._observations.values()
            if now < observation.at + OBSERVATION_TTL_S
        ]
        for fault, count in Counter(
            observation.fault for observation in recent if observation.fault
        ).most_common():
            if fault.flaw is RuleFlaw.TAKEN_NAME:
                if count >= FAILURES_MIN:
                    return fault
            elif fault.flaw is RuleFlaw.SHARED_ADDRESS:
                if count >= max(RELAYED_MIN, RELAYED_SHARE_MIN * len(recent)):
                    return fault
            elif count >= max(FAILURES_MIN, FAILURE_SHARE_MIN * len(recent)):
                failures = [observation for observation in recent if observation.fault == fault]
                if self._come_from_several_clients(failures, now):
                    return fault
        return None

    def _come_from_several_clients(self, failures: Sequence[_Observation], now: float) -> bool:
        """Return whether `failures` come from several addresses, or from the site's own proxy.

        A single client is no evidence: it can begin any number of sessions, and lose them through
        its own fault.
        """
        failed_addresses = {observation.address for observation in failures}
        if len(failed_addresses) >= FAILURES_MIN:
            return True
        served_addresses = {
            address for address, at in self._address_hit_at.items() if now < at + NO_EVIDENCE_S
        }
        works_for_others = len(served_addresses - failed_addresses) >= FAILURES_MIN
        return (
            not works_for_others
            and sum(observation.may_be_proxy for observation in failures) >= FAILURES_MIN
        )

    def _observe(self, sample: SessionSample, observed_id: int, fault: RuleFault | None) -> None:
        """Record a failure or a hit of `observed_id`, the hash of a session, cookie or address."""
        now = sample.at
        observation = _Observation(now, sample.address, sample.may_be_proxy, fault)
        keep_newest(self._observations, observed_id, observation, OBSERVATIONS_MAX)
        # A few odd clients must not prolong a fault that they could not have raised alone.
        if fault is not None and (self.fault is None or self._fault_with_enough_evidence(now)):
            self._last_failure_at = now
            self._hits_since_failure = 0

    @property
    def _has_no_recent_hit(self) -> bool:
        return self.sampled_at > self._last_hit_at + OBSERVATION_TTL_S

    @property
    def _has_ever_worked(self) -> bool:
        return self._last_hit_at > -math.inf or bool(self._working_attributes)

    def _check_miss(self, sample: SessionSample) -> None:
        """Collect evidence from a request without a known session."""
        seen_at, misses = self._misses_by_address.get(sample.address, (-math.inf, 0))
        misses = misses + 1 if sample.at < seen_at + APP_SESSION_TTL_S else 1
        keep_newest(self._misses_by_address, sample.address, (sample.at, misses), TRACKED_MAX)
        is_returning = misses >= RETURNING_MISSES_MIN

        if sample.key and sample.by not in (KeySource.COOKIE, KeySource.APP_COOKIE):
            # The request has a key outside of cookies, but its address keeps bringing new ones.
            if is_returning and self._has_no_recent_hit and sample.by is not KeySource.SOURCE_IP:
                self._observe(sample, sample.address, RuleFault(RuleFlaw.KEY_CHANGES))
        elif sample.key_cookie is not None:
            self._check_key_cookie(sample.key_cookie, sample, is_returning=is_returning)
        elif sample.by is None and self._has_no_recent_hit:
            # No rule applies, and the backend replaces a session cookie. Its first value may have
            # passed another node, so that it is not among `_app_sessions`.
            for cookie in sample.given:
                if cookie.replaces and cookie.is_likely and self._needs_affinity(cookie, sample):
                    self._observe(sample, sample.address, self._missing_key_fault(cookie))

    def _check_key_cookie(
        self, cookie: KeyCookie, sample: SessionSample, *, is_returning: bool
    ) -> None:
        """Collect evidence from a miss whose response sets the `cookie` of a sticky rule."""
        should_have_cookie = is_returning and sample.is_browser and not sample.key
        if cookie.flaw is None:
            cache_key(self._working_attributes, cookie.attributes, TRACKED_MAX)
            # At night, the only clients may be crawlers that pose as browsers.
            has_no_hit_for_a_day = sample.at > self._last_hit_at + NO_EVIDENCE_S
            if should_have_cookie and sample.follows_page and has_no_hit_for_a_day:
                self._observe(sample, sample.address, _not_returned_fault(cookie, sample))
        elif cookie.attributes not in self._working_attributes:
            keep_newest(self._suspect_cookies, cookie.value, cookie.attributes, TRACKED_MAX)
            if should_have_cookie:
                self._observe(sample, cookie.value, RuleFault(cookie.flaw, cookie.name))

    def _check_returned_cookie(self, session: _AppSession, sample: SessionSample) -> None:
        """Check whether a cookie that a backend has set has come back to the same backend."""
        # If a rule has recognised the session, it belongs wherever it was routed.
        expected_backend = sample.backend if sample.is_known else session.backend
        cookie = session.cookie
        if sample.backend == session.backend and cookie.replaces and _is_replaced(cookie, sample):
            keep_newest(self._rotated_at, cookie.name, sample.at, TRACKED_MAX)
        is_lost = sample.backend != expected_backend and self._needs_affinity(
            session.cookie, sample
        )
        if is_lost and (fault := self._diagnose_lost_session(session, sample)) is not None:
            self._observe(sample, session.cookie.value, fault)
        session = session._replace(backend=expected_backend, key=sample.key, seen_at=sample.at)
        keep_newest(self._app_sessions, session.cookie.value, session, TRACKED_MAX)

    def _needs_affinity(self, cookie: SessionCookie, sample: SessionSample) -> bool:
        """Return whether the session of `cookie` seems to need its backend; many work with any."""
        # Laravel and Rails set a new value in each response, although the session goes on.
        rotated_at = self._rotated_at.get(cookie.name, -math.inf)
        # `is_sealed` means that the value is too long for a plain id, and so probably encrypted.
        keeps_changing = cookie.is_sealed or sample.at < rotated_at + NO_EVIDENCE_S
        is_replaced = _is_replaced(cookie, sample) and not keeps_changing
        # The name does not suggest a session, so stronger evidence is needed.
        if not cookie.is_likely:
            return is_replaced and self._has_no_recent_hit
        return is_replaced or sample.asks_for_login or not self._has_ever_worked

    def _diagnose_lost_session(
        self, session: _AppSession, sample: SessionSample
    ) -> RuleFault | None:
        """Return why the cookie of `session` has reached another backend in `sample`.

        Return None if the rules are not to blame, or if the reason is unknown.
        """
        name = session.cookie.name
        if not sample.key:
            if sample.key_cookie is None:
                return self._missing_key_fault(session.cookie)
            # An application that sets the rule's cookie only now has not needed it before.
            is_set_by_meshlb = sample.by is KeySource.COOKIE
            return _not_returned_fault(sample.key_cookie, sample) if is_set_by_meshlb else None
        if sample.key != session.key and name not in self._app_cookie_names:
            return RuleFault(RuleFlaw.KEY_CHANGES if session.key else RuleFlaw.KEY_MISSING)
        has_pin_expired = any(
            sample.at > session.seen_at + rule.ttl_s
            or sample.at > session.began_at + (rule.max_age_s or math.inf)
            for rule in self.rules
            if not rule.is_shared
        )
        return RuleFault(RuleFlaw.EXPIRES_EARLY, name) if has_pin_expired else None

    def _missing_key_fault(self, cookie: SessionCookie) -> RuleFault:
        """Return the fault if an application sets `cookie`, but no rule finds a key."""
        if self._app_cookie_names:
            return RuleFault(RuleFlaw.WRONG_NAME, cookie.name)
        return RuleFault(RuleFlaw.KEY_MISSING)


def _is_replaced(cookie: SessionCookie, sample: SessionSample) -> bool:
    """Return whether the response in `sample` gives the client another value for `cookie`."""
    return any(
        response_cookie.replaces and response_cookie.name == cookie.name
        for response_cookie in sample.given
    )


def _not_returned_fault(cookie: KeyCookie, sample: SessionSample) -> RuleFault:
    flaw = RuleFlaw.CROSS_SITE if sample.is_cross_site else RuleFlaw.NOT_RETURNED
    return RuleFault(cookie.flaw or flaw, cookie.name)
