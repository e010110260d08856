"""Route tables made from settings, and requests to look up in them."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from meshlb.config.loader import parse
from meshlb.config.schema import PoolSettings
from meshlb.core.configuration.acme_schedule import ChallengeResponse
from meshlb.core.protocols.http.request import RequestParser
from meshlb.proxy.routing.route_matching import RouteTable
from meshlb.proxy.routing.routes_from_settings import ListenerPools

OFFICE_IP = "10.1.2.3"


def ask(target: str, host: str = "shop.example", method: str = "GET"):
    """Return the parsed head of a request."""
    head = f"{method} {target} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode()
    return RequestParser().parse(head)


def routes_of(routes: str, known: dict[str, list[ChallengeResponse]] | None = None) -> RouteTable:
    """Return the table of a listener with these `routes`, which may use the pool `app`.

    `known` has the responses to pending ACME challenges, by host name.
    """
    text = f"""
[[listener]]
name = "web"
bind = "127.0.0.1:80"
{routes}
[pool.app]
backend = [{{ name = "a", address = "127.0.0.1:1" }}]
"""
    listener = parse(text, directory=Path("/")).listeners[0]
    pools: Any = {"app": SimpleNamespace(name="app", cookie_name=None, settings=PoolSettings())}
    return ListenerPools(listener, pools, challenges=known or {}).routes
