"""Only a CA's request passes a redirect to HTTPS, and only to a pool that is open to it."""

import json
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshlb.config.loader import parse
from meshlb.config.schema import PoolSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.net.tls.to_clients import ServerTls
from meshlb.proxy.routing.acme_exception import HttpsListener
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.fakes.certificates import Authority

EXPECTS_PROXY = "proxy_protocol = true\nproxy_protocol_from = ['127.0.0.0/8']"
POOLS = ("app", "certbot", "intranet")
CHALLENGE = "/.well-known/acme-challenge/token"
REDIRECT = '{ redirect = "https://{host}" }'
REDIRECTED = "redirects to https://{host} with 308"
REQUIRED = ', client_ca = "authority.pem"'
OPTIONAL = REQUIRED + ', client_verify = "optional"'


def plain(more: str = "", *, routes: str = REDIRECT, bind: str = "192.0.2.1:80") -> str:
    return f'bind = "{bind}"\nroutes = [{routes}]\n{more}'


def https(bind: str, pool: str, tls: str = "", more: str = "", name: str = "shop") -> str:
    files = f'cert = "{name}.pem", key = "{name}.key"'
    return f'bind = "{bind}"\npool = "{pool}"\ntls = {{ {files}{tls} }}\n{more}'


def result_of(folder: Path, listeners: list[str], head: str = f"GET {CHALLENGE} HTTP/1.1") -> str:
    """Return the pool that the first of `listeners` gives a request, or else what it answers."""
    authority = Authority(folder)
    for name in ("shop", "other"):
        authority.sign(name, names=(f"{name}.example",))
    tables = [f'[[listener]]\nname = "l{number}"\n{text}' for number, text in enumerate(listeners)]
    tables += [
        f'[pool.{name}]\nbackend = [{{ name = "a", address = "127.0.0.1:1" }}]'
        for name in POOLS
        if json.dumps(name) in "".join(listeners)
    ]
    settings = parse("\n".join(tables), directory=folder)
    pools = {
        name: SimpleNamespace(name=name, cookie_name=None, settings=PoolSettings())
        for name in POOLS
    }
    secure = [
        HttpsListener(
            listener,
            ServerTls(listener.tls, listener="l", protocols=(), secrets=[bytes(32)], now=time.time),
            ListenerPools(listener, pools).routes,
        )
        for listener in settings.listeners
        if listener.tls is not None
    ]
    routes = ListenerPools(settings.listeners[0], pools, https_listeners=lambda: secure).routes
    request = RequestParser().parse(f"{head}\r\nHost: shop.example\r\n\r\n".encode())
    route = routes.select_route(request, client=b"198.51.100.1", secure=False)
    return route.action.explain() if route.pool is None else route.pool.name


@pytest.mark.parametrize(
    ("head", "result"),
    [
        (f"GET {CHALLENGE} HTTP/1.1", "app"),
        (f"HEAD {CHALLENGE} HTTP/1.1", "app"),
        (f"GET {CHALLENGE} HTTP/1.1\r\nContent-Length: 0", "app"),
        (f"POST {CHALLENGE} HTTP/1.1", REDIRECTED),
        (f"DELETE {CHALLENGE} HTTP/1.1", REDIRECTED),
        (f"GET {CHALLENGE} HTTP/1.1\r\nContent-Length: 1", REDIRECTED),
        (f"GET {CHALLENGE} HTTP/1.1\r\nTransfer-Encoding: chunked", REDIRECTED),
        (f"GET {CHALLENGE} HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
         "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==", REDIRECTED),
        (f"GET {CHALLENGE}?call=delete HTTP/1.1", REDIRECTED),
        ("GET /.well-known/acme-challenge/../../admin HTTP/1.1", REDIRECTED),
        ("GET /.well-known/acme-challenge/ HTTP/1.1", REDIRECTED),
        ("GET / HTTP/1.1", REDIRECTED),
    ],
)  # fmt: skip
@pytest.mark.parametrize(
    "listeners", [[plain(), https("192.0.2.1:443", "app")], [plain('pool = "app"')]]
)
def test_only_what_a_ca_sends_passes_the_redirect(tmp_path, listeners, head, result):
    assert result_of(tmp_path, listeners, head) == result


NEEDS_CERTIFICATE = 'routes = [{ require_certificate = true, pool = "app" }]'
REFUSES_WITHOUT = 'routes = [{ certificate = { verify = "NONE" }, refuse = 403 }]'
OF_THE_HOST = ', hosts = [{ names = ["shop.example"], client_ca = "authority.pem" }]'
BEHIND_PROXY = 'trusted_proxies = ["10.0.0.0/8"]\npool = "app"'
TO_CERTBOT = f'{{ path = "/.well-known/acme-challenge", pool = "certbot" }}, {REDIRECT}'

LAYOUTS = {
    "client_ca": ([plain(), https("192.0.2.1:443", "app", REQUIRED)], REDIRECTED),
    "client_ca at a forwarded port": (
        [plain(), https("0.0.0.0:8443", "app", REQUIRED)],
        REDIRECTED,
    ),
    "client_ca of the host": ([plain(), https("0.0.0.0:443", "app", OF_THE_HOST)], REDIRECTED),
    "client_ca, and its pool behind the redirect": (
        [plain('pool = "app"'), https("0.0.0.0:443", "app", REQUIRED)],
        REDIRECTED,
    ),
    "require_certificate, and its pool behind the redirect": (
        [plain('pool = "app"'), https("0.0.0.0:443", "app", OPTIONAL, NEEDS_CERTIFICATE)],
        REDIRECTED,
    ),
    "a refusal without a certificate, and its pool behind the redirect": (
        [plain('pool = "app"'), https("0.0.0.0:443", "app", OPTIONAL, REFUSES_WITHOUT)],
        REDIRECTED,
    ),
    "client_ca, and an open listener at another port": (
        [plain(), https("0.0.0.0:9443", "intranet"), https("0.0.0.0:443", "app", REQUIRED)],
        REDIRECTED,
    ),
    "client_ca at a forwarded port, and the listener of another name": (
        [
            plain(),
            https("0.0.0.0:8443", "app", REQUIRED),
            https("0.0.0.0:9443", "intranet", name="other"),
        ],
        REDIRECTED,
    ),
    "a listener at another address": ([plain(), https("10.0.0.1:443", "intranet")], REDIRECTED),
    "client_ca, and a route to certbot": (
        [plain(routes=TO_CERTBOT), https("0.0.0.0:443", "app", REQUIRED)],
        "certbot",
    ),
    "client_ca, and certbot behind the redirect": (
        [plain('pool = "certbot"'), https("0.0.0.0:443", "app", REQUIRED)],
        "certbot",
    ),
    "an optional certificate": ([plain(), https("0.0.0.0:443", "app", OPTIONAL)], "app"),
    "two addresses": (
        [plain(), https("10.0.0.1:443", "intranet"), https("192.0.2.1:443", "app")],
        "app",
    ),
    "another IP version": ([plain(bind="[::]:80"), https("0.0.0.0:443", "app")], "app"),
    "a forwarded port, before the first certificate": (
        [plain(), https("0.0.0.0:8443", "app", name="other")],
        "app",
    ),
    "a forwarded port, behind a port for agents": (
        [plain(), https("0.0.0.0:9443", "app", REQUIRED), https("0.0.0.0:8443", "app")],
        "app",
    ),
    "a forwarded port, behind the listener of another name": (
        [plain(), https("0.0.0.0:9443", "intranet", name="other"), https("0.0.0.0:8443", "app")],
        "app",
    ),
    "a listener behind a TCP proxy": (
        [plain(), https("127.0.0.1:8443", "app", more=EXPECTS_PROXY)],
        "app",
    ),
    "TLS that ends in front": ([plain(BEHIND_PROXY), https("0.0.0.0:9443", "intranet")], "app"),
    "TLS that ends in front, and another listener behind the proxy": (
        [plain(BEHIND_PROXY), https("0.0.0.0:9443", "intranet", more=EXPECTS_PROXY)],
        "app",
    ),
    "client_ca behind a TCP proxy, and its pool behind the redirect": (
        [
            plain('proxy_protocol = true\nproxy_protocol_from = ["127.0.0.0/8"]\npool = "app"'),
            https("0.0.0.0:8443", "app", REQUIRED, EXPECTS_PROXY),
        ],
        REDIRECTED,
    ),
    "an allow-list at the TLS listener": (
        [plain('pool = "app"'), https("0.0.0.0:443", "app", more='from = ["10.0.0.0/8"]')],
        REDIRECTED,
    ),
    "a deny-list at the TLS listener, for somebody else": (
        [plain(), https("0.0.0.0:443", "app", more='not_from = ["10.0.0.0/8"]')],
        "app",
    ),
    "an allow-list at the redirecting listener": (
        [plain('from = ["10.0.0.0/8"]'), https("0.0.0.0:443", "app")],
        "refuses with 403",
    ),
    "TLS that ends in front, and a port for agents": (
        [plain(BEHIND_PROXY), https("0.0.0.0:9443", "app", REQUIRED)],
        "app",
    ),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_challenge_gets_the_pool_to_which_its_redirect_leads_if_that_is_open(tmp_path, layout):
    listeners, result = LAYOUTS[layout]
    assert result_of(tmp_path, listeners) == result
