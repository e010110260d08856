"""Adds the sites, pools and Gateway listeners from Kubernetes to the settings of a node's file."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import field, replace
from types import MappingProxyType
from typing import Final, NamedTuple

import structlog

from meshlb.config.schema import (
    ListenerSettings,
    PoolSettings,
    RouteSettings,
    Settings,
    TlsSettings,
)
from meshlb.config.schema.client_checks import ChecksByHost
from meshlb.config.schema.listener import SCOPE_MARK
from meshlb.config.schema.sites import NO_SITES, Site, Sites, differing, patched, split_key
from meshlb.kubernetes.gateway.objects import Gateway
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.fields import headers_of
from meshlb.model import Address, PoolName
from meshlb.records import dataclass

_WITHOUT_CERTIFICATES: Final = {"cert": None, "key": None, "certificates": (), "acme": None}

log = structlog.get_logger()


class GatewayPort(NamedTuple):
    """A port at which the nodes listen for a Gateway that has its own address.

    Attributes:
        public: the port of the Gateway's Service that leads to it.
    """

    scope: str
    number: int
    public: int
    has_tls: bool


def _listeners_at(
    port: GatewayPort, of_file: Sequence[ListenerSettings], config: ControllerConfig
) -> list[ListenerSettings]:
    """Return a listener for each IP address at which the file serves Ingress objects.

    Each copies the access rules, limits and logs of the file's listener, but not its routes, pools
    or certificates, which the author of a Gateway must not get.
    """
    config = replace(config, values={**config.values, "hsts": "false"})
    made: dict[str, ListenerSettings] = {}
    for model in sorted(of_file, key=lambda each: (each.tls is not None) != port.has_tls):
        bind = Address(model.bind.host, port.number)
        if model.ingress and not any(bind.meets(each.bind) for each in made.values()):
            given = model.tls or TlsSettings()
            tls = given.model_copy(update=_WITHOUT_CERTIFICATES)
            # The file has no plain listener here, so one would bypass the check of certificates.
            is_closed = not port.has_tls and any(each.client_ca for each in (tls, *tls.hosts))
            listener = model.model_copy(
                update={
                    "name": f"{model.name}{SCOPE_MARK}{port.scope}",
                    "bind": bind,
                    "tls": tls if port.has_tls else None,
                    "http2": True,
                    "first_route_wins": True,
                    "pool": None,
                    "split": None,
                    "routes": (RouteSettings.model_construct(refuse=403),) if is_closed else (),
                    "sni": (),
                }
            )
            headers = headers_of(listener, config, public_port=port.public)
            made[bind.host] = listener.model_copy(update={"headers": headers})
    return list(made.values())


class ServingListeners:
    """Makes the file's listeners serve as those of ingress-nginx do, and adds those of Gateways."""

    def __init__(self, config: ControllerConfig) -> None:
        """Use the header fields that `config` asks for."""
        self._config = config
        self._given: tuple[ListenerSettings, ...] = ()
        self._made: tuple[ListenerSettings, ...] = ()
        self._closed: set[str] = set()
        self._of_ports: dict[GatewayPort, list[ListenerSettings]] = {}

    def of(
        self, settings: Settings, gateways: Mapping[Name, Gateway]
    ) -> tuple[ListenerSettings, ...]:
        """Return the listeners. Unchanged ones keep their identity, which avoids a full reload."""
        if settings.listeners is not self._given:
            self._given = settings.listeners
            self._of_ports = {}
            self._made = tuple(
                self._serving(each) if each.ingress else each for each in self._given
            )
        ports = dict.fromkeys(
            GatewayPort(each.scope, number, each.port, each.has_tls)
            for gateway in gateways.values()
            for each in gateway.listeners
            if each.scope and (number := gateway.ports.get(each.port))
        )
        self._of_ports = {
            p: self._of_ports.get(p) or _listeners_at(p, self._given, self._config) for p in ports
        }
        return self._made + tuple(each for made in self._of_ports.values() for each in made)

    def _serving(self, listener: ListenerSettings) -> ListenerSettings:
        headers = headers_of(listener, self._config)
        return listener.model_copy(update={"headers": headers, "first_route_wins": True})

    def sites_for(self, settings: Settings, sites: Sites) -> Sites:
        """Return `sites`, with 503 for HTTPS where a site's CA would replace a `client_ca`.

        A handshake has one set of CAs. Using the site's would bypass the listener's check of client
        certificates, and using the listener's would bypass the site's.
        """
        closed: dict[str, Site] = {}
        for tls in (each.tls for each in settings.listeners if each.ingress):
            if tls is None or tls.client_ca is None:
                continue
            checks = ChecksByHost(tls, sites.in_scope(""))
            for host, check in checks.of_sites.items():
                # A pattern also covers names that `tls.hosts` does not list.
                if "*" in host or checks.find(host.encode()) is check:
                    refusal = RouteSettings.model_construct(host=host or None, refuse=503)
                    closed[host] = replace(sites.hosts[host], secure=(refusal,), client_check=None)
        for host in sorted(closed.keys() - self._closed):
            log.warning(
                "Ingress host closed: `auth-tls-secret` would replace a listener's `client_ca`",
                host=host or "*",
                reason="remove the annotation, or give the host its CA in `tls.hosts`",
            )
        self._closed = set(closed)
        return replace(sites, hosts=patched(sites.hosts, closed)) if closed else sites


def _closed(key: str, site: Site) -> Site:
    """Return a site with the certificates of `site` that answers 503."""
    host = split_key(key)[1]
    routes = (RouteSettings.model_construct(host=host if host.strip("*") else None, refuse=503),)
    closed = Site(
        routes, routes, site.certificates, site.named_certificates, is_excluded=site.is_excluded
    )
    return site if site == closed else closed


@dataclass(frozen=True, slots=True, eq=False)
class IngressRoutes:
    """The translation of all objects."""

    listeners: ServingListeners
    sites: Sites = NO_SITES
    pools: Mapping[PoolName, PoolSettings] = field(default_factory=dict)
    gateways: Mapping[Name, Gateway] = field(default_factory=dict)

    def changed_since(self, good: "IngressRoutes") -> set[str]:
        """Return the keys of the sites that differ from those in `good`, or whose pools do."""
        pools = differing(good.pools, self.pools).keys()
        return {
            key
            for key, site in self.sites.hosts.items()
            if site is not good.sites.hosts.get(key) or not pools.isdisjoint(site.pools)
        }

    def holding_back(
        self, keys: Collection[str], good: "IngressRoutes", restricted: Collection[str]
    ) -> "IngressRoutes":
        """Return these routes, but with the sites `keys` as they were in `good`.

        A site answers 503 instead if it is `restricted`, as it may have got a stricter access rule,
        or if it is new, as a wildcard would otherwise get its requests.
        """
        if not keys:
            return self
        hosts = {key: site for key, site in self.sites.hosts.items() if key not in keys}
        used = {name for site in hosts.values() for name in site.pools}
        pools = {name: pool for name, pool in self.pools.items() if name in used}
        for key in keys:
            site = good.sites.hosts.get(key)
            if site is None or key in restricted:
                site = _closed(key, site or self.sites.hosts.get(key, Site()))
            hosts[key] = site
            pools |= {name: good.pools[name] for name in site.pools if name not in pools}
        sites = replace(self.sites, hosts=hosts, pools=frozenset(pools))
        return replace(self, sites=sites, pools=pools)

    def add_to(self, settings: Settings) -> Settings:
        """Return `settings` plus these sites and pools; the file's pool wins if names collide."""
        if not any(each.ingress for each in settings.listeners):
            return settings
        pools = MappingProxyType({**settings.pools, **self.pools, **settings.pools})
        serving = settings.model_copy(
            update={"listeners": self.listeners.of(settings, self.gateways)}
        )
        # Copy: the identical `Sites` object would turn a Gateway's change into a full reload.
        sites = replace(self.sites) if self.gateways else self.sites
        return serving.with_sites(self.listeners.sites_for(settings, sites), pools)
