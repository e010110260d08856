"""Adds the translation of all objects to the settings of a node.

Owns what the objects change about listeners. Must not know how objects are translated.
"""

from collections.abc import Mapping
from dataclasses import field, replace
from types import MappingProxyType

import structlog

from meshlb.config.schema import (
    ListenerSettings,
    PoolSettings,
    RouteSettings,
    Settings,
)
from meshlb.config.schema.client_checks import ChecksByHost
from meshlb.config.schema.sites import NO_SITES, Site, Sites, patched
from meshlb.kubernetes.gateway.objects import Gateway
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.fields import headers_of
from meshlb.model import PoolName
from meshlb.records import dataclass

log = structlog.get_logger()


class ServingListeners:
    """Makes the listeners of the file serve as those of ingress-nginx do."""

    def __init__(self, config: ControllerConfig) -> None:
        """Use the header fields that `config` asks for."""
        self._config = config
        self._given: tuple[ListenerSettings, ...] = ()
        self._made: tuple[ListenerSettings, ...] = ()
        self._closed: set[str] = set()

    def of(self, settings: Settings) -> tuple[ListenerSettings, ...]:
        """Return the listeners; the very same ones as before tell that only sites have changed."""
        if settings.listeners is not self._given:
            self._given = settings.listeners
            self._made = tuple(
                self._serving(each) if each.ingress else each for each in self._given
            )
        return self._made

    def _serving(self, listener: ListenerSettings) -> ListenerSettings:
        headers = headers_of(listener, self._config)
        return listener.model_copy(update={"headers": headers, "first_route_wins": True})

    def sites_for(self, settings: Settings, sites: Sites) -> Sites:
        """Return `sites`, but refuse TLS clients of those that would replace a `client_ca`.

        A handshake has one set of CAs. Those of the site would let its clients past the guard of
        the listener, and those of the listener would let others into the site.
        """
        closed: dict[str, Site] = {}
        for tls in (each.tls for each in settings.listeners if each.ingress):
            if tls is None or tls.client_ca is None:
                continue
            checks = ChecksByHost(tls, sites)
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


@dataclass(frozen=True, slots=True, eq=False)
class IngressRoutes:
    """The translation of all objects."""

    listeners: ServingListeners
    sites: Sites = NO_SITES
    pools: Mapping[PoolName, PoolSettings] = field(default_factory=dict)
    gateways: Mapping[Name, Gateway] = field(default_factory=dict)

    def add_to(self, settings: Settings) -> Settings:
        """Return `settings` with these sites, and with their pools unless the file has these."""
        if not any(each.ingress for each in settings.listeners):
            return settings
        pools = MappingProxyType({**settings.pools, **self.pools, **settings.pools})
        serving = settings.model_copy(update={"listeners": self.listeners.of(settings)})
        return serving.with_sites(self.listeners.sites_for(settings, self.sites), pools)
