"""Looks up the host names of backends regularly, and keeps their endpoints up to date.

Look-ups run on a timer, not per request, so even sessions on open connections follow a name to its
new address. One process of a node resolves names and tells the others. While name servers are
silent, a backend keeps the addresses that it has.
"""

import random
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import field
from typing import Final

import structlog
import trio

from meshlb.model import BackendName, PoolName
from meshlb.net import own_time
from meshlb.net.containment import keep_running, run_once
from meshlb.net.dns.host_names import NO_SUCH_NAME, ONLY_LOOPBACK, is_loopback, look_up
from meshlb.net.sockets.tcp import describe
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend, set_addresses
from meshlb.upstream.pool import Among, Pool

LOOK_UP_EVERY_S: Final = 2.0
"""The pause between an answer and the next look-up.

The system's resolver, or the next name server, caches answers for their TTL.
"""

ANSWER_S: Final = 2.0
"""The time after which name servers count as silent; a later answer is still used."""

GONE_AFTER: Final = 3
"""After this many answers in a row that the name does not exist, the backend no longer has an
address. The name of a container that restarts is missing for a moment."""

RETURNS_MAX: Final = 2
HOLD_S: Final = 30.0
"""Some name servers return a few of many addresses, and others each time.

Once missing addresses have come back `RETURNS_MAX` times, an address is only considered gone after
`HOLD_S` without it.
"""

ENDPOINTS_MAX: Final = 256
"""The most addresses of one name that are used; the others are ignored."""

log = structlog.get_logger()


@dataclass(slots=True)
class _Watch:
    """The answers for the name of one backend."""

    pool: PoolName
    allows_loopback: bool
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    seen: dict[str, tuple[int, float]] = field(default_factory=dict)
    """By address: (when it first appeared, in wall-clock ms; when last seen, in trio's time)."""
    left: set[str] = field(default_factory=set)
    """Addresses that the name had before."""
    returns: int = 0
    """How often such an address has come back."""
    refusals: int = 0
    """How many answers in a row have said that the name does not exist."""
    fault: str = ""
    """Why the latest look-up has failed, as logged."""
    left_out: int = 0
    """How many addresses the latest answer has beyond `ENDPOINTS_MAX`."""


class BackendResolver:
    """Looks up the host names of the backends that `follow` gives it, with one task for each."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        """Begin without names; `on_change` is called when the addresses of a name have changed."""
        self._on_change = on_change
        self._watches: dict[Backend, _Watch] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Look up until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def left_out(self) -> dict[tuple[PoolName, BackendName], int]:
        """Return how many addresses of a backend's name are not used, for each that has any."""
        return {
            (watch.pool, backend.name): watch.left_out
            for backend, watch in self._watches.items()
            if watch.left_out
        }

    def fault(self, backend: Backend) -> str:
        """Return why the latest look-up of a backend's name has failed; empty if it has not."""
        return self._watches[backend].fault if backend in self._watches else ""

    async def look_up_new(self, pools: Iterable[Pool]) -> None:
        """Look up, at the same time, the names not followed yet; takes at most `ANSWER_S`."""
        async with trio.open_nursery() as nursery:
            for pool in pools:
                for backend in pool.backends.values():
                    if backend.is_named and backend not in self._watches:
                        backend.reason = f"the name {backend.address.host} is being looked up"
                        backend.set_healthy(False)
                        watch = _Watch(pool.name, pool.settings.allows_loopback)
                        nursery.start_soon(
                            run_once, "discovery", self._look_up_in_time, backend, watch
                        )

    def follow(self, pools: Iterable[Pool], among: Among = None) -> None:
        """Keep resolving the backends of `pools`, and stop for others in the pools in `among`."""
        wanted = {b: pool for pool in pools for b in pool.backends.values() if b.is_named}
        before = (b for b, watch in self._watches.items() if among is None or watch.pool in among)
        for backend in [b for b in before if b not in wanted]:
            self._watches.pop(backend).scope.cancel()
        assert self._nursery is not None, "`run` comes first"
        for backend, pool in wanted.items():
            if backend not in self._watches:
                watch = self._watches[backend] = _Watch(pool.name, pool.settings.allows_loopback)
                watch.seen = {e.ip: (e.since_ms, trio.current_time()) for e in backend.endpoints}
                self._nursery.start_soon(
                    keep_running, "discovery", self._keep_polling, backend, watch
                )

    async def _keep_polling(self, backend: Backend, watch: _Watch) -> None:
        if watch.scope.cancel_called:
            return
        if watch.fault:  # The failed task may have made a change without announcing it.
            self._on_change()
        try:
            with trio.CancelScope() as watch.scope:
                while True:
                    if not await self._look_up_in_time(backend, watch):
                        await self._look_up(backend, watch)  # Even a late answer is used.
                    await trio.sleep(LOOK_UP_EVERY_S * random.uniform(0.8, 1.2))
        except Exception:
            watch.fault = "an internal error"
            raise

    async def _look_up_in_time(self, backend: Backend, watch: _Watch) -> bool:
        """Look the name up once; return False if there was no answer within `ANSWER_S`."""
        with own_time.move_on_after(ANSWER_S):
            await self._look_up(backend, watch)
            return True
        self._fail(backend, watch, "the name servers do not answer")
        return False

    async def _look_up(self, backend: Backend, watch: _Watch) -> None:
        try:
            places = await look_up(backend.address)
        except OSError as error:
            if isinstance(error, socket.gaierror) and error.errno in NO_SUCH_NAME:
                watch.refusals += 1
                if watch.refusals >= GONE_AFTER and backend.endpoints:
                    watch.seen.clear()
                    self._set_endpoints(backend, watch)
            self._fail(backend, watch, describe(error))
            return
        watch.refusals = 0
        answer = [ip for _, (ip, _) in places if watch.allows_loopback or not is_loopback(ip)]
        if not answer:
            self._fail(backend, watch, ONLY_LOOPBACK)
            return
        if watch.fault:
            watch.fault = ""
            log.info("the name of a backend resolves again", pool=watch.pool, backend=backend.name)
        self._record_answer(watch, answer)
        self._set_endpoints(backend, watch)

    def _record_answer(self, watch: _Watch, answer: list[str]) -> None:
        watch.left_out = max(0, len(answer) - ENDPOINTS_MAX)
        now = trio.current_time()
        since_ms = int(time.time() * 1_000) if watch.seen else 0
        for ip in answer[:ENDPOINTS_MAX]:
            if ip in watch.left:
                watch.left.discard(ip)
                watch.returns += 1
            watch.seen[ip] = watch.seen.get(ip, (since_ms, now))[0], now
        hold_s = HOLD_S if watch.returns >= RETURNS_MAX else 0.0
        for ip, (_, last) in list(watch.seen.items()):
            if last < now - hold_s or len(watch.seen) > ENDPOINTS_MAX:
                del watch.seen[ip]
                if len(watch.left) < ENDPOINTS_MAX:
                    watch.left.add(ip)

    def _set_endpoints(self, backend: Backend, watch: _Watch) -> None:
        before = [endpoint.ip for endpoint in backend.endpoints]
        set_addresses(backend, sorted((ip, since_ms) for ip, (since_ms, _) in watch.seen.items()))
        after = [endpoint.ip for endpoint in backend.endpoints]
        if after == before:
            return
        if before:
            log.info(
                "the name of a backend resolves to different addresses",
                pool=watch.pool,
                backend=backend.name,
                name=backend.address.host,
                before=before,
                now=after,
            )
        self._on_change()

    def _fail(self, backend: Backend, watch: _Watch, reason: str) -> None:
        """Log the failure; a backend without any address becomes unhealthy, others do not."""
        if not backend.endpoints:
            backend.reason = f"the name {backend.address.host} does not resolve: {reason}"
            backend.set_healthy(False)
        if reason != watch.fault:
            watch.fault = reason
            log.warning(
                "the name of a backend does not resolve; it stays at its last known addresses, if"
                " any",
                pool=watch.pool,
                backend=backend.name,
                name=backend.address.host,
                reason=reason,
                stays=[endpoint.ip for endpoint in backend.endpoints],
            )
