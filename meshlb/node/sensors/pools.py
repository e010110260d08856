"""Finds the pools, backends and DNS names that fail at one node but work at others.

If web1 is down for all nodes, no node is sick. So each reports what fails for it, and sends a
*proof*, a passing reading, for what is failing at another node. Only probes and look-ups
decide, which every node makes alike. So no client can make a node look sick. Whether a lost pool
matters to its clients is a question for `demand`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

import trio

from meshlb.cluster.mesh import Mesh
from meshlb.core.fitness.checks import Check, Reading
from meshlb.model import BackendName, BackendState, PoolName, UnixAddress
from meshlb.net.dns.host_names import is_loopback
from meshlb.upstream.backend import Backend
from meshlb.upstream.backend_watch import BackendWatch
from meshlb.upstream.pool import Pool

SUBJECTS_MAX: Final = 8
"""How many failing subjects of each check are reported. The latest come first, because a site may
have any number of backends that have long been down for all nodes."""

REPLACE_EVERY_S: Final = 3.0
"""How often a newly failing pool may displace one of the reported ones."""

STEADY_PROBES: Final = {Check.POOL: 3, Check.BACKEND: 10}
"""How many probes in a row a backend must pass, after a failure here, to be reported as passing. It
may be failing at random, or the other node may not have noticed yet that it is back."""

PORTION_MAX: Final = 500
"""About how many pools and backends are scanned before clients get their turn."""


def portions(pools: Iterable[Pool]) -> Iterator[list[Pool]]:
    """Yield all of `pools`, which may change between two portions."""
    portion = list[Pool]()
    size = 0
    for pool in list(pools):
        portion.append(pool)
        size += 1 + len(pool.backends)
        if size >= PORTION_MAX:
            yield portion
            portion = []
            size = 0
    yield portion


class PoolSensor:
    """The sensor of pools, backends and their names."""

    def __init__(
        self, mesh: Mesh, pools: Callable[[], Mapping[PoolName, Pool]], watch: BackendWatch
    ) -> None:
        self._mesh = mesh
        self._pools = pools
        self._watch = watch
        self._portions: Iterator[list[Pool]] = iter(())
        self._ailing: dict[PoolName, None] = {}
        """The pools in which the scan has found a fault, the latest one last."""
        self._reported: list[PoolName] = []
        self._replace_at = trio.current_time()
        self._failing_elsewhere_at: dict[tuple[Check, str], float] = {}

    def scan(self) -> None:
        """Look for faults in the next portion of the pools."""
        pools = self._pools()
        if not (portion := next(self._portions, None)):
            self._ailing = {name: None for name in self._ailing if name in pools}
            self._portions = portions(pools.values())
            portion = next(self._portions)
        for pool in portion:
            is_plain = not any(each.reason or each.is_named for each in pool.backends.values())
            if (is_plain and pool.settings.discover is None) or not any(self._faults(pool)):
                self._ailing.pop(pool.name, None)
            else:
                self._ailing.setdefault(pool.name)
        self._choose_reported()

    def _choose_reported(self) -> None:
        """Rotate newly failing pools into the report, slowly, as peers need seconds to reply."""
        kept = [name for name in self._reported if name in self._ailing]
        latest = islice(reversed(self._ailing), SUBJECTS_MAX)
        now = trio.current_time()
        if now >= self._replace_at and (new := next(latest, None)) and new not in kept:
            kept, self._replace_at = [new, *kept], now + REPLACE_EVERY_S
        self._reported = [*dict.fromkeys((*kept, *latest))][:SUBJECTS_MAX]

    def readings(self) -> Iterator[Reading]:
        """Yield what fails here, and what passes here although it fails at another member."""
        pools = self._pools()
        now = trio.current_time()
        faults = [each for n in self._reported if n in pools for each in self._faults(pools[n])]
        before = self._failing_elsewhere_at
        self._failing_elsewhere_at = {}
        for check in (Check.POOL, Check.BACKEND, Check.RESOLVER):
            yield from islice((each for each in faults if each.check is check), SUBJECTS_MAX)
            for subject in self._mesh.fitness.failing_elsewhere(check):
                since = self._failing_elsewhere_at[check, subject] = before.get(
                    (check, subject), now
                )
                pool = pools.get(PoolName(subject.partition("/")[0]))
                if pool is not None and self._passes(check, subject, pool, since):
                    yield Reading(self._mesh.name, check, subject, is_failing=False)

    def _faults(self, pool: Pool) -> Iterator[Reading]:
        me = self._mesh.name
        wanted = _wanted(pool)
        failing = [each for each in wanted if self._watch.prober.fails(each)]
        if unresolved := self._why_unresolved(pool):
            yield Reading(me, Check.RESOLVER, pool.name, detail=unresolved)
        if len(failing) == len(wanted) and (failing or (unresolved and not pool.backends)):
            yield Reading(me, Check.POOL, pool.name, detail=unresolved or failing[0].reason)
        failing.sort(key=lambda each: -each.state_since)
        for each in islice(filter(is_shared, failing), SUBJECTS_MAX):
            yield Reading(me, Check.BACKEND, _subject(pool, each), detail=each.reason)

    def _why_unresolved(self, pool: Pool) -> str:
        if (found := self._watch.discoverer.of(pool.name)) is not None and found.fault:
            return found.fault
        return max(map(self._watch.resolver.fault, pool.backends.values()), default="")

    def _passes(self, check: Check, subject: str, pool: Pool, since: float) -> bool:
        if check is Check.RESOLVER:
            has_names = pool.settings.discover or any(b.is_named for b in pool.backends.values())
            return bool(has_names) and not self._why_unresolved(pool)
        if check is Check.POOL:
            backends = [each for each in _wanted(pool) if each.healthy]
        else:
            named = pool.backends.get(BackendName(subject.partition("/")[2].partition(" ")[0]))
            backends = [named] if named and _subject(pool, named) == subject else []
        passes = self._watch.prober.passes
        steady = STEADY_PROBES[check]
        return any(passes(each, since=since, steady=steady) for each in backends[:SUBJECTS_MAX])


def _wanted(pool: Pool) -> list[Backend]:
    """Return the backends that should serve sessions; a sorry server serves none."""
    backends = (each for each in pool.backends.values() if each.is_sticky)
    return [each for each in backends if each.admin_state is not BackendState.MAINTENANCE]


def is_shared(backend: Backend) -> bool:
    """Return whether this node should reach a backend if others do: it is neither local nor far."""
    host = backend.address.host
    is_local = isinstance(backend.address, UnixAddress) or host == "localhost" or is_loopback(host)
    return not (is_local or backend.precedence[1] or backend.is_standby)


def _subject(pool: Pool, backend: Backend) -> str:
    """Name a backend with its address, which may be another one in another node's file."""
    return f"{pool.name}/{backend.name} at {backend.address}"
