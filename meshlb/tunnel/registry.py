"""Holds all tunnels of one process: starts them, keeps their pins alive, counts and closes them.

Owns which tunnels are open. Must not know how a tunnel moves its bytes (`tunnel`), nor which kernel
relay it belongs to (`relays`).
"""

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from functools import lru_cache

import trio

from meshlb.core.affinity.address_pins import renew_address
from meshlb.core.affinity.backend_chooser import Decision
from meshlb.core.affinity.table import StickTable
from meshlb.core.pins.pin import endpoint_key
from meshlb.counters import ProxyCounters
from meshlb.model import SessionKey
from meshlb.net.reactor import Reactor
from meshlb.net.stream import ReactorStream
from meshlb.tunnel.opening import ENDED, judge
from meshlb.tunnel.relays import KernelRelays
from meshlb.tunnel.tally import TunnelTally
from meshlb.tunnel.tunnel import Tunnel, TunnelEnd, TunnelHost, TunnelState, TunnelTerms
from meshlb.upstream.backend import Backend
from meshlb.upstream.outcome import BackendVerdict
from meshlb.upstream.pool import Pool

RENEWALS_PER_TTL = 4
"""How often an open tunnel, or a long response, renews its pin within the pin's idle lifetime."""

TERMS_MAX = 128
"""New tunnels share equal `TunnelTerms`, and equal admissions of clients.

This is how many of each are cached for that.
"""


def _itself(value: Hashable) -> Hashable:
    """Return `value`; a cache of this function returns the first one of equal values."""
    return value


class Tunnels:
    """All tunnels of one process; `len` returns their number, and iteration yields them.

    Attributes:
        counters: the counters of the process.
        relays: the kernel relays, which carry the bytes of tunnels where possible.
        websockets: the number of open tunnels that are WebSockets.
        streams_at: the number of the other open tunnels, by listener.
        carriers: for each tunnel in an HTTP/2 stream, a call that ends its client's connection.
    """

    def __init__(
        self,
        reactor: Reactor,
        counters: ProxyCounters,
        table: StickTable,
        table_now: Callable[[], float],
    ) -> None:
        self.counters = counters
        self.relays = KernelRelays(reactor)
        self.websockets = 0
        self.streams_at: Counter[TunnelHost] = Counter()
        self.carriers: dict[Tunnel, Callable[[], None]] = {}
        self._arriving = 0
        self._reactor = reactor
        self._table = table
        self._table_now = table_now
        self._terms = lru_cache(TERMS_MAX)(TunnelTerms)
        self._admissions = lru_cache(TERMS_MAX)(_itself)
        self._open: dict[Tunnel, int | None] = {}  # With the evidence, until it is judged.
        self._by_backend: Counter[Backend] = Counter()
        self._emptied = trio.Event()
        self._emptied.set()

    def __len__(self) -> int:
        """Return the number of open tunnels."""
        return len(self._open)

    def __iter__(self) -> Iterator[Tunnel]:
        """Iterate over the tunnels that are open now, oldest first; some may end meanwhile."""
        return iter(list(self._open))

    def to(self, backend: Backend) -> list[Tunnel]:
        """Return the tunnels to `backend`, also to a predecessor that a reload has replaced."""
        same = {backend, *self._retired().get((backend.name, backend.address), ())}
        return [tunnel for tunnel in self._open if tunnel.terms.backend in same]

    def counts(self, pools: Iterable[Pool]) -> Counter[str]:
        """Return how many tunnels `to` finds for each backend that has any, by `pool/backend`."""
        retired, found = self._retired(), Counter[str]()
        for pool in pools if self._open else ():
            for backend in pool.backends.values():
                same = {backend, *retired.get((backend.name, backend.address), ())}
                if count := sum(self._by_backend[each] for each in same):
                    found[f"{pool.name}/{backend.name}"] = count
        return found

    def _retired(self) -> dict[Hashable, list[Backend]]:
        """Return the retired backends that still have tunnels, by name and address."""
        found: dict[Hashable, list[Backend]] = {}
        for backend in self._by_backend:
            if backend.is_retired:
                found.setdefault((backend.name, backend.address), []).append(backend)
        return found

    def start(
        self,
        downstream: ReactorStream,
        upstream: ReactorStream,
        backend: Backend,
        decision: Decision[Backend],
        *,
        idle_s: float,
        is_websocket: bool,
        host: TunnelHost,
        place: str = "",
        seen: int = 0,
        admission: Hashable = None,
        tally: TunnelTally | None = None,
    ) -> Tunnel:
        """Start a tunnel of two streams, which must not be used afterwards.

        The caller has entered `backend`, which is recorded as working, because a tunnel learns no
        more. When the tunnel ends, it leaves the backend and notifies `host`. It keeps `admission`,
        by which the `host` decides whether the client may stay. Its outcome is counted at `place`;
        `seen` says who has sent bytes before the start, in bits of `opening`.
        """
        backend.record(BackendVerdict.GOOD)
        rule = decision.rule
        terms = self._terms(
            backend.whole,
            ttl_s=rule.ttl_s if rule is not None else 0.0,
            renew_every_s=rule.ttl_s / RENEWALS_PER_TTL if rule is not None else idle_s,
            idle_s=idle_s,
            is_websocket=is_websocket,
            host=host,
            place=place,
        )
        key = decision.key if rule is not None else None
        kept = self._admissions(admission)
        tunnel = self._join(terms, key, *self.relays.pair(downstream, upstream), kept)
        if place:
            self._open[tunnel] = seen
        tunnel.tally = tally
        tunnel.start()
        return tunnel

    def adopt(
        self,
        terms: TunnelTerms,
        key: SessionKey | None,
        downstream: TunnelState,
        upstream: TunnelState,
        admission: Hashable = None,
        tally: TunnelTally | None = None,
    ) -> Tunnel:
        """Continue a tunnel that another process has sent, after its relay has been adopted."""
        terms.backend.enter()
        ends, kept = self.relays.resumed(downstream, upstream), self._admissions(admission)
        tunnel = self._join(terms, key, *ends, kept)
        tunnel.tally = tally
        tunnel.resume()
        return tunnel

    def _join(
        self,
        terms: TunnelTerms,
        key: SessionKey | None,
        down: TunnelEnd,
        up: TunnelEnd,
        admission: Hashable,
    ) -> Tunnel:
        tunnel = Tunnel(self, terms, key=key, downstream=down, upstream=up, reactor=self._reactor)
        tunnel.admission = admission
        if not self._open:
            self._emptied = trio.Event()
        self._open[tunnel] = None
        self._by_backend[terms.backend] += 1
        self._count(terms, 1)
        return tunnel

    def _count(self, terms: TunnelTerms, change: int) -> None:
        if terms.is_websocket:
            self.websockets += change
        elif count := self.streams_at.pop(terms.host, 0) + change:
            self.streams_at[terms.host] = count

    def note(self, tunnel: Tunnel, seen: int) -> None:
        """Add evidence for the outcome of `tunnel`; `seen` has bits of `opening`."""
        if (known := self._open.get(tunnel)) is not None:
            self._open[tunnel] = known | (seen & ~ENDED if known & ENDED else seen)

    def judge(self, tunnel: Tunnel) -> None:
        """Count the outcome of `tunnel`, unless that has been done."""
        if (seen := self._open[tunnel]) is not None:
            self._open[tunnel], terms = None, tunnel.terms
            reason = judge(seen, tunnel.age_s, is_websocket=terms.is_websocket)
            terms.host.tunnel_judged(reason, terms.place)

    def renew(self, tunnel: Tunnel) -> None:
        """Keep the pins of `tunnel` alive: the one to its backend, and the one to its endpoint."""
        if tunnel.key is not None:
            self.renew_pins(tunnel.key, tunnel.terms.ttl_s)

    def renew_pins(self, session_key: SessionKey, ttl_s: float) -> None:
        """Keep the pins of a session alive, which may have its connection in another process."""
        for key in (session_key, endpoint_key(session_key)):
            pin = self._table.look_up(key, self._table_now())
            if pin is not None:
                self._table.touch(key, pin, ttl_s)
                renew_address(self._table, key, pin, self._table_now())

    def release(self, tunnel: Tunnel) -> None:
        """Remove `tunnel`, which has ended."""
        backend = tunnel.terms.backend
        backend.leave()
        self._by_backend[backend] -= 1
        if not self._by_backend[backend]:
            del self._by_backend[backend]
        self.judge(tunnel)
        del self._open[tunnel]
        self._count(tunnel.terms, -1)
        self.carriers.pop(tunnel, None)
        if not self._open:
            self._emptied.set()
        self._drop_unneeded()
        tunnel.terms.host.tunnel_ended()

    @contextmanager
    def arriving(self) -> Iterator[None]:
        """Keep another process's relays while it sends tunnels, even if they are still empty."""
        self._arriving += 1
        try:
            yield
        finally:
            self._arriving -= 1
            self._drop_unneeded()

    def _drop_unneeded(self) -> None:
        if not self._arriving:
            self.relays.drop_empty()

    async def wait_empty(self) -> None:
        """Return when no tunnel is left."""
        await self._emptied.wait()

    def close_all(self) -> None:
        """Close every tunnel."""
        for tunnel in self:
            tunnel.close()
