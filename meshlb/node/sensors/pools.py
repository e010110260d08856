"""Finds the pools, backends and DNS names that fail at one node but work at others.

If web1 is down for all nodes, no node is sick. So each node reports a failing reading for what
fails there, and a passing reading for what works there but fails at another node. Only health
probes and DNS look-ups decide, which every node makes alike. So no client can make a node look
sick. `demand` decides whether a lost pool matters to enough clients.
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
"""How many failing pools, backends or names are reported for each check. The latest come first,
because a site may have any number of backends that have long been down for all nodes.
"""

REPLACE_EVERY_S: Final = 3.0
"""How often a newly failing pool may displace one of the reported ones."""

STEADY_PROBES: Final = {Check.POOL: 3, Check.BACKEND: 10}
"""How many probes in a row a backend must pass, after a failure here, to be reported as passing. It
may be failing at random, or the other node may not have noticed yet that it is back."""

BATCH_MAX: Final = 500
"""About how many pools and backends are scanned at a time, so as not to hold up clients."""


def pool_batches(pools: Iterable[Pool]) -> Iterator[list[Pool]]:
    """Yield `pools` in batches of about `BATCH_MAX`; the collection may change meanwhile."""
    batch = list[Pool]()
    size = 0
    for pool in list(pools):
        batch.append(pool)
        size += 1 + len(pool.backends)
        if size >= BATCH_MAX:
            yield batch
            batch = []
            size = 0
    yield batch


class PoolSensor:
    """Checks whether this node reaches its pools and backends, and resolves their names."""

    def __init__(
        self, mesh: Mesh, pools: Callable[[], Mapping[PoolName, Pool]], watch: BackendWatch
    ) -> None:
        self._mesh = mesh
        self._pools = pools
        self._watch = watch
        self._batches: Iterator[list[Pool]] = iter(())
        self._failing_pools: dict[PoolName, None] = {}
        """An ordered set of the pools in which the scan has found a fault, the latest last."""
        self._reported: list[PoolName] = []
        """The pools whose faults are reported now."""
        self._replace_at = trio.current_time()
        self._failing_elsewhere_since: dict[tuple[Check, str], float] = {}
        """Since when each (check, subject) has been failing at another member."""

    def scan(self) -> None:
        """Look for faults in the next batch of pools."""
        pools = self._pools()
        batch = next(self._batches, None)
        if not batch:  # Start the next pass.
            self._failing_pools = {name: None for name in self._failing_pools if name in pools}
            self._batches = pool_batches(pools.values())
            batch = next(self._batches)
        for pool in batch:
            # A quick test: a pool without backend errors, host names or discovery has no fault.
            is_plain = not any(
                backend.reason or backend.has_host_name for backend in pool.backends.values()
            )
            if (is_plain and pool.settings.discover is None) or not any(
                self._failing_readings(pool)
            ):
                self._failing_pools.pop(pool.name, None)
            else:
                self._failing_pools.setdefault(pool.name)
        self._choose_reported()

    def _choose_reported(self) -> None:
        """Rotate newly failing pools into the report, slowly, as peers need seconds to reply."""
        still_failing = [name for name in self._reported if name in self._failing_pools]
        latest_failing = islice(reversed(self._failing_pools), SUBJECTS_MAX)
        now = trio.current_time()
        if now >= self._replace_at:
            newest = next(latest_failing, None)
            if newest and newest not in still_failing:
                still_failing = [newest, *still_failing]
                self._replace_at = now + REPLACE_EVERY_S
        self._reported = [*dict.fromkeys((*still_failing, *latest_failing))][:SUBJECTS_MAX]

    def readings(self) -> Iterator[Reading]:
        """Yield what fails here, and what passes here although it fails at another member."""
        pools = self._pools()
        now = trio.current_time()
        faults = [
            fault
            for name in self._reported
            if name in pools
            for fault in self._failing_readings(pools[name])
        ]
        previous = self._failing_elsewhere_since
        self._failing_elsewhere_since = {}
        for check in (Check.POOL, Check.BACKEND, Check.RESOLVER):
            yield from islice((fault for fault in faults if fault.check is check), SUBJECTS_MAX)
            for subject in self._mesh.fitness.failing_elsewhere(check):
                since = previous.get((check, subject), now)
                self._failing_elsewhere_since[check, subject] = since
                # Each of these subjects begins with the name of its pool.
                pool = pools.get(PoolName(subject.partition("/")[0]))
                if pool is not None and self._passes(check, subject, pool, since):
                    yield Reading(self._mesh.name, check, subject, is_failing=False)

    def _failing_readings(self, pool: Pool) -> Iterator[Reading]:
        """Yield the failing readings of a pool: for its names, for all of it, and for backends."""
        me = self._mesh.name
        serving = _serving_backends(pool)
        failing = [backend for backend in serving if self._watch.prober.fails_probes(backend)]
        if resolver_error := self._why_unresolved(pool):
            yield Reading(me, Check.RESOLVER, pool.name, detail=resolver_error)
        # All backends fail, or discovery has failed before it found any.
        if len(failing) == len(serving) and (failing or (resolver_error and not pool.backends)):
            yield Reading(me, Check.POOL, pool.name, detail=resolver_error or failing[0].reason)
        failing.sort(key=lambda backend: -backend.state_since)  # The latest failures first.
        for backend in islice(filter(is_shared_backend, failing), SUBJECTS_MAX):
            yield Reading(me, Check.BACKEND, _subject(pool, backend), detail=backend.reason)

    def _why_unresolved(self, pool: Pool) -> str:
        """Return why discovery or a backend's host name fails for a pool; empty if neither does."""
        if (
            discovery := self._watch.discoverer.state_of(pool.name)
        ) is not None and discovery.fault:
            return discovery.fault
        return max(map(self._watch.resolver.fault, pool.backends.values()), default="")

    def _passes(self, check: Check, subject: str, pool: Pool, since: float) -> bool:
        """Return whether a check passes here that has been failing at another member `since`."""
        if check is Check.RESOLVER:
            has_names = pool.settings.discover or any(
                backend.has_host_name for backend in pool.backends.values()
            )
            return bool(has_names) and not self._why_unresolved(pool)
        if check is Check.POOL:
            backends = [candidate for candidate in _serving_backends(pool) if candidate.healthy]
        else:
            # The subject is `POOL/NAME at ADDRESS`.
            named_backend = pool.backends.get(
                BackendName(subject.partition("/")[2].partition(" ")[0])
            )
            backends = (
                [named_backend]
                if named_backend and _subject(pool, named_backend) == subject
                else []
            )
        passes = self._watch.prober.passes_steadily
        steady_probes = STEADY_PROBES[check]
        return any(
            passes(candidate, since=since, steady_intervals=steady_probes)
            for candidate in backends[:SUBJECTS_MAX]
        )


def _serving_backends(pool: Pool) -> list[Backend]:
    """Return the backends that should serve sessions: neither sorry servers nor in maintenance."""
    backends = (backend for backend in pool.backends.values() if backend.is_sticky)
    return [backend for backend in backends if backend.admin_state is not BackendState.MAINTENANCE]


def is_shared_backend(backend: Backend) -> bool:
    """Return whether this node should reach a backend if other nodes do.

    That excludes backends on this machine, those in another zone, and standbys such as a database's
    replica.
    """
    host = backend.address.host
    is_local = isinstance(backend.address, UnixAddress) or host == "localhost" or is_loopback(host)
    return not (is_local or backend.precedence[1] or backend.is_standby)  # [1]: in another zone.


def _subject(pool: Pool, backend: Backend) -> str:
    """Return a backend's name in readings, with its address, which may differ between nodes."""
    return f"{pool.name}/{backend.name} at {backend.address}"
