"""Adds the sites, pools and Gateway listeners from Kubernetes to a node's own configuration.

`IngressRoutes` is the result of translating all objects. A site is the routes and certificates of
one host, and "the file" is the node's configuration file. The key of a site consists of its host
and its scope, which names the listeners that serve it; the scope "" is the file's listeners that
have the option `ingress`.
"""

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
from meshlb.config.schema.client_checks import ClientChecksByHost
from meshlb.config.schema.listener import SCOPE_SEPARATOR
from meshlb.config.schema.sites import (
    NO_SITES,
    Site,
    Sites,
    apply_diff,
    diff_by_identity,
    split_key,
)
from meshlb.kubernetes.gateway.objects import Gateway
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.listener_headers import merged_listener_headers
from meshlb.model import Address, PoolName
from meshlb.records import dataclass

_WITHOUT_CERTIFICATES: Final = {"cert": None, "key": None, "certificates": (), "acme": None}
"""The changes that remove the certificates from a listener's `tls`."""

log = structlog.get_logger()


class GatewayPort(NamedTuple):
    """A port at which the nodes listen for a Gateway that has its own address.

    Attributes:
        scope: names the set of sites that is served at this port.
        node_port: the port that the nodes bind.
        public_port: the port of the Gateway's Service that leads to it.
    """

    scope: str
    node_port: int
    public_port: int
    has_tls: bool


def _client_header_of(listener: ListenerSettings, config: ControllerConfig) -> str | None:
    """Return a listener's `client_header`, which is set if only the ConfigMap knows of a proxy.

    The clients of that proxy are then unknown, and do not pass for it in an address list.
    """
    trusts_proxy = listener.trusted_proxies or listener.proxy_protocol
    is_needed = config.expects_proxy and not trusts_proxy
    return listener.client_header or ("X-Forwarded-For" if is_needed else None)


def _gateway_listeners(
    port: GatewayPort, file_listeners: Sequence[ListenerSettings], config: ControllerConfig
) -> list[ListenerSettings]:
    """Return a listener at a Gateway's `port` for each IP address of the file's Ingress listeners.

    Each copies the access rules, limits and logs of the file's listener, but not its routes, pools
    or certificates, which the author of a Gateway must not get. `config` is the controller's
    ConfigMap, which determines the header fields that are added.
    """
    config = replace(config, values={**config.values, "hsts": "false"})
    listeners_by_ip: dict[str, ListenerSettings] = {}
    # Prefer a template that has TLS if the port has, and none if the port has none.
    templates = sorted(file_listeners, key=lambda other: (other.tls is not None) != port.has_tls)
    for template in templates:
        bind = Address(template.bind.host, port.node_port)
        if template.ingress and not any(
            bind.meets(other.bind) for other in listeners_by_ip.values()
        ):
            template_tls = template.tls or TlsSettings()
            tls = template_tls.model_copy(update=_WITHOUT_CERTIFICATES)
            # If the template checks client certificates, a plain HTTP copy would bypass that
            # check, so it refuses all requests.
            refuses_all = not port.has_tls and any(check.client_ca for check in (tls, *tls.hosts))
            listener = template.model_copy(
                update={
                    "name": f"{template.name}{SCOPE_SEPARATOR}{port.scope}",
                    "bind": bind,
                    "tls": tls if port.has_tls else None,
                    "http2": True,
                    "client_header": _client_header_of(template, config),
                    "first_route_wins": True,
                    "pool": None,
                    "split": None,
                    "routes": (RouteSettings.model_construct(refuse=403),) if refuses_all else (),
                    "sni": (),
                }
            )
            headers = merged_listener_headers(listener, config, public_port=port.public_port)
            listeners_by_ip[bind.host] = listener.model_copy(update={"headers": headers})
    return list(listeners_by_ip.values())


class ServingListeners:
    """Adapts the file's listeners to behave like ingress-nginx, and adds those of Gateways."""

    def __init__(self, config: ControllerConfig) -> None:
        """Use the header fields that `config`, the controller's ConfigMap, asks for."""
        self._config = config
        self._file_listeners: tuple[ListenerSettings, ...] = ()
        self._adapted_listeners: tuple[ListenerSettings, ...] = ()
        self._closed_hosts: set[str] = set()
        """The hosts that `sites_for` has last made answer 503, so that each is logged once."""
        self._listeners_by_port: dict[GatewayPort, list[ListenerSettings]] = {}

    def listeners_for(
        self, settings: Settings, gateways: Mapping[Name, Gateway]
    ) -> tuple[ListenerSettings, ...]:
        """Return all listeners. Unchanged ones keep their identity, which avoids a full reload."""
        if settings.listeners is not self._file_listeners:
            self._file_listeners = settings.listeners
            self._listeners_by_port = {}
            self._adapted_listeners = tuple(
                self._adapt_for_ingress(listener) if listener.ingress else listener
                for listener in self._file_listeners
            )

        # Listeners in the scope "" are served by the file's listeners, and need no port.
        ports = dict.fromkeys(
            GatewayPort(listener.scope, node_port, listener.port, listener.has_tls)
            for gateway in gateways.values()
            for listener in gateway.listeners
            if listener.scope and (node_port := gateway.target_ports.get(listener.port))
        )
        self._listeners_by_port = {
            port: self._listeners_by_port.get(port)
            or _gateway_listeners(port, self._file_listeners, self._config)
            for port in ports
        }
        return self._adapted_listeners + tuple(
            listener for listeners in self._listeners_by_port.values() for listener in listeners
        )

    def _adapt_for_ingress(self, listener: ListenerSettings) -> ListenerSettings:
        headers = merged_listener_headers(listener, self._config)
        client_header = _client_header_of(listener, self._config)
        changes = {"headers": headers, "client_header": client_header, "first_route_wins": True}
        if "drop_underscore_headers" not in listener.model_fields_set:
            changes["drop_underscore_headers"] = self._config.drops_underscore_headers
        return listener.model_copy(update=changes)

    def sites_for(self, settings: Settings, sites: Sites) -> Sites:
        """Return `sites`, with 503 for HTTPS where a site's CA would replace a `client_ca`.

        A handshake has one set of CAs. Using the site's would bypass the listener's check of client
        certificates, and using the listener's would bypass the site's.
        """
        closed: dict[str, Site] = {}
        for tls in (listener.tls for listener in settings.listeners if listener.ingress):
            if tls is None or tls.client_ca is None:
                continue
            checks = ClientChecksByHost(tls, sites.in_scope(""))
            for host, check in checks.from_sites.items():
                # The site's CA takes effect unless the listener's `tls.hosts` lists the host. A
                # wildcard also covers names that are not listed there.
                if "*" in host or checks.find(host.encode()) is check:
                    refusal = RouteSettings.model_construct(host=host or None, refuse=503)
                    closed[host] = replace(sites.hosts[host], secure=(refusal,), client_check=None)
        for host in sorted(closed.keys() - self._closed_hosts):
            log.warning(
                "Ingress host closed: `auth-tls-secret` would replace a listener's `client_ca`",
                host=host or "*",
                reason="remove the annotation, or give the host its CA in `tls.hosts`",
            )
        self._closed_hosts = set(closed)
        return replace(sites, hosts=apply_diff(sites.hosts, closed)) if closed else sites


def _unavailable_site(key: str, site: Site) -> Site:
    """Return a site that has the certificates of `site`, and answers all requests with 503."""
    host = split_key(key)[1]
    routes = (RouteSettings.model_construct(host=host if host.strip("*") else None, refuse=503),)
    closed = Site(
        routes, routes, site.certificates, site.named_certificates, is_excluded=site.is_excluded
    )
    # Keep the identity of a site that answers 503 already, so that it does not count as changed.
    return site if site == closed else closed


@dataclass(frozen=True, slots=True, eq=False)
class IngressRoutes:
    """The sites, pools and Gateways that result from translating all Kubernetes objects."""

    listeners: ServingListeners
    sites: Sites = NO_SITES
    pools: Mapping[PoolName, PoolSettings] = field(default_factory=dict)
    gateways: Mapping[Name, Gateway] = field(default_factory=dict)

    def changed_since(self, last_good: IngressRoutes) -> set[str]:
        """Return the keys of the sites that differ from those in `last_good`, or whose pools do."""
        changed_pools = diff_by_identity(last_good.pools, self.pools).keys()
        return {
            key
            for key, site in self.sites.hosts.items()
            if site is not last_good.sites.hosts.get(key)
            or not changed_pools.isdisjoint(site.pools)
        }

    def holding_back(
        self, keys: Collection[str], last_good: IngressRoutes, restricted: Collection[str]
    ) -> IngressRoutes:
        """Return these routes, but with the sites `keys` as they were in `last_good`.

        A site answers 503 instead if it is in `restricted`, which has the sites that may have got a
        stricter access rule, or if it is new, as a wildcard would otherwise get its requests.
        """
        if not keys:
            return self
        hosts = {key: site for key, site in self.sites.hosts.items() if key not in keys}
        used_pools = {name for site in hosts.values() for name in site.pools}
        pools = {name: pool for name, pool in self.pools.items() if name in used_pools}
        for key in keys:
            site = last_good.sites.hosts.get(key)
            if site is None or key in restricted:
                site = _unavailable_site(key, site or self.sites.hosts.get(key, Site()))
            hosts[key] = site
            pools |= {name: last_good.pools[name] for name in site.pools if name not in pools}
        sites = replace(self.sites, hosts=hosts, pools=frozenset(pools))
        return replace(self, sites=sites, pools=pools)

    def add_to(self, settings: Settings) -> Settings:
        """Return `settings` plus these sites and pools; the file's pool wins if names collide."""
        if not any(listener.ingress for listener in settings.listeners):
            return settings
        # The first unpacking puts the file's pools first in the order; the last lets them win.
        pools = MappingProxyType({**settings.pools, **self.pools, **settings.pools})
        with_listeners = settings.model_copy(
            update={"listeners": self.listeners.listeners_for(settings, self.gateways)}
        )
        # A change of a Gateway may affect no site or listener. If `Sites` were still the identical
        # object, that would cause a full reload, so copy it.
        sites = replace(self.sites) if self.gateways else self.sites
        return with_listeners.with_sites(self.listeners.sites_for(settings, sites), pools)
