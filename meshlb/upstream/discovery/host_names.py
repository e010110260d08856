"""Resolves the host names of backends regularly, and keeps their endpoints up to date.

An endpoint is one IP address of such a name. Look-ups run on a timer, not per request, so even
sessions on open connections follow a name to its new address. One process of a node resolves the
names, and sends the results to the others. While name servers do not answer, a backend keeps the
addresses that it has.
"""

import math
import random
import socket
import time
from collections.abc import Callable, Iterable
from dataclasses import field
from typing import Any, Final, Self

import structlog
import trio

from meshlb.bounded import keep_newest
from meshlb.model import Address, BackendName, PoolName
from meshlb.net import own_time
from meshlb.net.containment import keep_running, run_once
from meshlb.net.dns.host_names import NO_SUCH_NAME, ONLY_LOOPBACK, is_loopback, look_up
from meshlb.net.sockets.tcp import describe
from meshlb.records import dataclass
from meshlb.upstream.backend import Backend, set_addresses
from meshlb.upstream.pool import ChangedPools, Pool

LOOK_UP_EVERY_S: Final = 2.0
"""The pause between an answer and the next look-up.

The system's resolver, or the next name server, caches answers for their TTL.
"""

DNS_TIMEOUT_S: Final = 2.0
"""The time after which name servers count as silent; a later answer is still used."""

GONE_AFTER_NXDOMAINS: Final = 3
"""How many NXDOMAIN answers (no such name) in a row remove a backend's addresses.

One is not enough, because the name of a container that restarts is missing for a moment.
"""

REAPPEARANCES_MAX: Final = 2
MISSING_HOLD_S: Final = 30.0
"""The thresholds for name servers that return a different subset of a name's addresses each time.

Once missing addresses have come back `REAPPEARANCES_MAX` times, an address is only considered gone
after it has been missing for `MISSING_HOLD_S`.
"""

BRIEF_ABSENCE_S_MAX: Final = 150.0
"""The longest absence that counts for `REAPPEARANCES_MAX`; it covers two common TTLs of a minute.

An address that comes back later was switched on purpose, as in a blue-green deployment.
"""

FORGET_REAPPEARANCES_AFTER_S: Final = 86_400.0
"""How long after the latest reappearance a name's answers count as complete again."""

ENDPOINTS_MAX: Final = 256
"""The most addresses of one name that are used; the others are ignored."""

AGED_BACKENDS_MAX: Final = 4_096
"""The most backends in `AddressAges`; those that were resolved longest ago are forgotten."""

log = structlog.get_logger()


class AddressAges:
    """The addresses that each backend had last, with their `since_ms`; saved in `data_dir`.

    A session that began while a name had one address has no pin to it, so only these ages keep it
    there. They date the addresses of a DNS answer, and never add an address.
    """

    def __init__(self) -> None:
        self.by_backend: dict[tuple[PoolName, BackendName], dict[str, int]] = {}
        self.added_count = 0
        """How often the ages have changed; it shows whether they need to be saved."""

    def record(self, pool: PoolName, backend: Backend) -> None:
        """Remember the addresses that `backend` has now."""
        ages = {endpoint.ip: endpoint.since_ms for endpoint in backend.endpoints}
        if ages != self.by_backend.get((pool, backend.name)):
            self.added_count += 1
        keep_newest(self.by_backend, (pool, backend.name), ages, AGED_BACKENDS_MAX)

    def pack(self) -> list[Any]:
        """Return the rows for `inherit`, in an order that look-ups do not change."""
        return sorted([*key, ages] for key, ages in self.by_backend.items())

    def inherit(self, rows: Iterable[Any]) -> None:
        """Take over the ages from before a restart."""
        # An address that a wrong clock has dated in the future would get no sessions until then.
        now_ms = int(time.time() * 1_000)
        for pool, name, ages in rows:
            self.by_backend[pool, name] = {ip: min(ms, now_ms) for ip, ms in dict(ages).items()}


@dataclass(slots=True)
class _NameWatch:
    """The state of the regular look-ups of one backend's host name."""

    pool: PoolName
    allows_loopback: bool
    cancel_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    addresses: dict[str, tuple[int, float]] = field(default_factory=dict)
    """The current addresses, each with (first seen in wall-clock ms, last seen in trio time)."""
    former_ips: dict[str, float] = field(default_factory=dict)
    """The addresses that the name has no longer, each with when it was last seen."""
    reappearances: int = 0
    """How often an address has come back after a brief absence."""
    forget_reappearances_at: float = -math.inf
    answered_at: float = -math.inf
    """When the latest answer came, or else when the watch began."""
    has_answer: bool = False
    nxdomain_count: int = 0
    """How many answers in a row have said that the name does not exist."""
    fault: str = ""
    """The reason, as logged, why the latest look-up has failed; empty if it has not."""
    ignored_count: int = 0
    """How many addresses the latest answer has beyond `ENDPOINTS_MAX`."""

    @classmethod
    def of(cls, pool: Pool, backend: Backend, previous: _NameWatch | None) -> Self:
        """Return a watch that begins with the addresses which `backend` already has.

        `previous` is the watch of the same name from before a reload, if there is one.
        """
        now = trio.current_time()
        addresses = {endpoint.ip: (endpoint.since_ms, now) for endpoint in backend.endpoints}
        watch = cls(pool.name, pool.settings.allows_loopback, addresses=addresses, answered_at=now)
        if previous is not None:
            watch.has_answer = previous.has_answer
            watch.reappearances = previous.reappearances
            watch.forget_reappearances_at = previous.forget_reappearances_at
        return watch

    def bridge_gap(self, answer: list[str], now: float) -> None:
        """Keep an answer with a subset of the addresses from removing the others after a gap.

        An upgrade causes such a gap, and so do look-ups that fail.
        """
        # If there are more addresses than the first answer has, they probably came from subsets.
        if not self.has_answer and len(self.addresses) > len(answer):
            self.reappearances = REAPPEARANCES_MAX
            self.forget_reappearances_at = now + BRIEF_ABSENCE_S_MAX
        self.has_answer = True
        # An address does not count as missing while there are no answers.
        gap_s = max(0.0, now - self.answered_at - 2 * LOOK_UP_EVERY_S)
        self.answered_at += gap_s
        self.addresses = {ip: (ms, at + gap_s) for ip, (ms, at) in self.addresses.items()}


class BackendResolver:
    """Resolves the host names of the backends in the pools given to `follow`, each in a task."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        """Begin without names; `on_change` is called when the addresses of a name have changed."""
        self.ages = AddressAges()
        self._on_change = on_change
        self._watches: dict[Backend, _NameWatch] = {}
        self._nursery: trio.Nursery | None = None

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the tasks that `follow` starts, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def ignored_counts(self) -> dict[tuple[PoolName, BackendName], int]:
        """Return the number of addresses beyond `ENDPOINTS_MAX`, for each backend that has any."""
        return {
            (watch.pool, backend.name): watch.ignored_count
            for backend, watch in self._watches.items()
            if watch.ignored_count
        }

    def fault(self, backend: Backend) -> str:
        """Return why the latest look-up of a backend's name has failed; empty if it has not."""
        return self._watches[backend].fault if backend in self._watches else ""

    async def look_up_new(self, pools: Iterable[Pool]) -> None:
        """Resolve the names that are not watched yet, in parallel and within `DNS_TIMEOUT_S`.

        A backend that a reload has recreated begins with the addresses of the old one. DNS may be
        failing, and sessions without a pin to an address depend on the ages of the addresses.
        """
        previous = self._watches_by_name()
        known_endpoints = {
            (watch.pool, watch.allows_loopback, backend.address): backend.endpoints
            for backend, watch in self._watches.items()
        }
        async with trio.open_nursery() as nursery:
            for pool in pools:
                for backend in pool.backends.values():
                    if backend.has_host_name and backend not in self._watches:
                        backend.reason = f"the name {backend.address.host} is being looked up"
                        backend.set_healthy(False)
                        key = pool.name, pool.settings.allows_loopback, backend.address
                        if known := known_endpoints.get(key):
                            set_addresses(backend, [(old.ip, old.since_ms) for old in known])
                        watch = _NameWatch.of(
                            pool, backend, previous.get((pool.name, backend.address))
                        )
                        # `run_once` reports an exception as a bug in "discovery", and does not
                        # raise it.
                        nursery.start_soon(
                            run_once, "discovery", self._look_up_with_timeout, backend, watch
                        )

    def follow(self, pools: Iterable[Pool], among: ChangedPools = None) -> None:
        """Keep resolving the host names of the backends in `pools`, and stop for other backends.

        If `among` is given, backends of pools that it does not name are not stopped.
        """
        wanted = {
            candidate: pool
            for pool in pools
            for candidate in pool.backends.values()
            if candidate.has_host_name
        }
        previous = self._watches_by_name()
        watched = (
            candidate
            for candidate, watch in self._watches.items()
            if among is None or watch.pool in among
        )
        for backend in [candidate for candidate in watched if candidate not in wanted]:
            self._watches.pop(backend).cancel_scope.cancel()

        assert self._nursery is not None, "`run` comes first"
        for backend, pool in wanted.items():
            if backend not in self._watches:
                watch = _NameWatch.of(pool, backend, previous.get((pool.name, backend.address)))
                self._watches[backend] = watch
                self._nursery.start_soon(
                    keep_running, "discovery", self._keep_polling, backend, watch
                )

    def _watches_by_name(self) -> dict[tuple[PoolName, Address], _NameWatch]:
        return {(watch.pool, backend.address): watch for backend, watch in self._watches.items()}

    async def _keep_polling(self, backend: Backend, watch: _NameWatch) -> None:
        """Resolve the name regularly. After an internal error, `keep_running` calls this again."""
        if watch.cancel_scope.cancel_called:
            return  # The watch was stopped while this task was waiting to run.
        if watch.fault:  # A run that failed may have changed the addresses without reporting it.
            self._on_change()
        try:
            with trio.CancelScope() as watch.cancel_scope:
                while True:
                    if not await self._look_up_with_timeout(backend, watch):
                        # Try again without the time-out, so that even a slow answer is used.
                        await self._look_up(backend, watch)
                    await trio.sleep(LOOK_UP_EVERY_S * random.uniform(0.8, 1.2))
        except Exception:
            watch.fault = "an internal error"
            raise

    async def _look_up_with_timeout(self, backend: Backend, watch: _NameWatch) -> bool:
        """Look the name up once; return False if there was no answer within `DNS_TIMEOUT_S`."""
        # A time-out of `own_time` does not count the time in which this process is stalled.
        with own_time.move_on_after(DNS_TIMEOUT_S):
            await self._look_up(backend, watch)
            return True
        self._record_failure(backend, watch, "the name servers do not answer")
        return False

    async def _look_up(self, backend: Backend, watch: _NameWatch) -> None:
        """Resolve the name once, and apply the answer or record the failure."""
        try:
            sockaddrs = await look_up(backend.address)
        except OSError as error:
            if isinstance(error, socket.gaierror) and error.errno in NO_SUCH_NAME:
                watch.nxdomain_count += 1
                if watch.nxdomain_count >= GONE_AFTER_NXDOMAINS and backend.endpoints:
                    watch.addresses.clear()
                    self._set_endpoints(backend, watch)
            self._record_failure(backend, watch, describe(error))
            return

        watch.nxdomain_count = 0
        ips = [ip for _, (ip, _) in sockaddrs if watch.allows_loopback or not is_loopback(ip)]
        if not ips:
            self._record_failure(backend, watch, ONLY_LOOPBACK)
            return
        if watch.fault:
            watch.fault = ""
            log.info("the name of a backend resolves again", pool=watch.pool, backend=backend.name)
        self._record_answer(backend, watch, ips)
        self._set_endpoints(backend, watch)
        self.ages.record(watch.pool, backend)

    def _record_answer(self, backend: Backend, watch: _NameWatch, answer: list[str]) -> None:
        """Add the addresses of a DNS answer to `watch`, and remove those that are gone."""
        watch.ignored_count = max(0, len(answer) - ENDPOINTS_MAX)
        now = trio.current_time()
        # A first answer continues with the backend's earlier ages, as from before a restart. If
        # there are none, its addresses get the time 0, as their real age is unknown.
        key = watch.pool, backend.name
        earlier = {} if watch.addresses else self.ages.by_backend.get(key, {})
        since_ms = int(time.time() * 1_000) if watch.addresses or earlier else 0
        watch.bridge_gap(answer, now)
        if now > watch.forget_reappearances_at:
            watch.reappearances = 0
        listed = dict.fromkeys(answer[:ENDPOINTS_MAX])
        for ip in listed:
            # An address that is known already keeps the time at which it was first seen.
            first_seen_ms, last_seen_at = watch.addresses.get(
                ip, (earlier.get(ip, since_ms), watch.former_ips.pop(ip, -math.inf))
            )
            if now - BRIEF_ABSENCE_S_MAX < last_seen_at < watch.answered_at:
                watch.reappearances += 1
                watch.forget_reappearances_at = now + FORGET_REAPPEARANCES_AFTER_S
            watch.addresses[ip] = first_seen_ms, now
        watch.answered_at = now

        hold_s = MISSING_HOLD_S if watch.reappearances >= REAPPEARANCES_MAX else 0.0
        # If there are too many addresses, those that have been missing for longest go first.
        for last_seen_at, ip in sorted((at, ip) for ip, (_, at) in watch.addresses.items()):
            is_gone = ip not in listed and last_seen_at <= now - hold_s
            if is_gone or len(watch.addresses) > ENDPOINTS_MAX:
                del watch.addresses[ip]
                keep_newest(watch.former_ips, ip, last_seen_at, ENDPOINTS_MAX)

    def _set_endpoints(self, backend: Backend, watch: _NameWatch) -> None:
        old_ips = [endpoint.ip for endpoint in backend.endpoints]
        set_addresses(
            backend, sorted((ip, since_ms) for ip, (since_ms, _) in watch.addresses.items())
        )
        new_ips = [endpoint.ip for endpoint in backend.endpoints]
        if new_ips == old_ips:
            return
        if old_ips:
            log.info(
                "the name of a backend resolves to different addresses",
                pool=watch.pool,
                backend=backend.name,
                name=backend.address.host,
                before=old_ips,
                now=new_ips,
            )
        self._on_change()

    def _record_failure(self, backend: Backend, watch: _NameWatch, reason: str) -> None:
        """Record a failed look-up, and log it; only a backend without any address goes down."""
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
