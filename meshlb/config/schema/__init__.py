"""The configuration as frozen, typed settings: every option, with its meaning, range and default.

Each table of the configuration has a module; `table` has their base class. The docstring below a
field is that option's text in `docs/configuration.md`: what it does, and how to choose its value.
The option's kind defines the allowed values (see `values.kinds`), and `checks` finds the faults
that involve several options. Opens no socket, and no file except error pages, whose content is part
of the settings (see `config.values.error_pages`).
"""

from collections.abc import Iterator, Mapping, Sequence
from socket import SOCK_DGRAM, SOCK_STREAM, SocketKind
from types import MappingProxyType
from typing import Annotated, NamedTuple

from pydantic import AfterValidator, Field, PrivateAttr

from meshlb.config.schema.auth import AuthSettings
from meshlb.config.schema.cluster import ClusterSettings
from meshlb.config.schema.dns import DnsSettings
from meshlb.config.schema.kubernetes import KubernetesSettings
from meshlb.config.schema.listener import ListenerSettings
from meshlb.config.schema.node import ADMIN_ADDRESS, AdminSettings, NodeSettings
from meshlb.config.schema.pool import (
    BackendHealthSettings,
    BackendSettings,
    HealthSettings,
    PoolSettings,
)
from meshlb.config.schema.redis import PubsubSettings, RedisSettings
from meshlb.config.schema.route import HeaderSettings, LimitSettings, RouteSettings
from meshlb.config.schema.sites import NO_SITES, Sites
from meshlb.config.schema.table import LABEL, Table
from meshlb.config.schema.tls import (
    AcmeSettings,
    CertificateSettings,
    PoolTlsSettings,
    TlsSettings,
)
from meshlb.config.schema.tracing import TracingSettings
from meshlb.config.schema.webhook import WebhookSettings
from meshlb.config.values.include_patterns import INCLUDE_PATTERN
from meshlb.config.values.pool_weights import PoolWeights
from meshlb.model import Address, PoolName

__all__ = [
    "ADMIN_ADDRESS",
    "LABEL",
    "AcmeSettings",
    "AdminSettings",
    "AuthSettings",
    "BackendHealthSettings",
    "BackendSettings",
    "CertificateSettings",
    "ClusterSettings",
    "DnsSettings",
    "HeaderSettings",
    "HealthSettings",
    "KubernetesSettings",
    "LimitSettings",
    "ListenerSettings",
    "PoolSettings",
    "PoolTlsSettings",
    "PubsubSettings",
    "RedisSettings",
    "RouteSettings",
    "Settings",
    "Table",
    "TlsSettings",
    "TracingSettings",
]

Pools = Annotated[
    Mapping[Annotated[PoolName, LABEL], PoolSettings], AfterValidator(MappingProxyType)
]


class Inclusion(NamedTuple):
    """The result of `include`, for warnings."""

    origins: Mapping[str, tuple[str, str]]
    """The files and option paths of routes and pools; see `faults.origins`."""
    unmatched: tuple[str, ...]
    """The patterns that match no file."""
    empty: tuple[str, ...]
    """The files that add nothing, as a tool may leave them when it fails."""


class Settings(Table):
    """The whole file."""

    include: tuple[Annotated[str, INCLUDE_PATTERN], ...] = ()
    """Further files with routes and pools, so that [each team or tool can have its
    own](reloading.md#several-files). Write it above the first table. A file that is named without
    `*` must exist, and `*` skips hidden files.

    An included file only adds: a pool or route that another file has is an error. All other
    settings stay in the main file, and relative paths start at its folder. The main file's routes
    come first, then those of each pattern, by file name.

    A push carries all included files, and needs `--force` to remove one. It never carries those
    with an absolute path, or one that leaves the folder. Use such a path for a tool that writes its
    file on each node and runs `meshlb reload`."""

    node: NodeSettings = Field(default_factory=NodeSettings)
    cluster: ClusterSettings | None = None
    dns: DnsSettings | None = None
    admin: AdminSettings = Field(default_factory=AdminSettings)
    kubernetes: KubernetesSettings | None = None
    webhook: WebhookSettings | None = None
    listeners: tuple[ListenerSettings, ...] = Field(default=(), alias="listener")
    pools: Pools = Field(default_factory=lambda: MappingProxyType({}), alias="pool")
    redis: RedisSettings | None = None
    pubsub: PubsubSettings | None = None
    _sites: Sites | None = PrivateAttr(default=None)
    _inclusion: Inclusion | None = PrivateAttr(default=None)

    @property
    def inclusion(self) -> Inclusion:
        """The result of `include`."""
        return self._inclusion or Inclusion({}, (), ())

    def with_inclusion(self, inclusion: Inclusion) -> "Settings":
        """Return these settings with `inclusion`."""
        changed = self.model_copy()
        changed._inclusion = inclusion
        return changed

    @property
    def sites(self) -> Sites:
        """What listeners with `ingress` serve in addition to their own routes."""
        return self._sites or NO_SITES

    def with_sites(self, sites: Sites, pools: Mapping[PoolName, PoolSettings]) -> "Settings":
        """Return these settings with `sites`; `pools` are all pools, including theirs."""
        changed = self.model_copy(update={"pools": pools})
        changed._sites = sites
        return changed

    def floats(self, address: Address) -> bool:
        """Return whether `address` is a floating address, which this node holds only at times."""
        floating = () if self.cluster is None else self.cluster.addresses
        return any(str(each.ip) == address.host for each in floating)

    def client_hosts(self, own: Sequence[str]) -> list[str]:
        """Return the IP addresses that listeners serve, if this machine has the addresses `own`."""
        wildcards = {
            "0.0.0.0": [each for each in own if ":" not in each],
            "::": [each for each in own if ":" in each],
        }
        bound = (each.bind.host for each in self.listeners)
        return list(dict.fromkeys(host for each in bound for host in wildcards.get(each, [each])))

    @property
    def splits(self) -> dict[str, PoolWeights]:
        """All splits by their names, each with the weights of the last place that has it."""
        own = (split for listener in self.listeners for split in listener.splits)
        return {split.name: split for split in (*own, *self.sites.splits)}

    @property
    def session_groups(self) -> dict[PoolName, list[PoolName]]:
        """For each pool that shares sessions, all pools that have them; their owner is first."""
        groups: dict[PoolName, list[PoolName]] = {}
        for name, pool in self.pools.items():
            if (owner := pool.sessions_of) is not None:
                groups[name] = groups.setdefault(owner, [owner])
                groups[name].append(name)
        return groups

    @property
    def redis_clients(self) -> RedisSettings | PubsubSettings | None:
        """The table `[redis]`, or else `[pubsub]`; None if the node serves no Redis clients."""
        return self.redis or self.pubsub

    @property
    def logging_tables(self) -> dict[tuple[str | int, ...], ListenerSettings | PubsubSettings]:
        """The tables that may have an `access_log`, by their option paths."""
        ports = {"redis": self.redis, "pubsub": self.pubsub}
        return {
            **{("listener", number): each for number, each in enumerate(self.listeners)},
            **{(name,): each for name, each in ports.items() if each is not None},
        }

    @property
    def client_addresses(self) -> tuple[str, ...]:
        """The addresses of this node that `[dns]` gives to clients."""
        if self.dns is None or self.dns.addresses or self.cluster is None:
            return () if self.dns is None else self.dns.addresses
        return ((self.cluster.advertise or self.cluster.bind).host,)


def binds_of(settings: Settings) -> Iterator[tuple[Address, SocketKind]]:
    """Yield each address that a node binds, with the type of its socket."""
    if settings.cluster is not None:
        yield settings.cluster.bind, SOCK_STREAM
        yield settings.cluster.bind, SOCK_DGRAM
    for bind in () if settings.dns is None else settings.dns.bind:
        yield bind, SOCK_STREAM
        yield bind, SOCK_DGRAM
    if settings.redis_clients is not None:
        yield settings.redis_clients.bind, SOCK_STREAM
    if isinstance(settings.admin.bind, Address):
        yield settings.admin.bind, SOCK_STREAM
    for listener in settings.listeners:
        yield listener.bind, SOCK_DGRAM if listener.protocol == "udp" else SOCK_STREAM
