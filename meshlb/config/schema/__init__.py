"""The configuration as frozen, typed settings: every option, with its meaning, range and default.

Each TOML table of the configuration has a module here, and `table` has their base class. The
docstring below a field is that option's text in `docs/configuration.md`: what it does, and how to
choose its value. The `ValueKind` in a field's annotation, such as `duration("1s", "1h")`, parses
the option and defines its allowed values (see `values.kinds`). `config.checks` finds the errors
that involve several options.

This package opens no socket, and no file except error pages, whose content is part of the settings
(see `config.values.error_pages`).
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
from meshlb.config.schema.redis import RedisSettings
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
    """What the loader found when it expanded the option `include`; it is kept for warnings."""

    origins: Mapping[str, tuple[str, str]]
    """For each included route and pool, its file, and where it stands in that file."""
    unmatched: tuple[str, ...]
    """The patterns of `include` that match no file."""
    empty: tuple[str, ...]
    """The included files that add nothing. A tool that fails may leave such a file behind."""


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
    # These two are not options, so no file can set them.
    _sites: Sites | None = PrivateAttr(default=None)
    _inclusion: Inclusion | None = PrivateAttr(default=None)

    @property
    def inclusion(self) -> Inclusion:
        """What the loader found when it expanded `include`; empty if nothing was recorded."""
        return self._inclusion or Inclusion({}, (), ())

    def with_inclusion(self, inclusion: Inclusion) -> Settings:
        """Return a copy of these settings that records the result of expanding `include`."""
        changed = self.model_copy()
        changed._inclusion = inclusion
        return changed

    @property
    def sites(self) -> Sites:
        """The routes and certificates from Kubernetes, which listeners with `ingress` serve."""
        return self._sites or NO_SITES

    def with_sites(self, sites: Sites, pools: Mapping[PoolName, PoolSettings]) -> Settings:
        """Return a copy of these settings with `sites`.

        `pools` replaces all pools, so it has to contain both those of the file and those of the
        sites.
        """
        changed = self.model_copy(update={"pools": pools})
        changed._sites = sites
        return changed

    def is_floating(self, address: Address) -> bool:
        """Return whether `address` is a floating IP, a virtual one that moves between nodes."""
        floating = () if self.cluster is None else self.cluster.addresses
        return any(str(interface.ip) == address.host for interface in floating)

    def listener_ips(self, machine_ips: Sequence[str]) -> list[str]:
        """Return the IP addresses at which the listeners accept clients, without duplicates.

        A wildcard `bind` expands to the machine's own addresses of the same IP version, which the
        caller passes in.
        """
        wildcards = {
            "0.0.0.0": [ip for ip in machine_ips if ":" not in ip],
            "::": [ip for ip in machine_ips if ":" in ip],
        }
        bind_hosts = (listener.bind.host for listener in self.listeners)
        return list(dict.fromkeys(ip for host in bind_hosts for ip in wildcards.get(host, [host])))

    @property
    def splits(self) -> dict[str, PoolWeights]:
        """All weighted splits between pools, by name. If a name repeats, the last weights win."""
        listener_splits = (split for listener in self.listeners for split in listener.splits)
        return {split.name: split for split in (*listener_splits, *self.sites.splits)}

    @property
    def session_groups(self) -> dict[PoolName, list[PoolName]]:
        """The groups of pools that share sessions (`sessions_of`), by the name of each member.

        A group's list begins with the pool that owns the sessions.
        """
        groups: dict[PoolName, list[PoolName]] = {}
        for name, pool in self.pools.items():
            if (owner := pool.sessions_of) is not None:
                # The owner and all members map to the same list object.
                groups[name] = groups.setdefault(owner, [owner])
                groups[name].append(name)
        return groups

    @property
    def access_log_tables(self) -> dict[tuple[str | int, ...], ListenerSettings | RedisSettings]:
        """The tables that may have an `access_log`, by option path, such as `("listener", 0)`."""
        return {
            **{("listener", index): listener for index, listener in enumerate(self.listeners)},
            **({} if self.redis is None else {("redis",): self.redis}),
        }

    @property
    def dns_answer_addresses(self) -> tuple[str, ...]:
        """The addresses of this node that the built-in name server (`[dns]`) gives to clients."""
        if self.dns is None:
            return ()
        if self.dns.addresses or self.cluster is None:
            return self.dns.addresses
        # By default, clients use the address at which the other members reach this node.
        return ((self.cluster.advertise or self.cluster.bind).host,)


def binds_of(settings: Settings) -> Iterator[tuple[Address, SocketKind]]:
    """Yield each address that a node binds, with the type of its socket."""
    if settings.cluster is not None:
        yield settings.cluster.bind, SOCK_STREAM
        yield settings.cluster.bind, SOCK_DGRAM
    if settings.dns is not None:
        for bind in settings.dns.bind:
            yield bind, SOCK_STREAM
            yield bind, SOCK_DGRAM
    if settings.redis is not None:
        yield settings.redis.bind, SOCK_STREAM
    if isinstance(settings.admin.bind, Address):  # Otherwise it is a Unix socket.
        yield settings.admin.bind, SOCK_STREAM
    for listener in settings.listeners:
        yield listener.bind, SOCK_DGRAM if listener.protocol == "udp" else SOCK_STREAM
