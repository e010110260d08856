"""Holds what the listeners of a data plane have loaded: certificates, users and forward proxies.

Loading may fail and takes time, so a reload does it in threads, without changing the attributes.
`DataPlane.commit` then assigns the results. In a partial reload, a `SitesChange` lists the
Kubernetes sites (host names) and listeners that have changed; a full reload passes None instead.
"""

from collections.abc import Mapping
from functools import partial
from pathlib import Path

import structlog

from meshlb.config.changes import SitesChange
from meshlb.config.schema import Settings
from meshlb.errors import ConfigError
from meshlb.files.disk_threads import in_own_thread
from meshlb.net.tls.to_clients import ServerTls
from meshlb.proxy.data_plane.reload_preparation import DataPlaneFactory, PreparedChange
from meshlb.proxy.listeners.forward_proxy import ForwardRoutes
from meshlb.proxy.logins.login_settings import users_of
from meshlb.proxy.logins.password_check import Users

log = structlog.get_logger()


class ListenerResources:
    """The loaded parts of the listeners that are in force.

    Attributes:
        tls: the certificates and keys of each listener that speaks TLS, by its name.
        forward_routes: the routes of each forward proxy, by the name of its listener.
        users: the users whom routes admit, by the file that lists them.
    """

    def __init__(self, factory: DataPlaneFactory, settings: Settings) -> None:
        """Load everything for the start of the process; raise `ConfigError` for a bad file."""
        self._factory = factory
        self.tls: Mapping[str, ServerTls] = factory.make_server_tls(
            settings.listeners, {}, settings.sites
        )
        self.forward_routes: Mapping[str, ForwardRoutes] = factory.make_forward_routes(
            settings, before={}
        )
        self.users: Mapping[Path, Users] = users_of(settings.listeners, {}, settings.sites)

    async def load_tls_and_forward(
        self, settings: Settings, sites_change: SitesChange | None
    ) -> tuple[Mapping[str, ServerTls], Mapping[str, ForwardRoutes]]:
        """Return the TLS contexts and forward proxies' routes for new settings, by listener name.

        This also prepares the listeners' tracers.
        """
        tls = self.tls
        forward = self.forward_routes
        if sites_change is None:
            # A thousand certificates take a second or two. A thread loads them, so that clients are
            # still served.
            make_tls = partial(
                self._factory.make_server_tls, settings.listeners, tls, settings.sites
            )
            tls = await in_own_thread(make_tls)
            if any(each.tracing for each in settings.listeners):
                await in_own_thread(self._factory.tracers.prepare, settings.listeners)
            make_forward = partial(self._factory.make_forward_routes, settings, before=forward)
            forward = await in_own_thread(make_forward)
        elif sites_change.listeners:
            # Kubernetes Gateways have added, changed or removed listeners; None is a removed one.
            added = filter(None, sites_change.listeners.values())
            tls = {name: each for name, each in tls.items() if name not in sites_change.listeners}
            tls |= await in_own_thread(self._factory.make_server_tls, added, {}, settings.sites)
        return tls, forward

    def load_users(
        self, settings: Settings, sites_change: SitesChange | None
    ) -> Mapping[Path, Users]:
        """Load each `users_file`. A partial reload reads only the new files that sites name."""
        if sites_change is None:
            return users_of(settings.listeners, self.users, settings.sites)
        listener_files = {
            route.users_file for listener in settings.listeners for route in listener.routes
        }
        unchanged = {file: self.users[file] for file in listener_files if file is not None}
        return unchanged | users_of((), self.users, settings.sites)

    def apply_site_certificates(self, change: PreparedChange, sites_change: SitesChange) -> None:
        """Apply a partial reload: give each listener the certificates of its changed sites."""
        by_listener = {}
        tls_listeners = (each for each in change.settings.listeners if each.tls is not None)
        for listener in tls_listeners:
            is_new = listener.name in sites_change.listeners
            contexts = change.tls if is_new else self.tls
            tls = by_listener[listener.name] = contexts[listener.name]
            # A listener's `scope` selects the sites that it serves.
            tls.use_sites(
                change.settings.sites.in_scope(listener.scope),
                sites_change.hosts_in(listener.scope),
            )
            if is_new:  # The secrets may have changed since the reload was prepared.
                tls.use_secrets(self._factory.cookie_secrets)
        self.tls = by_listener

    def load_issued_certificates(self, settings: Settings) -> None:
        """Rebuild `tls` for the listeners whose certificates the cluster obtains by ACME."""
        for listener in settings.listeners:
            if listener.tls is not None and listener.tls.acme is not None:
                try:
                    self.tls = {
                        **self.tls,
                        **self._factory.make_server_tls([listener], self.tls, settings.sites),
                    }
                except ConfigError as error:
                    log.error(
                        "cannot load a listener's new certificates; keeping the previous ones",
                        reason=str(error),
                    )

    def forget_destinations(self) -> None:
        """Clear the forward proxies' caches of destinations, which may be outdated."""
        for routes in self.forward_routes.values():
            routes.hops.forget()
