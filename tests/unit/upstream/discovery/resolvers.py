"""A resolver and a pool whose DNS answers the test chooses."""

import socket
from collections.abc import Sequence
from typing import Any

import trio

from meshlb.config.schema import PoolSettings
from meshlb.config.values.kinds import BackendSource
from meshlb.core.affinity.pins.table import ClosedTable
from meshlb.counters import ProxyCounters
from meshlb.errors import NameServerError
from meshlb.model import Address, BackendName, PoolName
from meshlb.net.dns.service_records import DnsAnswer, ServiceAddress
from meshlb.net.reactor import Reactor
from meshlb.upstream.backend import Backend
from meshlb.upstream.connections.connector import PoolContext
from meshlb.upstream.discovery.service_discovery import Discoverer
from meshlb.upstream.pool import Pool

APP = PoolName("app")
PODS = BackendSource("_http._tcp.app.test")


class FakeResolver(trio.abc.HostnameResolver):
    """Answers with `places` in rotating order, or fails with `error`, after `takes_s`."""

    def __init__(self, *places: str) -> None:
        self.places = list(places)
        self.error: Exception | None = None
        self.takes_s = 0.0
        self.answer_size = 0
        """The number of addresses in an answer; 0 means all."""
        trio.socket.set_custom_hostname_resolver(self)

    async def getaddrinfo(  # type: ignore[override] # what it is asked besides does not matter
        self, host: bytes, port: int, *rest: int
    ) -> list[object]:
        await trio.sleep(self.takes_s)
        if self.error is not None:
            raise self.error
        self.places.append(self.places.pop(0))
        return [
            (socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_STREAM, 6, "", (ip, 80))
            for ip in self.places[: self.answer_size or None]
        ]

    async def getnameinfo(self, sockaddr: object, flags: int) -> tuple[str, str]:
        raise AssertionError("nobody asks for names of addresses")


def pod(number: int, *, ip: str = "", port: int = 80) -> ServiceAddress:
    return ServiceAddress(f"app-{number}.app.test", port, ip or f"10.0.0.{number}")


class DiscoveredPool:
    """A pool, and a name server that the test plays."""

    def __init__(self, source: BackendSource = PODS, **settings: Any) -> None:
        self.services: list[ServiceAddress] = [pod(0), pod(1)]
        self.hosts: dict[str, str] = {}
        self.error = ""
        self.ttl_s = 5.0
        self.asked = 0
        self.new: list[list[str]] = []
        self.discoverer = Discoverer(
            lambda: {APP: self.pool},
            lambda pools: None,
            trio.current_time,
            look_up=self.look_up,
            find_host=self.find_host,
        )
        self.discoverer.on_found.subscribe(lambda pool, new: self.new.append([b.name for b in new]))
        self.reactor = Reactor()
        self.pool = self.make(discover=source, **settings)
        self.pool.replace(None)

    def make(
        self,
        before: Pool | None = None,
        kind: type[PoolSettings] = PoolSettings,
        name: PoolName = APP,
        **settings: Any,
    ) -> Pool:
        return Pool(
            name,
            kind.model_construct(**settings),
            PoolContext(
                reactor=self.reactor,
                counters=ProxyCounters(),
                table=ClosedTable(),
                table_now=trio.current_time,
                cookie_secrets=(b"c" * 32,),
                key_secret=b"k" * 32,
                speed_up_tls=lambda channel: None,
            ),
            on_failure=lambda backend: None,
            identify=self.discoverer.identify,
            before=before,
        )

    async def look_up(self, source: BackendSource, servers: Sequence[Address]) -> DnsAnswer:
        self.asked += 1
        await trio.lowlevel.checkpoint()
        if self.error:
            raise NameServerError(self.error)
        return DnsAnswer("app.test", tuple(self.services), self.ttl_s)

    async def find_host(self, host: str, servers: Sequence[Address]) -> str:
        await trio.lowlevel.checkpoint()
        if self.error:
            raise NameServerError(self.error)
        return self.hosts.get(host, "")

    async def begin(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.discoverer.run)
        await self.discoverer.look_up_new([self.pool])
        self.discoverer.follow([self.pool])
        await trio.sleep(0.1)
        self.probe()

    def probe(self, *, healthy: bool = True) -> None:
        for backend in self.pool.backends.values():
            backend.reason = ""
            backend.set_healthy(healthy)

    def backend(self, name: str) -> Backend:
        return self.pool.backends[BackendName(name)]

    @property
    def open(self) -> list[str]:
        """Those that take new sessions."""
        return [b.name for b in self.pool.backends.values() if b.accepts_new]

    @property
    def first(self) -> list[str]:
        """Those where new sessions begin."""
        return [name for name in self.open if name not in self.pool.backends_in_reserve()]

    @property
    def held(self) -> list[str]:
        """Those that keep the sessions that they have."""
        return [b.name for b in self.pool.backends.values() if b.accepts_pinned]


def pool_of(addresses: list[str], **health: str) -> Pool:
    listed = [{"name": f"s{at}", "address": each} for at, each in enumerate(addresses)]
    return DiscoveredPool().make(
        **dict(PoolSettings.model_validate({"health": health, "backend": listed}))
    )
