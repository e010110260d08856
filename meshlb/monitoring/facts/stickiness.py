"""Knows how well the sessions of each sticky pool stick.

`SessionFigures` shares recent counts of known, new and moved sessions among the members.
`RuleChecks` samples this node's requests to find faulty sticky rules, such as a wrong cookie name.

A TCP connection, a WebSocket or a UDP flow counts as one request. Pins that expire, are unpinned or
lose after a partition do not count as moves.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import BackendReports, Until
from meshlb.core.affinity.json_ids import IdOutcome
from meshlb.core.affinity.rule_check import SILENT_S, RuleCheck, RuleFault
from meshlb.core.affinity.samples import RuleFlaw, SessionSample
from meshlb.model import BackendName, NodeName, PoolName
from meshlb.monitoring.facts.response_statistics import WINDOW_S
from meshlb.upstream.pool import Pool
from meshlb.upstream.session_meter import ARRIVALS, MoveReason
from meshlb.views import SessionsView
from meshlb.wire.limits import NAME_BYTES_MAX
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic

CHECKED_POOLS_MAX: Final = 256
"""The most pools with a check (up to 200 kB each); the idlest one without a fault is evicted."""

_COUNT_MAX: Final = 2**53
_COUNTED: Final = frozenset((*ARRIVALS, *MoveReason))


class SessionsReport(NamedTuple):
    """One page of a member's counts; the page with `is_first` replaces its earlier report."""

    is_first: bool
    rows: tuple[tuple[str, str, int], ...]
    """Rows of a pool, one of `ARRIVALS` or a `MoveReason`, and a count."""


SESSIONS: Final = Topic("sessions", SessionsReport, in_lockdown=True)


class SessionFigures:
    """Recent counts of known, new and moved sessions, from all nodes."""

    def __init__(self, mesh: Mesh, totals: Callable[[], Counter[str]]) -> None:
        """`totals` returns `ProxyCounters.sessions` for all processes of this node."""
        self._mesh = mesh
        self._totals = totals
        self._snapshots = deque([(-math.inf, Counter[str]())], maxlen=2)
        self._last_sent: Counter[str] | None = Counter()
        self._reports = BackendReports[int](
            mesh, SESSIONS, self._receive, Until.GONE, greet=self._greet
        )

    def step(self, now: float) -> None:
        """Begin the next period if it is time, and tell the members of a change."""
        if now - self._snapshots[-1][0] >= WINDOW_S:
            self._snapshots.append((now, self._totals().copy()))
        if self._mesh.others() and (here := self._here()) != self._last_sent:
            self._last_sent = here
            rows = ((*key.partition("/")[::2], count) for key, count in here.items())
            pages = (SessionsReport(not at, page) for at, page in enumerate(paginate(rows)))
            self._mesh.best_effort.post(SESSIONS, *pages)

    def views(self, pools: Iterable[Pool]) -> dict[str, SessionsView]:
        """Return the figures of those `pools` that are sticky."""
        if not (sticky := [pool.name for pool in pools if pool.rules]):
            return {}
        counts = self._here()
        for rows in self._reports.latest().values():
            counts.update({"/".join(names): count for names, count in rows.items()})
        return {
            pool: SessionsView(
                **{name: counts[f"{pool}/{name}"] for name in ARRIVALS},
                moved={why.value: n for why in MoveReason if (n := counts[f"{pool}/{why}"])},
            )
            for pool in sticky
        }

    def duplicate_ids(self) -> dict[str, int]:
        """Return by pool how many ids this node has lately got from a second backend."""
        suffix = f"/{IdOutcome.DUPLICATE}"
        return {
            key.removesuffix(suffix): n for key, n in self._here().items() if key.endswith(suffix)
        }

    def _here(self) -> Counter[str]:
        return self._totals() - self._snapshots[0][1]

    def _greet(self, member: NodeName) -> None:
        self._last_sent = None

    def _receive(self, sender: NodeName, page: SessionsReport) -> None:
        if not all(
            len(pool) <= NAME_BYTES_MAX and 0 <= n <= _COUNT_MAX for pool, _, n in page.rows
        ):
            raise ValueError("the report of sessions is malformed")
        rows = {(PoolName(p), BackendName(what)): n for p, what, n in page.rows if what in _COUNTED}
        self._reports.patch(sender, rows, is_first=page.is_first)


class RuleChecks:
    """Keeps a `RuleCheck`, which looks for a faulty sticky rule, for each sampled pool."""

    def __init__(self, inherited: Iterable[Sequence[str]] = ()) -> None:
        """`inherited` is the result of `pack` in the process before an upgrade."""
        self._checks: dict[str, RuleCheck] = {}
        self._inherited = {
            pool: RuleFault(RuleFlaw(flaw), cookie)
            for pool, flaw, cookie, *_ in inherited
            if flaw in list(RuleFlaw)
        }

    def step(
        self, samples: Iterable[SessionSample], pools: Mapping[PoolName, Pool], now: float
    ) -> None:
        """Judge new `samples`. A pool whose rules have changed begins without evidence."""
        for name in [name for name in self._inherited if name in pools]:
            fault = self._inherited.pop(name)
            self._checks[name] = RuleCheck(pools[PoolName(name)].rules, now, fault)
        sampled = set()
        for sample in samples:
            pool = pools.get(PoolName(sample.pool))
            if pool is not None and any(rule.cookie.begins_sessions for rule in pool.rules):
                self._check_of(pool, now).add(sample)
                sampled.add(sample.pool)
        for name, check in list(self._checks.items()):
            pool = pools.get(PoolName(name))
            is_current = pool is not None and pool.rules and pool.rules == check.rules
            if not is_current or now > check.sampled_at + SILENT_S:
                del self._checks[name]
            elif check.fault is not None or name in sampled:
                check.judge(now)

    def _check_of(self, pool: Pool, now: float) -> RuleCheck:
        checks = self._checks
        check = checks.pop(pool.name, None) or RuleCheck(pool.rules, now)
        if len(checks) >= CHECKED_POOLS_MAX:
            del checks[min(checks, key=lambda name: checks[name].fault is not None)]
        checks[pool.name] = check
        return check

    def suspicious(self, now: float) -> tuple[PoolName, ...]:
        """Return the pools that should be sampled more often."""
        return tuple(PoolName(pool) for pool, it in self._checks.items() if it.is_suspicious(now))

    def failing(self) -> dict[str, RuleCheck]:
        """Return the checks that have found a fault, by pool."""
        return {pool: check for pool, check in self._checks.items() if check.fault is not None}

    def pack(self) -> list[tuple[str, str, str]]:
        """Return the faults for the next process."""
        faults = self._inherited | {pool: it.fault for pool, it in self._checks.items() if it.fault}
        return [(pool, flaw.value, cookie) for pool, (flaw, cookie) in faults.items()]
