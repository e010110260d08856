"""Judges by samples of a pool's exchanges whether its sticky rules work, and if not, why.

Suppose a rule names the cookie `JSESSIONID`, but the application sets `PHPSESSID`: users lose their
sessions, and no request fails. Few sticky requests prove nothing, because crawlers have no
sessions. Evidence is only:

- a cookie that one backend has set reaches another one, because no rule has recognised it;
- browsers repeatedly get a rule's cookie in a form that they do not send back;
- clients at several addresses keep coming, and no session is ever recognised;
- clients bring a cookie of the old proxy that names no backend;
- a proxy that is not trusted brings many clients under its one address.

Each session or address counts once (as one *witness*), however many requests it sends.

The failures must come from three addresses. One private address is enough, as it may be a proxy in
front, unless sessions have stuck at three others within a day. A cookie that changes with each
response, as in Laravel and Rails, counts as lost only if its client is redirected or refused, or if
the rule has not worked since the node started. TCP, UDP and WebSockets have figures, but raise no
warning. At a busy site, samples may miss a fault that affects only some sessions.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from meshlb.bounded import cache_key, keep_newest
from meshlb.core.affinity.samples import KeyCookie, RuleFlaw, SessionCookie, SessionSample
from meshlb.core.affinity.session_key import KeyRule
from meshlb.model import KeySource

FOLLOWED_MAX: Final = 256
"""The most cookies, and the most addresses, that are remembered; the oldest ones are forgotten."""

WITNESSES_MAX: Final = 100
WITNESSES_MIN: Final = 3
SHARE_MIN: Final = 0.2
"""A fault is reported once this many, and this share, of the latest 100 witnesses show it."""

RELAYED_MIN: Final = 10
RELAYED_SHARE_MIN: Final = 0.8
"""The thresholds for `SHARED_ADDRESS`; higher, since one office behind a proxy does no harm."""

VISITS_MIN: Final = 4
"""After this many requests without a known session, an address counts as a returning client."""

SESSION_S: Final = 20 * 60.0
"""Applications keep idle sessions at least this long; an older one may have ended anyway."""

EVIDENCE_S: Final = 3_600.0
"""How long a witness counts, which is enough at a site with one request a minute."""

WELL_S: Final = 60.0
WELL_SAMPLES: Final = 10
"""A fault ends after this time and this many known sessions without new evidence."""

SILENT_S: Final = 24 * 3_600.0
"""A fault also ends after this long without evidence; a mere quiet night must not end it."""


class RuleFault(NamedTuple):
    """Why the sessions of a pool do not stick, and the cookie that shows it, if there is one."""

    flaw: RuleFlaw
    cookie: str = ""


class _AppSession(NamedTuple):
    cookie: SessionCookie
    backend: str
    key: int
    began_at: float
    seen_at: float


class _Witness(NamedTuple):
    at: float
    address: int
    may_be_proxy: bool
    fault: RuleFault | None


class RuleCheck:
    """The evidence about the rules of one pool."""

    def __init__(
        self, rules: Sequence[KeyRule], now: float, fault: RuleFault | None = None
    ) -> None:
        """Begin without evidence; `fault` is one that an earlier process has found."""
        self.rules, self.fault, self.sampled_at = rules, fault, now
        self._app_cookies = {rule.name for rule in rules if rule.by is KeySource.APP_COOKIE}
        self._of_rooms: set[KeySource | None] = {r.by for r in rules if not r.identifies_client}
        """The sources of keys for rooms or pages, of which a client may use many, or none."""
        if rules and not any(rule.identifies_client for rule in rules):
            self._of_rooms.add(None)
        self._sessions: dict[int, _AppSession] = {}
        self._visits: dict[int, tuple[float, int]] = {}
        self._flawed: dict[int, int] = {}
        """Hash of value -> hash of attributes, for cookies that browsers should not send back."""
        self._proven: set[int] = set()
        """The attributes that suit at least some clients."""
        self._renewed_at: dict[str, float] = {}
        """By cookie name: when the backend that had set a value last replaced it once more."""
        self._served_at: dict[int, float] = {}
        """When each address last had a known session."""
        self._witnesses: dict[int, _Witness] = {}
        self._known_at, self._failed_at, self._known_since = -math.inf, now, 0

    def add(self, sample: SessionSample) -> None:
        """Take the next sample."""
        self.sampled_at = now = sample.at
        if sample.relayed_for:
            self._testify(sample, sample.relayed_for, RuleFault(RuleFlaw.SHARED_ADDRESS))
        elif sample.stray_cookie:
            # The client's next request has a known session, which must not replace this witness.
            witness = hash((sample.address, sample.sent))
            self._testify(sample, witness, RuleFault(RuleFlaw.UNKNOWN_SERVER, sample.stray_cookie))
        elif sample.by in self._of_rooms:
            self._known_since += sample.is_known
            return
        elif sample.is_known:
            self._known_at, self._known_since = now, self._known_since + 1
            keep_newest(self._served_at, sample.address, now, FOLLOWED_MAX)
            self._testify(sample, sample.key, None)
        else:
            self._check_newcomer(sample)
        for value in sample.sent:
            if value in self._flawed:
                cache_key(self._proven, self._flawed.pop(value), FOLLOWED_MAX)
            if (session := self._sessions.get(value)) and now < session.seen_at + SESSION_S:
                self._check_return(session, sample)
        for cookie in sample.given:
            if cookie.value not in sample.sent:  # Some applications repeat whatever they get.
                session = _AppSession(cookie, sample.backend, sample.key, now, now)
                keep_newest(self._sessions, cookie.value, session, FOLLOWED_MAX)

    def judge(self, now: float) -> None:
        """Bring `fault` up to date."""
        if self.fault is not None:
            well_s = SESSION_S if self.fault.flaw is RuleFlaw.EXPIRES_EARLY else WELL_S
            if now > self._failed_at + (well_s if self._known_since >= WELL_SAMPLES else SILENT_S):
                self.fault = None
                self._witnesses.clear()
        if (fault := self._supported(now)) is not None:
            self.fault = fault

    def _supported(self, now: float) -> RuleFault | None:
        witnesses = [it for it in self._witnesses.values() if now < it.at + EVIDENCE_S]
        faults = Counter(it.fault for it in witnesses)
        for fault, count in faults.most_common():
            is_relay = fault is not None and fault.flaw is RuleFlaw.SHARED_ADDRESS
            least = RELAYED_MIN if is_relay else WITNESSES_MIN
            share = RELAYED_SHARE_MIN if is_relay else SHARE_MIN
            if fault is None or count < max(least, share * faults.total()):
                continue
            if is_relay or self._are_many([it for it in witnesses if it.fault == fault], now):
                return fault
        return None

    def _are_many(self, witnesses: Sequence[_Witness], now: float) -> bool:
        """Return whether `witnesses` have several addresses, or that of the site's own proxy.

        One client can begin any number of sessions, and lose them through its own fault.
        """
        failed = {it.address for it in witnesses}
        if len(failed) >= WITNESSES_MIN:
            return True
        served = {address for address, at in self._served_at.items() if now < at + SILENT_S}
        return len(served - failed) < WITNESSES_MIN <= sum(it.may_be_proxy for it in witnesses)

    def _testify(self, sample: SessionSample, witness: int, fault: RuleFault | None) -> None:
        now = sample.at
        seen = _Witness(now, sample.address, sample.may_be_proxy, fault)
        keep_newest(self._witnesses, witness, seen, WITNESSES_MAX)
        # A few odd clients must not keep up a fault that they could not have raised.
        if fault is not None and (self.fault is None or self._supported(now)):
            self._failed_at, self._known_since = now, 0

    @property
    def _knows_nobody(self) -> bool:
        return self.sampled_at > self._known_at + EVIDENCE_S

    @property
    def _has_ever_worked(self) -> bool:
        return self._known_at > -math.inf or bool(self._proven)

    def _check_newcomer(self, sample: SessionSample) -> None:
        """Collect evidence from a request without a known session."""
        seen_at, visits = self._visits.get(sample.address, (-math.inf, 0))
        visits = visits + 1 if sample.at < seen_at + SESSION_S else 1
        keep_newest(self._visits, sample.address, (sample.at, visits), FOLLOWED_MAX)
        is_back = visits >= VISITS_MIN
        if sample.key and sample.by not in (KeySource.COOKIE, KeySource.APP_COOKIE):
            if is_back and self._knows_nobody and sample.by is not KeySource.SOURCE_IP:
                self._testify(sample, sample.address, RuleFault(RuleFlaw.KEY_CHANGES))
        elif sample.key_cookie is not None:
            self._check_key_cookie(sample.key_cookie, sample, is_back=is_back)
        elif sample.by is None and self._knows_nobody:
            for cookie in sample.given:  # The first value may have passed another node.
                if cookie.replaces and cookie.is_likely and self._matters(cookie, sample):
                    self._testify(sample, sample.address, self._without_key(cookie))

    def _check_key_cookie(self, cookie: KeyCookie, sample: SessionSample, *, is_back: bool) -> None:
        is_witness = is_back and sample.is_browser and not sample.key
        if cookie.flaw is None:
            cache_key(self._proven, cookie.attributes, FOLLOWED_MAX)
            # At night, the only clients may be crawlers that pose as browsers.
            if is_witness and sample.follows_page and sample.at > self._known_at + SILENT_S:
                self._testify(sample, sample.address, _not_returned(cookie, sample))
        elif cookie.attributes not in self._proven:
            keep_newest(self._flawed, cookie.value, cookie.attributes, FOLLOWED_MAX)
            if is_witness:
                self._testify(sample, cookie.value, RuleFault(cookie.flaw, cookie.name))

    def _check_return(self, session: _AppSession, sample: SessionSample) -> None:
        """Check whether a cookie that a backend has set has come back to the same backend."""
        backend = sample.backend if sample.is_known else session.backend
        cookie = session.cookie
        if sample.backend == session.backend and cookie.replaces and _is_replaced(cookie, sample):
            keep_newest(self._renewed_at, cookie.name, sample.at, FOLLOWED_MAX)
        is_lost = sample.backend != backend and self._matters(session.cookie, sample)
        if is_lost and (fault := self._explain(session, sample)) is not None:
            self._testify(sample, session.cookie.value, fault)
        session = session._replace(backend=backend, key=sample.key, seen_at=sample.at)
        keep_newest(self._sessions, session.cookie.value, session, FOLLOWED_MAX)

    def _matters(self, cookie: SessionCookie, sample: SessionSample) -> bool:
        """Return whether `cookie` seems to need its backend; many work with any."""
        # Laravel and Rails set a new value in each response, although the session goes on.
        renewed_at = self._renewed_at.get(cookie.name, -math.inf)
        keeps_changing = cookie.is_sealed or sample.at < renewed_at + SILENT_S
        is_replaced = _is_replaced(cookie, sample) and not keeps_changing
        if not cookie.is_likely:
            return is_replaced and self._knows_nobody
        return is_replaced or sample.asks_for_login or not self._has_ever_worked

    def _explain(self, session: _AppSession, sample: SessionSample) -> RuleFault | None:
        name = session.cookie.name
        if not sample.key:
            if sample.key_cookie is None:
                return self._without_key(session.cookie)
            # An application that sets the rule's cookie only now has not needed it before.
            is_own = sample.by is KeySource.COOKIE
            return _not_returned(sample.key_cookie, sample) if is_own else None
        if sample.key != session.key and name not in self._app_cookies:
            return RuleFault(RuleFlaw.KEY_CHANGES if session.key else RuleFlaw.KEY_MISSING)
        has_expired = any(
            sample.at > session.seen_at + rule.ttl_s
            or sample.at > session.began_at + (rule.max_age_s or math.inf)
            for rule in self.rules
            if not rule.is_shared
        )
        return RuleFault(RuleFlaw.EXPIRES_EARLY, name) if has_expired else None

    def _without_key(self, cookie: SessionCookie) -> RuleFault:
        if self._app_cookies:
            return RuleFault(RuleFlaw.WRONG_NAME, cookie.name)
        return RuleFault(RuleFlaw.KEY_MISSING)


def _is_replaced(cookie: SessionCookie, sample: SessionSample) -> bool:
    return any(each.replaces and each.name == cookie.name for each in sample.given)


def _not_returned(cookie: KeyCookie, sample: SessionSample) -> RuleFault:
    flaw = RuleFlaw.CROSS_SITE if sample.is_cross_site else RuleFlaw.NOT_RETURNED
    return RuleFault(cookie.flaw or flaw, cookie.name)
