"""Builds the routes of listeners, together with the pools to which they lead.

`for_listener` uses the settings in force. `for_change` uses those of a reload that is being
prepared, and runs in a thread. A reload is partial if only Kubernetes sites (host names with their
routes) have changed; its `sites_change` then lists them.
"""

import threading
from collections.abc import Callable, Mapping

import trio

from meshlb.config.schema import ListenerSettings, RouteSettings, Settings
from meshlb.config.schema.sites import split_key
from meshlb.core.affinity.split import SplitRegistry
from meshlb.core.load.rate_limits import LimitPlan, Limits
from meshlb.core.protocols.http.error_pages import ErrorPages
from meshlb.model import PoolName
from meshlb.proxy.data_plane.listener_resources import ListenerResources
from meshlb.proxy.data_plane.reload_preparation import DataPlaneFactory, PreparedChange
from meshlb.proxy.listeners.listener import StreamListener
from meshlb.proxy.listeners.listener_set import ListenerSet
from meshlb.proxy.routing.acme_exception import HttpsListener
from meshlb.proxy.routing.guarded_fields import GuardedFields, guarded_fields_of
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from meshlb.upstream.pool import Pool


class RouteBuilder:
    """Creates the `ListenerPools` of a data plane's listeners: their routes and pools.

    Attributes:
        nursery: the nursery of the data plane, once that runs; file servers start tasks in it.
    """

    def __init__(
        self,
        factory: DataPlaneFactory,
        resources: ListenerResources,
        listeners: ListenerSet,
        *,
        limits: Limits,
        splits: SplitRegistry,
        settings: Callable[[], Settings],
    ) -> None:
        """Store the dependencies.

        Args:
            limits: the rate limits in force.
            splits: the state of the routes that divide sessions between pools by weight.
            settings: returns the settings in force.
        """
        self._factory = factory
        self._resources = resources
        self._listeners = listeners
        self._limits = limits
        self._splits = splits
        self._settings = settings
        self._last_guarded: tuple[Settings, GuardedFields] | None = None
        self.nursery: trio.Nursery | None = None

    def for_listener(
        self,
        listener: ListenerSettings,
        pools: Mapping[PoolName, Pool],
        limits: LimitPlan | None = None,
    ) -> ListenerPools:
        """Return the pools and routes of one listener, under the settings in force.

        The routes' rate limits are added to `limits`, or without it to the limits in force.
        """
        settings = self._settings()
        return ListenerPools(
            listener,
            pools,
            forward_proxy_routes=self._resources.forward_routes.get(listener.name),
            # These are the responses to ACME challenges, which the routes serve.
            challenges=self._factory.issued_certificates.answers,
            make_internal_pool=self._make_internal_pool,
            limits=limits or self._limits,
            users=self._resources.users,
            admin=settings.admin,
            splits=self._splits,
            sites=settings.sites,
            guarded_fields=self._guarded_fields_of(settings),
            https_listeners=self._https_listeners,
        )

    def for_change(
        self, change: PreparedChange, before: Mapping[str, ListenerPools], loop_thread: int
    ) -> dict[str, ListenerPools]:
        """Return the pools and routes of the listeners that `change` concerns. Runs in a thread.

        Args:
            before: the pools and routes in force, by the name of their listener.
            loop_thread: the id of the thread that runs the event loop.
        """

        def make_internal_pool(route: RouteSettings, pages: tuple[ErrorPages, ...]) -> Pool:
            # This pool has to be made in the thread of the event loop.
            if threading.get_ident() == loop_thread:  # No thread could be started.
                return self._make_internal_pool(route, pages)
            return trio.from_thread.run_sync(self._make_internal_pool, route, pages)

        sites_change = change.sites_change
        guarded_fields = self._guarded_fields_of(change.settings)
        listeners = change.settings.listeners
        if sites_change is not None:
            # Skip the unaffected listeners: hundreds of Kubernetes Gateways must not make each
            # change of a route slow. A scope selects the sites of a Gateway; others have "".
            changed_scopes = {"", *(split_key(key)[0] for key in sites_change.hosts)}
            listeners = tuple(
                each
                for each in listeners
                if each.scope in changed_scopes
                or each.name in sites_change.listeners
                # It uses a changed pool.
                or before[each.name].by_name.keys() & sites_change.pools.keys()
                or before[each.name].pools_guarded_otherwise(guarded_fields)
            )
        by_listener = {}
        for listener in listeners:
            if sites_change is None or listener.name in sites_change.listeners:
                to_update = None  # All of its routes are built again.
            else:
                # Only the routes of the changed sites are updated in the existing ones.
                to_update = before[listener.name], sites_change
            by_listener[listener.name] = ListenerPools(
                listener,
                change.pools,
                forward_proxy_routes=change.forward_routes.get(listener.name),
                challenges=change.issued_certificates.answers,
                make_internal_pool=make_internal_pool,
                limits=change.limit_plan,
                users=change.users,
                admin=change.settings.admin,
                splits=self._splits,
                sites=change.settings.sites,
                before=to_update,
                guarded_fields=guarded_fields,
                https_listeners=self._https_listeners,
            )
        return by_listener

    def _guarded_fields_of(self, settings: Settings) -> GuardedFields:
        """Return the guarded headers of all pools, computed only once for all listeners."""
        last = self._last_guarded
        if last is None or last[0] is not settings:
            last = self._last_guarded = settings, guarded_fields_of(settings)
        return last[1]

    def _https_listeners(self) -> list[HttpsListener]:
        """Return the HTTP listeners in force that terminate TLS."""
        return [
            HttpsListener(listener.settings, listener.tls, listener.pools.routes)
            for listener in self._listeners.current
            if isinstance(listener, StreamListener)
            and listener.tls is not None
            and listener.settings.protocol == "http"
        ]

    def _make_internal_pool(self, route: RouteSettings, pages: tuple[ErrorPages, ...]) -> Pool:
        """Return the internal pool of a route that serves static files or the dashboard."""
        assert self.nursery is not None
        if route.files is None:
            return self._factory.make_dashboard_pool(self._settings().admin)
        return self._factory.make_files_pool(route, pages, self.nursery)
