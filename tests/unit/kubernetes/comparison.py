"""Helpers for the tests that compare the routes of random Ingresses with a controller's model."""

import os
import re
from types import SimpleNamespace
from typing import Any

from meshlb.config.schema import ListenerSettings, PoolSettings, Settings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.proxy.actions.redirect import Redirect
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.unit.kubernetes.ingress_nginx_model import Client

SET_COUNT = int(os.environ.get("MESHLB_INGRESS_SETS", "150"))
SEED = int(os.environ.get("MESHLB_SEED", "1"))


def services_in(text: str) -> set[str]:
    return set(re.findall(r"i\d-s\d+", text))


class Listener:
    """A listener's real routes, with stand-ins for the pools."""

    def __init__(self, settings: Settings, listener: ListenerSettings) -> None:
        pools: Any = {
            name: SimpleNamespace(
                name=name, connector=name, cookie_name=None, settings=PoolSettings()
            )
            for name in settings.pools
        }
        self.pools = ListenerPools(listener, pools, sites=settings.sites)
        self.is_tcp = listener.protocol == "tcp"
        self.has_tls = self.is_tcp or listener.tls is not None

    def answer(self, host: str, path: str, client: Client) -> str | set[str]:
        """Return the Services that may get a request, or else what the client is told."""
        if self.has_tls and (target := self.pools.passthrough_target(host)):
            return services_in(target.name)
        request = RequestParser().parse(f"GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
        assert request is not None
        route = self.pools.routes.select_route(
            request, client=client.address.encode(), secure=self.has_tls
        )
        if isinstance(route.action, Redirect):
            return route.action.location(request).decode()
        if not route.pools:
            return str(route.action.status)
        auth = route.settings.auth
        if auth and f"http://login.test{auth.path}" not in client.logins:
            return "401"
        return services_in(" ".join(pool.name for pool in route.pools))
