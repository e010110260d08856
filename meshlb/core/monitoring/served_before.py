"""Tells real failures from scanners' noise, by remembering how each page was served before.

The result is a `Remark`, a tag on a client's outcome, which `outages` then judges. A 404 for
`/cart`, which worked a minute ago, gets the remark `LOST`. A 404 for `/wp-admin`, which never
existed, gets `STRANGER`. Likewise, a redirect or a delay matters only if the page used to have
none.

A page is a method, a host, a path and the names of its parameters. A 404 shows that it is lost only
if it was served with the same parameter values. The connections of a TCP port or a WebSocket route
count as one page. Each process samples up to 16 clients a second at each listener, and the file
`served` in `data_dir` carries the result through a restart.

* A client is ignored if it is refused at a page that was never served, or fails there and calls
  itself a bot. It is also ignored if its address is new, and it alone fails a handshake or login.
* If a single address fails at unknown pages, or a new address fails at one page, that counts only
  once, however long it goes on.
* A served client counts as refused if its response has an unusual symptom: it is a redirect
  (`REDIRECTED`), takes five times as long as usual and more than 0.75 s (`SLOW`), or is
  disconnected within 0.5 s where connections used to last (`BRIEF`).

`ServedBefore.add_remarks` is called once for each monitoring interval (step). It judges each
sample, and then extrapolates the remarks to all clients of the step. A service is a pool or, for
clients that reach no pool, a route or listener. A label set is one combination of listener, route,
pool and backend.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import field
from itertools import islice
from typing import Any, Final
from zlib import crc32

from meshlb.core.monitoring.comparison import is_slow
from meshlb.core.monitoring.outages import DECAY, NOT_FOUND, TrafficScope
from meshlb.outcomes import PROVOKABLE, Blame, ClientSample, Reason, Remark, labels
from meshlb.records import dataclass

TABLE_SIZE_MAX: Final = 4_096
"""The size of each table; the least recently used entry is evicted."""

EVICTED_AT_ONCE: Final = 256
"""How many pages are evicted at once, because choosing them means sorting all."""

FAMILY_MIN: Final = 8
"""The fewest served pages of a family after which all its pages are taken to exist.

A family is the pages that differ only in an id, such as `/item/1` and `/item/2`.
"""

NEW_PAGES_MIN: Final = 10
"""Once this many served pages in a row were new, requests for new pages count as usual."""

ROUTINE_SHARE: Final = 0.15
"""A symptom is normal for a page if it has set in this often, relative to its good responses."""

GOOD_RESPONSES_MAX: Final = 200
"""Above this many good responses, a page's counts are halved, so that its distant past fades."""

SETTLED_S: Final = 3_600.0
SETTLED_IN_OUTAGE_S: Final = 7 * 86_400.0
"""After this long, a page that has not recovered is taken to have been changed on purpose.

The longer time applies while the page's service has an outage.
"""

CROWD_MIN: Final = 8
CERTIFICATE_CROWD_MIN: Final = 3
CROWD_S: Final = 900.0
"""If `CROWD_MIN` addresses fail alike within `CROWD_S`, they are taken for real users.

For errors about certificates, `CERTIFICATE_CROWD_MIN` addresses are enough.
"""

LOOP_MIN: Final = 5
"""A client is in a redirect loop if a step has only redirects for it, this many from one URL."""

SAMPLE_REUSE_S: Final = 5.0
"""How long a service's latest samples are reused for steps that have no samples."""

SERVED: Final = Reason.SERVED.label
REFUSALS: Final = labels(*(each for each in Reason if each.blame is Blame.DOUBTFUL))
"""The outcomes that may be the fault of either side, such as a 404 or a failed handshake."""
LOGINS: Final = labels(Reason.STATUS_401, Reason.LOGIN_REFUSED)
ABOUT_CERTIFICATES: Final = labels(
    *(Reason.OWN_CERT_EXPIRED, Reason.OWN_CERT_REJECTED, Reason.REVOCATION_LIST_MISSING),
    *(Reason.CLIENT_CERT_EXPIRED, Reason.CLIENT_CERT_REVOKED, Reason.CLIENT_CERT_UNTRUSTED),
)

_ANY: Final = 0
"""The checksum of a pseudo-entry, which records that a listener has served any page or address.

In `ServedBefore._pages`, the `good` of this entry counts the new pages that were served in a row.
"""

RowKey = tuple[str, str, str, str, str]
"""The key of a count: (listener, route, pool, backend, outcome)."""

Remarks = tuple[Remark, ...]


@dataclass(slots=True)
class _Page:
    """The history of one page, or of a family of pages that differ only in an id."""

    good: int = 0
    """The number of responses without a symptom (a redirect, a delay or a brief connection)."""
    usual_s: float = 0.0
    """The moving average of the durations of those responses."""
    symptoms: dict[str, int] = field(default_factory=dict)
    """How often each symptom, such as `Remark.SLOW`, has set in."""
    pool: str = ""
    worse_since: float | None = None
    """When the first symptom or refusal since the last good response came; None if none did."""

    def add_good(self, took_s: float = 0.0, times: int = 1) -> None:
        self.good = self.good + times
        self.worse_since = None
        # This is a plain mean over the first responses, and then an exponential one.
        self.usual_s += (took_s - self.usual_s) * max(1 / self.good, 1 - DECAY)
        while self.good > GOOD_RESPONSES_MAX:
            self.good //= 2
            self.symptoms = {symptom: count // 2 for symptom, count in self.symptoms.items()}

    def add_symptom(self, symptom: Remark, now: float, *, learns: bool, times: int = 1) -> bool:
        """Add a response with a symptom, and return whether that is unusual for this page.

        If `learns` is False, as during an outage, the symptom does not become part of the page's
        history.
        """
        # A run of symptoms counts once, unless the page has never had a good response.
        if learns and (self.worse_since is None or not self.good):
            self.symptoms[symptom] = min(GOOD_RESPONSES_MAX, self.symptoms.get(symptom, 0) + times)
        if self.worse_since is None:
            self.worse_since = now
        # The first onset is not counted, so that it cannot make itself usual.
        return self.symptoms.get(symptom, 1) - 1 < ROUTINE_SHARE * self.good


@dataclass(slots=True)
class _Streak:
    """A run of one kind of trouble at a service, all from a single client address."""

    address: int
    since: float
    page: int = 0
    """The checksum of the known page that this address has requested; 0 if there is none."""


def _redirect_loops(samples: Iterable[ClientSample]) -> set[tuple[str, int]]:
    """Return the (pool, address) pairs of the clients that are in a redirect loop."""
    redirects = Counter[tuple[str, int, int, int]]()
    not_redirected = set()
    for sample in samples:
        if sample.redirects:
            redirects[sample.pool, sample.address, sample.page, sample.query] += 1
        else:
            not_redirected.add((sample.pool, sample.address))
    return {key[:2] for key, count in redirects.items() if count >= LOOP_MIN} - not_redirected


def _lru_entry(table: OrderedDict[Any, Any], key: object, default: Any) -> Any:
    """Return the entry for `key` in an LRU table, inserting `default` if there is none."""
    value = table.setdefault(key, default)
    table.move_to_end(key)
    if len(table) > TABLE_SIZE_MAX:
        table.popitem(last=False)
    return value


class ServedBefore:
    """The pages and client addresses that the listeners of one node have served."""

    def __init__(self) -> None:
        self._pages = OrderedDict[tuple[str, int], _Page]()
        """The history of each page and family, by listener and checksum."""
        self._addresses = OrderedDict[tuple[str, int], None]()
        """The client addresses that were served, by listener and checksum."""
        self._queries = OrderedDict[tuple[int, int], None]()
        """The (page, query) checksums that were served."""
        self._affected = OrderedDict[tuple[str, str, int], dict[int, float]]()
        """By (listener, outcome, page): when each client address last had that outcome."""
        self._unusual_symptoms = OrderedDict[TrafficScope, set[Remark]]()
        """The symptoms that are unusual at each service, since its last good response."""
        self._service_addresses = OrderedDict[TrafficScope, set[int]]()
        """Up to two addresses that each service has served, which shows whether it has several."""
        self._streaks = OrderedDict[tuple[TrafficScope, str], _Streak]()
        """The current run of trouble from a single address, by service and kind of trouble."""
        self._latest_remarks: dict[tuple[TrafficScope, str], tuple[float, list[Remarks]]] = {}
        """By (service, outcome): the time and the remarks of the latest samples; see
        `SAMPLE_REUSE_S`.
        """
        self._in_outage: Collection[TrafficScope] = ()
        self._now = 0.0

    def add_remarks(
        self,
        counts: Mapping[RowKey, int],
        samples: Collection[tuple[str, ClientSample]],
        now: float,
        *,
        in_outage: Collection[TrafficScope] = (),
        false_claims: Collection[str] = (),
    ) -> Counter[RowKey]:
        """Return the `counts` of one step, with remarks added to their outcomes (`served:slow`).

        Args:
            counts: the clients by row. A row with the outcome `Remark.BRIEF` counts some of the
                served clients a second time.
            samples: some of these clients, each with its listener; they stand for the others.
            in_outage: the services whose present state must not become their usual one.
            false_claims: the outcomes in which clients claim what the node knows to be false, such
                as that its valid certificate has expired.
        """
        self._now = now
        self._in_outage = in_outage

        by_row = defaultdict(list)
        by_service = defaultdict(list)
        looping = _redirect_loops(sample for _, sample in samples)
        for listener, sample in samples:
            label_set = TrafficScope("", listener, sample.route, sample.pool, sample.backend)
            if sample.outcome == SERVED:
                is_looping = (sample.pool, sample.address) in looping
                remarks = self._judge_served(label_set, sample, is_looping=is_looping)
            elif sample.outcome in REFUSALS:
                remarks = self._judge_refused(
                    label_set, sample, is_false_claim=sample.outcome in false_claims
                )
                if Remark.STRANGER not in remarks and self._is_outlier(
                    label_set, sample, sample.outcome
                ):
                    remarks = (Remark.STRANGER,)
                elif sample.wants_image and sample.outcome in NOT_FOUND:
                    remarks += (Remark.IMAGE,)
            elif sample.outcome in PROVOKABLE:
                # An odd request can cause these failures, such as a 500, even at a healthy backend.
                is_outlier = self._is_outlier(label_set, sample, sample.outcome)
                remarks = (Remark.STRANGER,) if is_outlier else ()
            else:
                continue
            by_row[label_set, sample.outcome].append(remarks)
            by_service[label_set.service, sample.outcome].append(remarks)

        self._latest_remarks = {
            key: latest
            for key, latest in self._latest_remarks.items()
            if now - latest[0] < SAMPLE_REUSE_S
        }
        self._latest_remarks |= {key: (now, judged) for key, judged in by_service.items()}
        return self._extrapolate(counts, by_row, false_claims)

    def _extrapolate(
        self,
        counts: Mapping[RowKey, int],
        by_row: Mapping[tuple[TrafficScope, str], list[Remarks]],
        false_claims: Collection[str],
    ) -> Counter[RowKey]:
        """Divide the clients of each row evenly among the remarks of its samples."""
        tagged = Counter[RowKey]()
        now = self._now
        for key, count in counts.items():
            label_set = TrafficScope("", *key[:4])
            outcome = key[4]
            remaining = count
            if outcome == Remark.BRIEF:
                continue  # These clients are handled with their row of served clients.

            # A row without samples of its own uses the latest ones of its service.
            _, service_remarks = self._latest_remarks.get((label_set.service, outcome), (now, []))
            sample_remarks = by_row.get((label_set, outcome), service_remarks)
            if outcome == SERVED:
                _lru_entry(self._addresses, (label_set.listener, _ANY), None)
                brief = min(count, counts.get((*key[:4], Remark.BRIEF), 0))
                if (brief or not sample_remarks) and self._judge_brief_connections(
                    label_set, count - brief, brief
                ):
                    tagged[*key[:4], f"{SERVED}:{Remark.BRIEF}"] = brief
                    remaining = count - brief

            if not sample_remarks:
                sample_remarks = [(Remark.STRANGER,) if outcome in false_claims else ()]
            for index, remarks in enumerate(sample_remarks):
                # Adding `index` spreads the remainder of the division.
                clients = (remaining + index) // len(sample_remarks)
                tagged[*key[:4], ":".join((outcome, *remarks))] += clients
        return +tagged  # The plus drops the counts of 0.

    def _known_page(self, label_set: TrafficScope, checksum: int) -> _Page | None:
        """Return a page's history; None if it is unknown, or has been worse for `SETTLED_S`."""
        page = self._pages.get((label_set.listener, checksum))
        settled_s = SETTLED_IN_OUTAGE_S if label_set.service in self._in_outage else SETTLED_S
        if page and page.worse_since is not None and self._now - page.worse_since > settled_s:
            del self._pages[label_set.listener, checksum]
            self._unusual_symptoms.pop(label_set.service, None)
            return None
        return page and self._touch(label_set, checksum)

    def _touch(self, label_set: TrafficScope, checksum: int) -> _Page:
        """Return a page's history, which is created if necessary, and mark it as recently used."""
        page = self._pages.setdefault((label_set.listener, checksum), _Page(pool=label_set.pool))
        self._pages.move_to_end((label_set.listener, checksum))
        if len(self._pages) > TABLE_SIZE_MAX:
            self._evict_pages()
        return page

    def _evict_pages(self) -> None:
        """Evict the oldest pages of the largest pools, so that quiet pools keep theirs."""
        sizes = Counter[str]()
        ranks = {}
        # A page's rank is its position within its pool, from the most recently used.
        for key, page in reversed(self._pages.items()):
            sizes[page.pool] += 1
            ranks[key] = sizes[page.pool]
        for key in sorted(ranks, key=ranks.__getitem__)[-EVICTED_AT_ONCE:]:
            del self._pages[key]

    def _family(self, label_set: TrafficScope, sample: ClientSample) -> _Page | None:
        """Return the history of the sample's family, if enough of its pages were served."""
        family = self._known_page(label_set, sample.family)
        return family if family and family.good >= FAMILY_MIN else None

    def _judge_brief_connections(
        self, label_set: TrafficScope, long_lived: int, brief: int
    ) -> bool:
        """Count long-lived and brief connections; return whether the brief ones are unusual."""
        # All connections of a pool and route count as one page.
        checksum = crc32(f"{label_set.pool}/{label_set.route}".encode())
        page = self._known_page(label_set, checksum) or self._touch(label_set, checksum)
        if long_lived:
            page.add_good(times=long_lived)
        learns = label_set.service not in self._in_outage
        times = max(1, min(long_lived, brief))
        return brief > 0 and page.add_symptom(Remark.BRIEF, self._now, learns=learns, times=times)

    def _is_outlier(self, label_set: TrafficScope, sample: ClientSample, problem: str) -> bool:
        """Return whether to ignore a sample, because a single odd client repeats its `problem`.

        The first step of such a run counts, and the later ones are ignored. But an address may
        stand for many clients. So it is not ignored if no other address was served, if it was
        served before and now fails at a usual page, or if it fails at several pages that were
        served.

        A crawler has many addresses, and does not count at all at pages that were never served.
        """
        if not sample.page:  # The client has sent no request.
            return False
        page = self._known_page(label_set, sample.page) or self._family(label_set, sample)
        served_page = sample.page if page and page.good else 0
        listener_wide = self._pages.get((label_set.listener, _ANY))
        is_usual_page = served_page or (listener_wide and listener_wide.good >= NEW_PAGES_MIN)
        if sample.is_crawler and not is_usual_page and label_set.service in self._service_addresses:
            return True

        key = (label_set.service, problem)
        new_streak = _Streak(sample.address, self._now, served_page)
        streak: _Streak = _lru_entry(self._streaks, key, new_streak)
        streak.page = streak.page or served_page
        # Another address, or a second page that used to work, begins a new run.
        if streak.address != sample.address or served_page not in (0, streak.page):
            streak = self._streaks[key] = new_streak
        return (
            streak.since < self._now
            and any(
                address != sample.address
                for address in self._service_addresses.get(label_set.service, ())
            )
            and not (is_usual_page and (label_set.listener, sample.address) in self._addresses)
        )

    def _judge_served(
        self, label_set: TrafficScope, sample: ClientSample, *, is_looping: bool
    ) -> Remarks:
        """Learn from a served client; return remarks if its redirect or delay is unusual.

        `is_looping` says that the client is in a redirect loop.
        """
        exact_page = self._known_page(label_set, sample.page)
        took_s = sample.took_ms / 1000
        page = exact_page or self._family(label_set, sample)
        unusual_symptoms = _lru_entry(self._unusual_symptoms, label_set.service, set())
        symptom = Remark.REDIRECTED if sample.redirects else None
        # A new page has no past, so it is judged like the latest page that has one.
        can_judge_speed = page.good if page else Remark.SLOW in unusual_symptoms
        if can_judge_speed and not symptom and is_slow(took_s, page.usual_s if page else 0.0):
            symptom = Remark.SLOW

        # Count the new pages that were served in a row; see `_ANY`.
        self._touch(label_set, _ANY).add_good()
        if page and page.good:
            self._touch(label_set, _ANY).good = 0

        if symptom is None:
            unusual_symptoms.clear()
            self._touch(label_set, sample.page).add_good(took_s)
            if exact_page is None:  # A family counts each of its pages once.
                self._touch(label_set, sample.family).add_good(took_s)
            _lru_entry(self._addresses, (label_set.listener, sample.address), None)
            if len(users := _lru_entry(self._service_addresses, label_set.service, set())) <= 1:
                users.add(sample.address)
            if sample.query:
                _lru_entry(self._queries, (sample.page, sample.query), None)
            return ()

        # Decide whether the symptom is unusual. A new page has no history to go by, but a redirect
        # loop there is unusual if its pool has served clients before.
        is_new_page = not page or (not page.good and page.symptoms.get(symptom, 0) < LOOP_MIN)
        if (
            is_looping
            and is_new_page
            and label_set.pool
            and label_set.service in self._service_addresses
        ):
            unusual_symptoms.add(symptom)
        if page or symptom not in unusual_symptoms:
            page = page or self._touch(label_set, sample.page)
            if page.add_symptom(
                symptom, self._now, learns=label_set.service not in self._in_outage
            ):
                unusual_symptoms.add(symptom)
        if symptom not in unusual_symptoms:
            return ()

        # The symptom is unusual, so add how strong the evidence against the service is.
        if self._is_outlier(label_set, sample, symptom):
            return (Remark.STRANGER,)
        if symptom is Remark.SLOW:
            return symptom, Remark.LOST
        if self._count_affected(label_set, sample) >= CROWD_MIN:
            return symptom, Remark.CROWD
        is_lost = (
            is_looping
            or (page and page.good)
            or (label_set.listener, sample.address) in self._addresses
        )
        return (symptom, Remark.LOST) if is_lost else (symptom,)

    def _judge_refused(
        self, label_set: TrafficScope, sample: ClientSample, *, is_false_claim: bool
    ) -> Remarks:
        """Return the remarks on a refused client.

        `is_false_claim` says that it claims what the node knows to be false, such as that the
        node's valid certificate has expired.
        """
        outcome = sample.outcome
        has_pages = (label_set.listener, _ANY) in self._pages
        page = self._known_page(label_set, sample.page) if sample.page else None
        if sample.page and has_pages and not (page or self._family(label_set, sample)):
            # The page was never served, which suggests a scanner. But a backend has to respond
            # even to an unknown page, and at some listeners all pages are new.
            is_unanswered = outcome == Reason.GAVE_UP.label
            are_all_new = (
                self._touch(label_set, _ANY).good >= NEW_PAGES_MIN and outcome not in NOT_FOUND
            )
            return () if is_unanswered or are_all_new else (Remark.STRANGER,)
        if (
            outcome in NOT_FOUND
            and sample.query
            and (sample.page, sample.query) not in self._queries
        ):
            page = None  # Like an id in the path, a value may name something that never existed.
        if page and page.worse_since is None:
            page.worse_since = self._now

        affected_count = self._count_affected(label_set, sample)
        has_served = (label_set.listener, _ANY) in self._addresses
        if outcome in ABOUT_CERTIFICATES and affected_count >= CERTIFICATE_CROWD_MIN:
            return (Remark.CROWD,)
        if affected_count >= CROWD_MIN and (page or not has_served):
            return (Remark.CROWD,)

        is_known_address = (label_set.listener, sample.address) in self._addresses
        is_login_or_tls = not sample.page or outcome == Reason.LOGIN_REFUSED.label
        # Served addresses are learned only from HTTP requests, hence the test of `has_pages`.
        is_lone_new_address = (
            has_pages and has_served and affected_count == 1 and not is_known_address
        )
        if is_false_claim or (is_login_or_tls and is_lone_new_address):
            return (Remark.STRANGER,)
        is_lost = page and (outcome in NOT_FOUND or (is_known_address and outcome not in LOGINS))
        return (Remark.LOST,) if is_lost else ()

    def _count_affected(self, label_set: TrafficScope, sample: ClientSample) -> int:
        """Record the sample; return how many addresses have lately had its outcome at its page."""
        affected = _lru_entry(self._affected, (label_set.listener, sample.outcome, sample.page), {})
        affected[sample.address] = self._now
        if len(affected) > CROWD_MIN:  # More are never needed, so forget the oldest.
            del affected[min(affected, key=affected.get)]
        return sum(self._now - at < CROWD_S for at in affected.values())

    def pack(self) -> list[Any]:
        """Return the pages as plain values, for the node's next start; addresses are left out."""
        return [
            [*key, page.good, round(page.usual_s, 3), dict(page.symptoms), page.pool]
            for key, page in self._pages.items()
        ]

    def restore(self, packed: Sequence[Any]) -> None:
        """Load the pages that `pack` has returned."""
        for listener, checksum, good, usual_s, symptoms, pool in islice(packed, TABLE_SIZE_MAX):
            self._pages[listener, checksum] = _Page(int(good), float(usual_s), dict(symptoms), pool)
