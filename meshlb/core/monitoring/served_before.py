"""Tells real failures from scanners' noise, by remembering how each page was served before.

A 404 for `/cart`, which worked a minute ago, gets the remark `LOST`. A 404 for `/wp-admin`, which
never existed, gets `STRANGER`. Likewise, a redirect or a delay matters only if the page had none.
`outages` judges the result. The connections of a TCP port or a WebSocket route count as one page.

A page is a method, a host, a path and the names of its parameters. A 404 shows that it is lost only
if it was served with the same parameter values. Each process samples up to 16 clients a second at
each listener, and the file `served` in `data_dir` carries the result through a restart.

* A client is ignored if it is refused at a page that was never served, or fails there and calls
  itself a bot; or if it alone fails a handshake or login, from an address that is new.
* A single address that fails at unknown pages, or at one page if the address is new, counts as one
  moment's trouble, however long it goes on.
* A client counts as refused if it gets an unusual redirect, waits five times as long as usual and
  more than 0.75 s, or is disconnected within 0.5 s where connections used to last.

`ServedBefore.remarked` is called once for each interval (a *step*). It judges each sample, and then
extrapolates the remarks to all clients of the step. A *service* is a pool, or else a route or
listener. A *family* is the pages that differ only in an id, such as `/item/1` and `/item/2`. A
*symptom* is a sign of trouble in a served response: `REDIRECTED`, `SLOW` or `BRIEF`.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import field
from itertools import islice
from typing import Any, Final
from zlib import crc32

from meshlb.core.monitoring.comparison import is_slow
from meshlb.core.monitoring.outages import DECAY, MISSING, TrafficScope
from meshlb.outcomes import PROVOKABLE, Blame, ClientSample, Reason, Remark, labels
from meshlb.records import dataclass

REMEMBERED_MAX: Final = 4_096
"""The size of each table; the entry that has been unused for longest makes room."""

DROPPED_AT_ONCE: Final = 256
"""How many pages are evicted at once, because choosing them means sorting all."""

FAMILY_MIN: Final = 8
"""Once this many pages were served that differ only in an id, all such pages are taken to exist."""

NEW_PAGES_MIN: Final = 10
"""After this many served pages in a row that were all new, asking for a new page is usual."""

ROUTINE_SHARE: Final = 0.15
"""Redirects or delays are normal for a page if their onsets reach this share of good responses."""

GOOD_MAX: Final = 200
"""Above this many good responses, a page's counts are halved, so that its distant past fades."""

SETTLED_S: Final = 3_600.0
SETTLED_IN_OUTAGE_S: Final = 7 * 86_400.0
"""After this long, a page that has not recovered is taken to have been changed on purpose."""

CROWD_MIN: Final = 8
CERTIFICATE_CROWD_MIN: Final = 3
CROWD_S: Final = 900.0
"""If this many addresses fail alike within this time, they are taken for real users."""

LOOP_MIN: Final = 5
"""A client that gets only redirects in a step, and this many from one URL, is in a loop."""

CARRY_S: Final = 5.0
"""How long a service's latest samples are reused for steps that have no samples."""

SERVED: Final = Reason.SERVED.label
REFUSALS: Final = labels(*(each for each in Reason if each.blame is Blame.DOUBTFUL))
LOGINS: Final = labels(Reason.STATUS_401, Reason.LOGIN_REFUSED)
ABOUT_CERTIFICATES: Final = labels(
    *(Reason.OWN_CERT_EXPIRED, Reason.OWN_CERT_REJECTED, Reason.REVOCATION_LIST_MISSING),
    *(Reason.CLIENT_CERT_EXPIRED, Reason.CLIENT_CERT_REVOKED, Reason.CLIENT_CERT_UNTRUSTED),
)

_ANY: Final = 0
"""The checksum of an entry which says that a listener has served any page, or any address. The
`good` of that page counts the new pages that were served in a row."""

RowKey = tuple[str, str, str, str, str]
"""A listener, a route, a pool, a backend and an outcome."""

Remarks = tuple[Remark, ...]


@dataclass(slots=True)
class _Page:
    """How one page has been served."""

    good: int = 0
    """The number of responses without a symptom; `usual_s` is their smoothed duration."""
    usual_s: float = 0.0
    symptoms: dict[str, int] = field(default_factory=dict)
    """How often each symptom, such as `Remark.SLOW`, has set in."""
    pool: str = ""
    worse_since: float | None = None
    """When the first symptom or refusal since the last good response came."""

    def add_good(self, took_s: float = 0.0, times: int = 1) -> None:
        self.good = self.good + times
        self.worse_since = None
        self.usual_s += (took_s - self.usual_s) * max(1 / self.good, 1 - DECAY)
        while self.good > GOOD_MAX:
            self.good //= 2
            self.symptoms = {symptom: count // 2 for symptom, count in self.symptoms.items()}

    def add_symptom(self, symptom: Remark, now: float, *, learns: bool, times: int = 1) -> bool:
        """Add a response with a symptom, and return whether that is unusual for this page."""
        if learns and (self.worse_since is None or not self.good):
            self.symptoms[symptom] = min(GOOD_MAX, self.symptoms.get(symptom, 0) + times)
        if self.worse_since is None:
            self.worse_since = now
        return self.symptoms.get(symptom, 1) - 1 < ROUTINE_SHARE * self.good


@dataclass(slots=True)
class _Streak:
    """A run of one kind of trouble at a service, all from a single client address."""

    address: int
    since: float
    page: int = 0
    """The checksum of the known page that this address has requested; 0 if there is none."""


def _looping(samples: Iterable[ClientSample]) -> set[tuple[str, int]]:
    """Return the pools and addresses whose redirects lead to nothing but the same redirects."""
    redirects = Counter[tuple[str, int, int, int]]()
    arrived = set()
    for each in samples:
        if each.redirects:
            redirects[each.pool, each.address, each.page, each.query] += 1
        else:
            arrived.add((each.pool, each.address))
    return {key[:2] for key, count in redirects.items() if count >= LOOP_MIN} - arrived


def _lru_entry(table: OrderedDict[Any, Any], key: object, default: Any) -> Any:
    """Return the entry for `key` in an LRU table, inserting `default` if there is none."""
    value = table.setdefault(key, default)
    table.move_to_end(key)
    if len(table) > REMEMBERED_MAX:
        table.popitem(last=False)
    return value


class ServedBefore:
    """What the listeners of one node have served, and to whom."""

    def __init__(self) -> None:
        # Both are by listener and checksum.
        self._pages = OrderedDict[tuple[str, int], _Page]()
        self._addresses = OrderedDict[tuple[str, int], None]()
        self._queries = OrderedDict[tuple[int, int], None]()
        """The (page, query) checksums that were served."""
        self._affected = OrderedDict[tuple[str, str, int], dict[int, float]]()
        """By (listener, outcome, page): when each client address last had that outcome."""
        self._symptoms = OrderedDict[TrafficScope, set[Remark]]()
        self._users = OrderedDict[TrafficScope, set[int]]()
        """Up to two addresses that each service has served."""
        self._streaks = OrderedDict[tuple[TrafficScope, str], _Streak]()
        self._latest: dict[tuple[TrafficScope, str], tuple[float, list[Remarks]]] = {}
        """By (service, outcome): the time and the remarks of the latest samples; see `CARRY_S`."""
        self._in_outage: Collection[TrafficScope] = ()
        self._now = 0.0

    def remarked(
        self,
        counts: Mapping[RowKey, int],
        samples: Collection[tuple[str, ClientSample]],
        now: float,
        *,
        in_outage: Collection[TrafficScope] = (),
        false_claims: Collection[str] = (),
    ) -> Counter[RowKey]:
        """Return the `counts` of one step, with remarks added to their outcomes.

        Args:
            counts: a row with the outcome `Remark.BRIEF` counts some of the served clients again.
            samples: some of these clients, each with its listener; they stand for the others.
            in_outage: the services whose present state must not become their usual one.
            false_claims: the outcomes in which clients claim what the node knows to be false.
        """
        self._now = now
        self._in_outage = in_outage
        by_row = defaultdict(list)
        by_service = defaultdict(list)
        looping = _looping(sample for _, sample in samples)
        for listener, sample in samples:
            label_set = TrafficScope("", listener, sample.route, sample.pool, sample.backend)
            if sample.outcome == SERVED:
                loops = (sample.pool, sample.address) in looping
                remarks = self._judge_served(label_set, sample, loops=loops)
            elif sample.outcome in REFUSALS:
                remarks = self._judge_refused(
                    label_set, sample, lies=sample.outcome in false_claims
                )
                if Remark.STRANGER not in remarks and self._is_outlier(
                    label_set, sample, sample.outcome
                ):
                    remarks = (Remark.STRANGER,)
                elif sample.wants_image and sample.outcome in MISSING:
                    remarks += (Remark.IMAGE,)
            elif sample.outcome in PROVOKABLE:
                remarks = (Remark.STRANGER,) * self._is_outlier(label_set, sample, sample.outcome)
            else:
                continue
            by_row[label_set, sample.outcome].append(remarks)
            by_service[label_set.service, sample.outcome].append(remarks)
        self._latest = {key: it for key, it in self._latest.items() if now - it[0] < CARRY_S}
        self._latest |= {key: (now, each) for key, each in by_service.items()}
        return self._extrapolate(counts, by_row, false_claims)

    def _extrapolate(
        self,
        counts: Mapping[RowKey, int],
        by_row: Mapping[tuple[TrafficScope, str], list[Remarks]],
        false_claims: Collection[str],
    ) -> Counter[RowKey]:
        """Divide the clients of each row evenly among the remarks of its samples."""
        found = Counter[RowKey]()
        now = self._now
        for key, count in counts.items():
            label_set, outcome, rest = TrafficScope("", *key[:4]), key[4], count
            if outcome == Remark.BRIEF:
                continue
            _, of_service = self._latest.get((label_set.service, outcome), (now, []))
            sampled = by_row.get((label_set, outcome), of_service)
            if outcome == SERVED:
                _lru_entry(self._addresses, (label_set.listener, _ANY), None)
                brief = min(count, counts.get((*key[:4], Remark.BRIEF), 0))
                if (brief or not sampled) and self._are_cut_short(label_set, count - brief, brief):
                    found[*key[:4], f"{SERVED}:{Remark.BRIEF}"], rest = brief, count - brief
            sampled = sampled or [(Remark.STRANGER,) * (outcome in false_claims)]
            for index, remarks in enumerate(sampled):
                found[*key[:4], ":".join((outcome, *remarks))] += (rest + index) // len(sampled)
        return +found

    def _known_page(self, label_set: TrafficScope, checksum: int) -> _Page | None:
        """Return a page, unless it was never served, or has been worse for long."""
        page = self._pages.get((label_set.listener, checksum))
        settled_s = SETTLED_IN_OUTAGE_S if label_set.service in self._in_outage else SETTLED_S
        if page and page.worse_since is not None and self._now - page.worse_since > settled_s:
            del self._pages[label_set.listener, checksum]
            self._symptoms.pop(label_set.service, None)
            return None
        return page and self._touch(label_set, checksum)

    def _touch(self, label_set: TrafficScope, checksum: int) -> _Page:
        page = self._pages.setdefault((label_set.listener, checksum), _Page(pool=label_set.pool))
        self._pages.move_to_end((label_set.listener, checksum))
        if len(self._pages) > REMEMBERED_MAX:
            self._drop_pages()
        return page

    def _drop_pages(self) -> None:
        """Drop the oldest pages of the pools that have most, so that quiet pools keep theirs."""
        sizes = Counter[str]()
        ranks = {}
        for key, page in reversed(self._pages.items()):
            sizes[page.pool] += 1
            ranks[key] = sizes[page.pool]
        for key in sorted(ranks, key=ranks.__getitem__)[-DROPPED_AT_ONCE:]:
            del self._pages[key]

    def _family(self, label_set: TrafficScope, sample: ClientSample) -> _Page | None:
        family = self._known_page(label_set, sample.family)
        return family if family and family.good >= FAMILY_MIN else None

    def _are_cut_short(self, label_set: TrafficScope, long_lived: int, brief: int) -> bool:
        """Record how many connections lasted or were brief; return whether brief is unusual."""
        checksum = crc32(f"{label_set.pool}/{label_set.route}".encode())
        page = self._known_page(label_set, checksum) or self._touch(label_set, checksum)
        if long_lived:
            page.add_good(times=long_lived)
        learns = label_set.service not in self._in_outage
        times = max(1, min(long_lived, brief))
        return brief > 0 and page.add_symptom(Remark.BRIEF, self._now, learns=learns, times=times)

    def _is_outlier(self, label_set: TrafficScope, sample: ClientSample, problem: str) -> bool:
        """Return whether one odd client repeats a trouble that no other has; it counts once.

        An address may be many clients. So it is not a stranger if no other one was served, if it
        was served before and now fails at a usual page, or if it fails at several pages that were
        served. A crawler has many addresses, and does not count at all at pages that were never
        served.
        """
        if not sample.page:
            return False
        page = self._known_page(label_set, sample.page) or self._family(label_set, sample)
        known = sample.page if page and page.good else 0
        listener_wide = self._pages.get((label_set.listener, _ANY))
        is_usual = known or (listener_wide and listener_wide.good >= NEW_PAGES_MIN)
        if sample.is_crawler and not is_usual and label_set.service in self._users:
            return True
        key = (label_set.service, problem)
        fresh = _Streak(sample.address, self._now, known)
        streak: _Streak = _lru_entry(self._streaks, key, fresh)
        streak.page = streak.page or known
        if streak.address != sample.address or known not in (0, streak.page):
            streak = self._streaks[key] = fresh
        return (
            streak.since < self._now
            and any(each != sample.address for each in self._users.get(label_set.service, ()))
            and not (is_usual and (label_set.listener, sample.address) in self._addresses)
        )

    def _judge_served(
        self, label_set: TrafficScope, sample: ClientSample, *, loops: bool
    ) -> Remarks:
        """Learn from a served client; return remarks if its redirect or delay is unusual."""
        own = self._known_page(label_set, sample.page)
        took_s = sample.took_ms / 1000
        page = own or self._family(label_set, sample)
        symptoms = _lru_entry(self._symptoms, label_set.service, set())
        symptom = Remark.REDIRECTED if sample.redirects else None
        # A new page has no past, so it is judged like the latest page that has one.
        has_past = page.good if page else Remark.SLOW in symptoms
        if has_past and not symptom and is_slow(took_s, page.usual_s if page else 0.0):
            symptom = Remark.SLOW
        self._touch(label_set, _ANY).add_good()
        if page and page.good:
            self._touch(label_set, _ANY).good = 0
        if symptom is None:
            symptoms.clear()
            self._touch(label_set, sample.page).add_good(took_s)
            if own is None:
                self._touch(label_set, sample.family).add_good(took_s)
            _lru_entry(self._addresses, (label_set.listener, sample.address), None)
            if len(users := _lru_entry(self._users, label_set.service, set())) <= 1:
                users.add(sample.address)
            if sample.query:
                _lru_entry(self._queries, (sample.page, sample.query), None)
            return ()
        is_new = not page or (not page.good and page.symptoms.get(symptom, 0) < LOOP_MIN)
        if loops and is_new and label_set.pool and label_set.service in self._users:
            symptoms.add(symptom)
        if page or symptom not in symptoms:
            page = page or self._touch(label_set, sample.page)
            if page.add_symptom(
                symptom, self._now, learns=label_set.service not in self._in_outage
            ):
                symptoms.add(symptom)
        if symptom not in symptoms:
            return ()
        if self._is_outlier(label_set, sample, symptom):
            return (Remark.STRANGER,)
        if symptom is Remark.SLOW:
            return symptom, Remark.LOST
        if self._count_affected(label_set, sample) >= CROWD_MIN:
            return symptom, Remark.CROWD
        is_lost = (
            loops or (page and page.good) or (label_set.listener, sample.address) in self._addresses
        )
        return (symptom, Remark.LOST) if is_lost else (symptom,)

    def _judge_refused(
        self, label_set: TrafficScope, sample: ClientSample, *, lies: bool
    ) -> Remarks:
        """Return the remarks on a refused client; `lies` means that it made a false claim."""
        outcome = sample.outcome
        has_pages = (label_set.listener, _ANY) in self._pages
        page = self._known_page(label_set, sample.page) if sample.page else None
        if sample.page and has_pages and not (page or self._family(label_set, sample)):
            # A backend has to answer even if it does not have the page.
            is_unanswered = outcome == Reason.GAVE_UP.label
            are_all_new = (
                self._touch(label_set, _ANY).good >= NEW_PAGES_MIN and outcome not in MISSING
            )
            return () if is_unanswered or are_all_new else (Remark.STRANGER,)
        if outcome in MISSING and sample.query and (sample.page, sample.query) not in self._queries:
            page = None  # Like an id in the path, a value may name something that never existed.
        if page and page.worse_since is None:
            page.worse_since = self._now
        affected = self._count_affected(label_set, sample)
        has_served = (label_set.listener, _ANY) in self._addresses
        if outcome in ABOUT_CERTIFICATES and affected >= CERTIFICATE_CROWD_MIN:
            return (Remark.CROWD,)
        if affected >= CROWD_MIN and (page or not has_served):
            return (Remark.CROWD,)
        is_regular = (label_set.listener, sample.address) in self._addresses
        is_login_or_tls = not sample.page or outcome == Reason.LOGIN_REFUSED.label
        # Only requests show which addresses are served.
        is_lone_newcomer = has_pages and has_served and affected == 1 and not is_regular
        if lies or (is_login_or_tls and is_lone_newcomer):
            return (Remark.STRANGER,)
        is_lost = page and (outcome in MISSING or (is_regular and outcome not in LOGINS))
        return (Remark.LOST,) if is_lost else ()

    def _count_affected(self, label_set: TrafficScope, sample: ClientSample) -> int:
        """Add a client; return how many addresses have lately had its outcome at the same page."""
        affected = _lru_entry(self._affected, (label_set.listener, sample.outcome, sample.page), {})
        affected[sample.address] = self._now
        if len(affected) > CROWD_MIN:
            del affected[min(affected, key=affected.get)]
        return sum(self._now - at < CROWD_S for at in affected.values())

    def pack(self) -> list[Any]:
        """Return the pages as plain values, for the node's next start; addresses are left out."""
        return [
            [*key, page.good, round(page.usual_s, 3), dict(page.symptoms), page.pool]
            for key, page in self._pages.items()
        ]

    def restore(self, packed: Sequence[Any]) -> None:
        """Continue with what `pack` has returned."""
        for listener, checksum, good, usual_s, symptoms, pool in islice(packed, REMEMBERED_MAX):
            self._pages[listener, checksum] = _Page(int(good), float(usual_s), dict(symptoms), pool)
