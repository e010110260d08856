"""Measures how well the sessions of each sticky pool stay at their backends.

`SessionStatistics` shares recent counts of known, new and moved sessions among the members.
`RuleChecks` samples this node's requests to find faulty sticky rules, such as a wrong cookie name.

A TCP connection, a WebSocket or a UDP flow counts as one request. It does not count as a move if a
pin expires, is removed, or loses against another pin after a partition.

Spec: protocol/spec/broadcast.md, "Topics".
"""

import math
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from meshlb.cluster.mesh import Mesh
from meshlb.cluster.reports import BackendReports, Until
from meshlb.core.affinity.diagnosis.rule_check import NO_EVIDENCE_S, RuleCheck, RuleFault
from meshlb.core.affinity.diagnosis.samples import RuleFlaw, SessionSample
from meshlb.core.affinity.keys.rule_order import first_bytes_readers
from meshlb.core.affinity.learning.json_ids import IdOutcome
from meshlb.logs.recent_moves import REBALANCED, SPLIT, RecentMoves, recent_moves
from meshlb.model import BackendName, NodeName, PoolName
from meshlb.monitoring.facts.response_statistics import WINDOW_S
from meshlb.upstream.pool import Pool
from meshlb.upstream.session_meter import SESSION_KINDS, FirstProtocol, MoveReason
from meshlb.views import SessionsView
from meshlb.wire.limits import NAME_BYTES_MAX
from meshlb.wire.paging import paginate
from meshlb.wire.topics import Topic

CHECKED_POOLS_MAX: Final = 256
"""The most pools that have a `RuleCheck`, which takes up to 200 kB.

Beyond that, the least recently sampled check without a fault is evicted.
"""

OTHER_PROTOCOL_MIN: Final = 10
OTHER_PROTOCOL_FACTOR: Final = 9
"""An `mqtt` or `rdp` rule does not work if this many recent connections begin with another
protocol, and this many times as many as speak the rule's.
"""

_COUNT_MAX: Final = 2**53
_MOVE_REASONS: Final = (*(reason.value for reason in MoveReason), SPLIT, REBALANCED)
_KNOWN_COUNTERS: Final = frozenset((*SESSION_KINDS, *_MOVE_REASONS))
"""The counters that this release knows; others in a member's report are ignored."""

_ASK_ROW: Final = ("", "asks", 0)
"""The row by which a node's first report asks the members to repeat theirs.

The monitoring starts after the links have opened, so it may have missed the reports sent then.
"""


class SessionsReport(NamedTuple):
    """One page of a member's counts; the page with `is_first` replaces its earlier report."""

    is_first: bool
    rows: tuple[tuple[str, str, int], ...]
    """Rows of (pool, counter, count).

    The counter is a kind of request ("known", "new" or "keyless"), or the reason why sessions were
    moved, such as "down".
    """


SESSIONS: Final = Topic("sessions", SessionsReport, in_lockdown=True)
"""The broadcasts of counts; `in_lockdown` keeps them working while stolen secrets are replaced."""


class SessionStatistics:
    """Shares and sums the recent counts of known, new and moved sessions of all nodes."""

    def __init__(
        self, mesh: Mesh, totals: Callable[[], Counter[str]], moves: RecentMoves = recent_moves
    ) -> None:
        """Prepare to read `totals`, which returns this node's counts, keyed by "pool/counter".

        Moved sessions are counted from `moves` instead, which outlasts a restart.
        """
        self._moves = moves
        self._mesh = mesh
        self._totals = totals
        self._snapshots = deque([(-math.inf, Counter[str]())], maxlen=2)
        """The times and totals of the last two snapshots; "recent" means since the older one."""
        self._last_sent: Counter[str] | None = None
        """The counts that were last broadcast; None forces another broadcast."""
        self._has_asked = False
        self._reports = BackendReports[int](
            mesh,
            SESSIONS,
            self._on_report,
            Until.GONE,
            grace_s=WINDOW_S,
            on_reconnected=self._on_member_connected,
        )
        """The latest counts of each other member; they stay valid for a while after it has gone."""

    def step(self, now: float) -> None:
        """Take a snapshot if one is due, and broadcast this node's counts if they have changed."""
        if now - self._snapshots[-1][0] >= WINDOW_S:
            self._snapshots.append((now, self._totals().copy()))
        if self._mesh.live_peers() and (local_counts := self._local_counts()) != self._last_sent:
            self._last_sent = local_counts
            # `[::2]` drops the slash, which leaves the pool and the counter.
            rows = [(*key.partition("/")[::2], count) for key, count in local_counts.items()]
            if not self._has_asked:
                self._has_asked = True
                rows.append(_ASK_ROW)
            pages = (SessionsReport(index == 0, page) for index, page in enumerate(paginate(rows)))
            self._mesh.best_effort.post(SESSIONS, *pages)

    def views(self, pools: Iterable[Pool]) -> dict[str, SessionsView]:
        """Return the cluster-wide counts of each of the `pools` that has sticky rules."""
        if not (sticky_pools := [pool.name for pool in pools if pool.rules]):
            return {}
        counts = self._local_counts()
        for rows in self._reports.latest().values():
            counts.update({"/".join(names): count for names, count in rows.items()})
        return {
            pool: SessionsView(
                **{name: counts[f"{pool}/{name}"] for name in SESSION_KINDS},
                moved={
                    reason: moves
                    for reason in _MOVE_REASONS
                    if (moves := counts[f"{pool}/{reason}"])
                },
            )
            for pool in sticky_pools
        }

    def duplicate_ids(self) -> dict[str, int]:
        """Return, by pool, how many session ids this node recently got from a second backend."""
        suffix = f"/{IdOutcome.DUPLICATE}"
        return {
            key.removesuffix(suffix): count
            for key, count in self._local_counts().items()
            if key.endswith(suffix)
        }

    def other_protocols(self, pools: Iterable[Pool]) -> dict[Pool, int]:
        """Return the recent connections of each pool whose clients rarely speak its protocol."""
        pools = [pool for pool in pools if first_bytes_readers(pool.rules)]
        if not pools:
            return {}
        totals = self._totals()
        recent = self._local_counts()
        found = {}
        for pool in pools:
            other = recent[f"{pool.name}/{FirstProtocol.OTHER}"]
            expected_key = f"{pool.name}/{FirstProtocol.EXPECTED}"
            # Devices stay connected for days, so for a while only port scanners may connect.
            open_connections = sum(backend.load for backend in pool.backends.values())
            expected = max(recent[expected_key], min(totals[expected_key], open_connections))
            if other >= max(OTHER_PROTOCOL_MIN, OTHER_PROTOCOL_FACTOR * expected):
                found[pool] = other
        return found

    def _local_counts(self) -> Counter[str]:
        counts = self._totals() - self._snapshots[0][1]
        for key in [key for key in counts if key.partition("/")[2] in _MOVE_REASONS]:
            del counts[key]
        now = time.time()
        for moves in self._moves.between(now - 2 * WINDOW_S, now + 1):
            if moves.reason in _MOVE_REASONS:
                counts[f"{moves.pool}/{moves.reason}"] += moves.sessions
        return counts

    def _on_member_connected(self, member: NodeName) -> None:
        """Broadcast again at the next step, because `member` may have missed the last report."""
        self._last_sent = None

    def _on_report(self, sender: NodeName, page: SessionsReport) -> None:
        if not all(
            len(pool) <= NAME_BYTES_MAX and 0 <= count <= _COUNT_MAX for pool, _, count in page.rows
        ):
            raise ValueError("the report of sessions is malformed")
        if _ASK_ROW in page.rows:
            self._on_member_connected(sender)
        # `BackendReports` keys its rows by pool and backend. Here the counter stands in for the
        # backend.
        rows = {
            (PoolName(pool), BackendName(counter)): count
            for pool, counter, count in page.rows
            if counter in _KNOWN_COUNTERS
        }
        self._reports.patch(sender, rows, is_first=page.is_first)


class RuleChecks:
    """Keeps a `RuleCheck`, which looks for a faulty sticky rule, for each sampled pool."""

    def __init__(self, inherited: Iterable[Sequence[str]] = ()) -> None:
        """Continue with the `inherited` faults, which `pack` has returned before an upgrade."""
        self._checks: dict[str, RuleCheck] = {}
        """The check of each pool, with the least recently sampled one first."""
        self._inherited = {
            pool: RuleFault(RuleFlaw(flaw), cookie)
            for pool, flaw, cookie, *_ in inherited
            if flaw in list(RuleFlaw)  # Another release may know other flaws.
        }

    def step(
        self, samples: Iterable[SessionSample], pools: Mapping[PoolName, Pool], now: float
    ) -> None:
        """Feed new `samples` to the checks, and judge them.

        A pool with changed rules starts afresh.
        """
        # An inherited fault gets its check as soon as its pool exists in this process.
        for name in [name for name in self._inherited if name in pools]:
            fault = self._inherited.pop(name)
            self._checks[name] = RuleCheck(pools[PoolName(name)].rules, now, fault)

        sampled_pools = set()
        for sample in samples:
            pool = pools.get(PoolName(sample.pool))
            # Skip pools whose rules only follow existing cookies, and never begin a session.
            if pool is not None and any(rule.cookie.begins_sessions for rule in pool.rules):
                self._check_of(pool, now).add(sample)
                sampled_pools.add(sample.pool)

        for name, check in list(self._checks.items()):
            pool = pools.get(PoolName(name))
            has_same_rules = pool is not None and pool.rules and pool.rules == check.rules
            if not has_same_rules or now > check.sampled_at + NO_EVIDENCE_S:
                del self._checks[name]
            elif check.fault is not None or name in sampled_pools:
                check.update_fault(now)

    def _check_of(self, pool: Pool, now: float) -> RuleCheck:
        """Return the pool's check, creating it if necessary, and mark it as recently used."""
        checks = self._checks
        check = checks.pop(pool.name, None) or RuleCheck(pool.rules, now)
        if len(checks) >= CHECKED_POOLS_MAX:
            # `min` picks the first check without a fault, or the very first if all have one.
            del checks[min(checks, key=lambda name: checks[name].fault is not None)]
        checks[pool.name] = check
        return check

    def suspicious(self, now: float) -> tuple[PoolName, ...]:
        """Return the pools that should be sampled more often."""
        return tuple(
            PoolName(pool) for pool, check in self._checks.items() if check.is_suspicious(now)
        )

    def failing(self) -> dict[str, RuleCheck]:
        """Return the checks that have found a fault, by pool."""
        return {pool: check for pool, check in self._checks.items() if check.fault is not None}

    def pack(self) -> list[tuple[str, str, str]]:
        """Return the faults as (pool, flaw, cookie) rows, for the next process of an upgrade."""
        faults = self._inherited | {
            pool: check.fault for pool, check in self._checks.items() if check.fault
        }
        return [(pool, flaw.value, cookie) for pool, (flaw, cookie) in faults.items()]
