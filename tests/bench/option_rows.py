"""The rows of the bench `options`: each option with realistic values, and traffic that uses it.

Every option of listeners, routes and pools is in a row or in `NOT_MEASURED`; so is every choice of
a value, and every placeholder of header fields. `unaccounted` lists the others.
"""

import base64
import enum
import tomllib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, get_args, get_origin

from meshlb.config import paths
from meshlb.config.schema import ListenerSettings, PoolSettings
from meshlb.config.schema.table import Table
from meshlb.core.protocols.http.placeholders import CERTIFICATE_PLACEHOLDERS, IN_FIELDS
from tests.bench.application import BROWSERS, PAGES
from tests.bench.https_load import ANY_SIZE, BROWSER, HOST, Load
from tests.fakes.soap import CLIENT_ID, element, envelope

CROWD = 1_000
"""How many clients take turns where an option keeps something for each."""

USER, PASSWORD = "ann", "correct horse"

COMPRESSES, READS_A_FILE, ASKS_A_SERVICE = "compresses", "reads a file", "asks a service"

CONFIGURATION = """
[[listener]]
name = "web"
bind = "127.0.0.1:$port"
{protocols}
{row.listener}
{row.earlier_routes}
[[listener.routes]]
{row.action}
{row.route}
[pool.app]
sticky = [{row.sticky}]
{row.pool}
[[pool.app.backend]]
name = "s1"
address = "{first}"
{row.backend}
[[pool.app.backend]]
name = "s2"
address = "{second}"
{row.more}
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Row:
    """Lines of the configuration, and their traffic.

    The listener has no pool, so a request gets status 404 unless the row's route takes it.
    """

    listener: str = ""
    earlier_routes: str = ""
    action: str = 'pool = "app"'
    route: str = ""
    sticky: str = '{ by = "cookie", name = "LB" }'
    pool: str = ""
    address: str = "127.0.0.1:${plain_#}"
    """That of each backend; `#` is its number."""
    backend: str = ""
    more: str = ""
    load: Load = BROWSERS
    shows: str = ""
    """A pattern in the head of a response, which shows that the option has had its effect."""
    excuse: str = ""
    """Why the goal does not apply."""

    def configuration(self) -> str:
        """Return the listener and the pools, with `$port` and the like."""
        protocols = 'http2 = true\ntls = { cert = "$cert", key = "$key" }' * self.load.tls
        first, second = (self.address.replace("#", number) for number in "12")
        return CONFIGURATION.format(row=self, protocols=protocols, first=first, second=second)

    def without(self) -> Row:
        """Return the row with the same clients, and none of the options."""
        load = replace(self.load, is_proxied=False, is_refused=False, keeps_cookies=True, login="")
        if "{session}" in load.request.path(0):  # It would make the cookie rule look for an id.
            load = replace(load, request=PAGES)
        return Row(load=load)


def asking(*paths: str, **request: Any) -> Load:
    """Return the usual load with other paths, or other parts of its requests."""
    return replace(BROWSERS, request=replace(PAGES, paths=paths or PAGES.paths, **request))


def sending(name: str, value: str, *, sessions: int = 0) -> Load:
    return replace(asking(own_fields=((name, value),)), sessions=sessions)


def posting(kind: str, body: str) -> Load:
    fields = (*BROWSER, ("Content-Type", kind), ("Content-Length", str(len(body))))
    return asking(method="POST", fields=fields, body=body.encode())


def routes(*each: str) -> str:
    """Return routes that are tried in vain: they would refuse the request."""
    return "".join(f"[[listener.routes]]\nrefuse = 403\n{lines}\n" for lines in each)


def splitting(sticky: str, load: Load) -> Row:
    """Return a row whose route gives half of the sessions to a second pool."""
    canary = 'backend = [{ name = "s1", address = "127.0.0.1:$plain_1" }]'
    more = f"[pool.canary]\nsticky = [{sticky}]\n{canary}"
    return Row(action="split = { app = 1, canary = 1 }", sticky=sticky, more=more, load=load)


def to_backend(value: str, action: str = "set_request", *, shows: str) -> Row:
    return Row(route=f'headers.{action} = {{ X-Note = "{value}" }}', shows=f"note={shows};")


def to_client(value: str, action: str = "set_response", *, shows: str) -> Row:
    return Row(route=f'headers.{action} = {{ X-Note = "{value}" }}', shows=f"X-Note: {shows}")


MANY = replace(BROWSERS, sessions=CROWD)
FORWARDED = sending("X-Forwarded-For", "{address}", sessions=CROWD)
BELOW_SHOP = asking("/shop/catalogue/{page}")
FORM = posting("application/x-www-form-urlencoded", "item=7&note=" + "a" * 500)
NEW_CONNECTIONS = replace(BROWSERS, closes=True, tls=False, http2=False, streams=1)
LOGGED_IN = sending(
    "Authorization", "Basic " + base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
)
ANSWERED = replace(asking(answer_bytes=ANY_SIZE), keeps_cookies=False)
REFUSED = replace(ANSWERED, is_refused=True)
HTML = asking("/html/{page}", answer_bytes=ANY_SIZE)

TRUSTING = 'trusted_proxies = ["10.255.0.0/16", "127.0.0.0/8"]'
PROXIED = "proxy_protocol = true\nproxy_protocol_from = ['127.0.0.0/8']"
BELOW_PREFIX = 'path = "/shop"\nstrip_prefix = "/shop"'
USERS = 'users_file = "users"'
AMPLE = "requests = 1000000"

LISTENER_ROWS = {
    "default-pool": Row(listener='pool = "app"', route='path = "/other"'),
    "log-json": Row(listener='access_log = "access.log"'),
    "log-only-errors": Row(
        listener='access_log = "access.log"\n'
        'access_log_only = { status_from = 400, slower_than = "1s" }'
    ),
    "tracing": Row(
        listener='tracing = { sample = "0%", follow = "none", by_default = false, service = "lb", '
        'endpoint = "http://127.0.0.1:${plain_1}" }',
        route="trace = true",
    ),
    "tracing-follows-all": Row(listener='tracing = { sample = "0%", follow = "all" }'),
    "log-combined": Row(listener='access_log = "access.log"\naccess_log_format = "combined"'),
    "compress": Row(
        listener="compress = true", load=HTML, shows="Content-Encoding", excuse=COMPRESSES
    ),
    "compress-not-accepted": Row(listener="compress = true", load=asking(fields=BROWSER[:3])),
    "compress-off-in-route": Row(listener="compress = true", route="compress = false"),
    "trusted-proxies": Row(listener=TRUSTING, load=FORWARDED, shows="for=10.0.0.0"),
    "client-header": Row(
        listener=f'{TRUSTING}\nclient_header = "X-Forwarded-For"',
        load=FORWARDED,
        shows="for=10.0.0.0",
    ),
    "trusted-forwarded": Row(
        listener=f'{TRUSTING}\nclient_header = "Forwarded"',
        load=sending("Forwarded", "for={address};proto=https", sessions=CROWD),
        shows="for=10.0.0.0",
    ),
    "proxy-protocol": Row(
        listener=PROXIED, load=replace(BROWSERS, is_proxied=True), shows="for=192"
    ),
    "proxy-protocol-new": Row(listener=PROXIED, load=replace(NEW_CONNECTIONS, is_proxied=True)),
    "limit-connections": Row(
        listener='limit = { connections = 1000000, per = "10s", burst = 1000000 }',
        load=replace(NEW_CONNECTIONS, addresses=CROWD),
    ),
    "listener-bounds": Row(
        listener='max_head = "8KiB"\nmax_connections = 500\nabort_on_close = false\n'
        'timeouts = { head = "5s", idle = "5m", tunnel_idle = "1d" }'
    ),
    "drop-underscore-headers": Row(listener="drop_underscore_headers = true"),
    "error-pages-unused": Row(listener='error_pages = { "5xx" = "error.html" }'),
    "listener-headers": Row(
        listener='headers.set_response = { Strict-Transport-Security = "max-age=31536000" }',
        shows="Strict-Transport",
    ),
    "100-routes": Row(earlier_routes=routes(*(f'path = "/api/v1/team-{n}"' for n in range(100)))),
    "first-route-wins": Row(
        listener="first_route_wins = true",
        earlier_routes=routes(*(f'path = "/api/v{n}/*.json"' for n in range(20))),
    ),
}

CONDITION_ROWS = {
    "host": Row(route=f'host = "{HOST}"'),
    "host-pattern": Row(route='host = "ap*.test"'),
    "path": Row(route='path = "/shop"', load=BELOW_SHOP),
    "path-exact": Row(route='path = "/search"\nexact = true', load=asking("/search?q={page}")),
    "path-pattern": Row(route='path = "/*/item/*.php"', load=asking("/shop/item/{page}.php")),
    "path-regex": Row(route="path_regex = '^/[a-z]+/[a-z]+/'", load=BELOW_SHOP),
    "other-regex": Row(
        route="host_regex = '^ap'\nheader_regex = { User-Agent = 'Firefox|Chrome' }\n"
        "cookie_regex = { theme = '^dark' }\nquery_regex = { lang = '^de' }",
        load=asking("/search?q={page}&lang=de"),
    ),
    "also": Row(route='also = [{ path = "/shop" }]', load=BELOW_SHOP),
    "unless-regex": Row(
        route="unless = [{ host_regex = '^old' }, { path_regex = '[.]js$$' },"
        " { query_regex = { debug = '1' } }, { header_regex = { User-Agent = 'bot' } },"
        " { cookie_regex = { beta = 'yes' } }]"
    ),
    "from": Row(route='from = ["10.0.0.0/8", "127.0.0.0/8"]'),
    "not-from": Row(route='not_from = ["192.0.2.0/24", "2001:db8::/32"]'),
    "listener-from": Row(
        listener='from = ["127.0.0.0/8"]\nnot_from = ["127.9.9.9"]\nrefuse_status = 503'
    ),
    "from-behind-proxy": Row(
        listener=TRUSTING, route='from = ["10.0.0.0/8", "127.0.0.0/8"]', load=FORWARDED
    ),
    "scheme": Row(route='scheme = "https"', earlier_routes=routes('scheme = "http"')),
    "method": Row(route='method = ["GET", "HEAD"]'),
    "if-header": Row(route='header = { User-Agent = "*Firefox*" }'),
    "if-header-not-met": Row(earlier_routes=routes('header = { Referer = "*spam*" }')),
    "if-cookie": Row(route='cookie = { theme = "dark" }'),
    "if-query": Row(route='query = { lang = "de" }', load=asking("/search?q={page}&lang=de")),
    "unless-path": Row(route='unless = [{ path = "*.js" }, { path = "/health", exact = true }]'),
    "unless-others": Row(
        route='unless = [{ host = "old.test" }, { method = ["DELETE"] },'
        ' { query = { debug = "1" } }, { header = { User-Agent = "*bot*" } },'
        ' { cookie = { beta = "yes" } }]'
    ),
    "redirect-not-needed": Row(
        earlier_routes=f'[[listener.routes]]\nhost = "{HOST}"\nredirect = "https://{{host}}"'
    ),
}

HEADER_ROWS = {
    "set-request": to_backend("shop", shows="shop"),
    "add-request": to_backend("shop", "add_request", shows="shop"),
    "default-request": to_backend("shop", "default_request", shows="shop"),
    "remove-request": Row(
        route='headers.remove_request = ["X-Note"]', load=sending("X-Note", "1"), shows="note=;"
    ),
    "request-client": to_backend("{client}", shows="127.0.0.1"),
    "request-host": to_backend("{host}", shows=HOST),
    "request-id": to_backend("{request_id}", shows=".{16,}"),
    "request-user": Row(
        route=f'{USERS}\nheaders.set_request = {{ X-Note = "{{user}}" }}',
        load=LOGGED_IN,
        shows=f"note={USER}",
    ),
    "set-response": to_client("shop", shows="shop"),
    "add-response": to_client("shop", "add_response", shows="shop"),
    "default-response": to_client("shop", "default_response", shows="shop"),
    "set-on-status": to_client("shop", "set_on_status.2xx", shows="shop"),
    "add-on-status": to_client("shop", "add_on_status.2xx", shows="shop"),
    "remove-response": Row(route='headers.remove_response = ["Server"]', shows=r"\A(?!.*Server:)"),
    "cors": Row(
        route='cors = { origins = ["https://*.shop.test"], methods = ["PUT"], headers = ["X-Note"],'
        " exclusive = true,"
        ' expose = ["X-Note"], credentials = true, max_age = "1h" }',
        load=sending("Origin", "https://www.shop.test"),
        shows="Allow-Origin: https://www.shop.test",
    ),
    "response-client": to_client("{client}", shows="127.0.0.1"),
    "response-host": to_client("https://{host}", shows=f"https://{HOST}"),
    "response-id": to_client("{request_id}", shows=r"\S{16,}"),
}

ROUTE_ROWS = {
    "strip-prefix": Row(route=BELOW_PREFIX, load=BELOW_SHOP, shows="Echo: /catalogue/"),
    "rewrite": Row(
        route='path = "/shop/*"\nrewrite = "/v2/{1}"', load=BELOW_SHOP, shows="Echo: /v2/"
    ),
    "rewrite-regex": Row(
        route="path_regex = '(?i)^/shop(/|$$)(.*)'\nrewrite = '/v2/{2}'",
        load=BELOW_SHOP,
        shows="Echo: /v2/",
    ),
    "map-locations": Row(
        route=f"{BELOW_PREFIX}\nmap_locations = true",
        load=asking("/shop/linking/{page}"),
        shows=r"Location: \S*/shop/here",
    ),
    "map-own-locations": Row(
        route='map_locations = "own"', load=asking("/linking/{page}"), shows=r"Location: (?!\S*127)"
    ),
    "map-cookies": Row(
        route=f"{BELOW_PREFIX}\nmap_cookies = true",
        load=asking("/shop/setting/{page}"),
        shows="seen=1; Path=/shop",
    ),
    "max-body": Row(route='max_body = "10MiB"', load=FORM),
    "buffers": Row(pool="buffer_requests = true\nbuffer_responses = true", load=FORM),
    "buffers-of-route": Row(route="buffer_requests = true\nbuffer_responses = true", load=FORM),
    "retries": Row(route='retry_on = [502, 503]\nretries = 2\nretry_backoff = "10ms"'),
    "time-limit": Row(route='timeout = "30s"\ntry_timeout = "10s"'),
    "limit-by-client": Row(route=f'limit = {{ {AMPLE}, per = "1s", burst = 1000000 }}'),
    "limit-behind-proxy": Row(listener=TRUSTING, route=f"limit = {{ {AMPLE} }}", load=FORWARDED),
    "limit-by-session": Row(route=f'limit = {{ {AMPLE}, by = "session" }}', load=MANY),
    "limit-of-group": Row(route=f'limit = {{ {AMPLE}, group = "shop" }}'),
    "limit-by-header": Row(
        route=f'limit = {{ {AMPLE}, by = "header", name = "X-Session" }}', load=MANY
    ),
    "limit-exceeded": Row(
        route='limit = { requests = 1, per = "1d" }',
        load=replace(REFUSED, addresses=0),
        shows="HTTP/1.1 429",
    ),
    "users-file": Row(route=f'{USERS}\nrealm = "shop"\npass_password = true', load=LOGGED_IN),
    "auth": Row(
        route='auth = { pool = "login", path = "/verify", fields = ["X-Note=Remote-User"],'
        ' host = "login.test", sign_in = "/start?rd={path}", timeout = "30s",'
        " cookies_on_errors = false,"
        ' method = "POST" }',
        more='[[pool.login.backend]]\nname = "login"\naddress = "127.0.0.1:$plain_1"',
        shows="note=ann",
        excuse=ASKS_A_SERVICE,
    ),
    "files-and-pool": Row(route='files = "site"'),
    "files-and-pool-ending": Row(route='files = "site"\nending = ".html"'),
    "files-and-pool-new-names": Row(
        route='files = "site"', load=asking("/{page}"), excuse=READS_A_FILE
    ),
    "files": Row(
        action='files = "site"\nfallback = "index.html"\nlisting = true',
        load=ANSWERED,
        shows="Last-Modified",
        excuse=READS_A_FILE,
    ),
    "answer": Row(
        action='answer = { status = 200, text = "{}", type = "application/json" }',
        load=ANSWERED,
        shows="json",
    ),
    "redirect": Row(
        action='redirect = "https://www.{host}"\nredirect_status = 301\nredirect_always = true',
        load=REFUSED,
        shows="Location: https://www",
    ),
    "refuse": Row(action="refuse = 403", load=REFUSED, shows="HTTP/1.1 403"),
    "refuse-with-page": Row(
        action="refuse = 403",
        route='error_pages = { "403" = "error.html" }',
        load=REFUSED,
        shows="403.*text/html",
    ),
}

POOL_ROWS = {
    "sticky-cookie-options": Row(
        sticky='{ by = "cookie", name = "LB", ttl = "1h", max_age = "1d", persistent = true,'
        " secure = true,"
        f' same_site = "none", partitioned = true, domain = "{HOST}", path = "/" }}',
        shows="Partitioned",
    ),
    "sticky-app-cookie": Row(
        sticky='{ by = "app-cookie", name = "JSESSIONID" }',
        load=replace(MANY, login="/login/{page}"),
    ),
    "old-proxy-cookie": Row(pool='old_proxy = { cookie = "SRV", part = "whole" }', shows="SRV="),
    **{
        f"old-proxy-{part}": Row(
            sticky='{ by = "app-cookie", name = "JSESSIONID" }',
            pool=f'old_proxy = {{ cookie = "JSESSIONID", part = "{part}" }}',
            load=replace(MANY, login="/login/{page}"),
        )
        for part in ("prefix", "suffix")
    },
    "sticky-network": Row(sticky='{ by = "source-ip", ipv4_prefix = 24, ipv6_prefix = 64 }'),
    "sticky-source-ip": Row(sticky='{ by = "source-ip" }'),
    "sticky-no-failover": Row(sticky='{ by = "source-ip", failover = false }'),
    "sticky-header": Row(sticky='{ by = "header", name = "X-Session" }', load=MANY),
    "sticky-jwt": Row(
        sticky='{ by = "header", name = "X-Token", jwt_claim = "sub" }',
        load=sending("X-Token", "Bearer e30.eyJzdWIiOiJhbm4ifQ.{session}"),
    ),
    "sticky-query": Row(
        sticky='{ by = "query", name = "sid" }', load=asking("/cart/{page}?sid={session}")
    ),
    "sticky-path": Row(
        sticky='{ by = "path", name = "jsessionid" }',
        load=asking("/cart/{page};jsessionid={session}"),
    ),
    "sticky-url-path": Row(
        sticky='{ by = "url-path", shared = true, ignore_case = true }',
        load=asking("/docs/{session}?token={page}"),
    ),
    "sticky-learn": Row(
        sticky='{ by = "url-path", regex = "^/jobs/([^/]+)", learn = "id" }',
        load=asking("/docs/{page}"),
    ),
    "sticky-regex": Row(
        sticky='{ by = "url-path", regex = "^/docs/([^/]+)", shared = true,'
        ' save_time = "5s", finish_time = "10s" }',
        load=asking("/docs/{session}/{page}"),
    ),
    "sticky-soap": Row(
        sticky=f'{{ by = "soap", name = "{CLIENT_ID}" }}',
        load=posting("text/xml", envelope(element(CLIENT_ID, "7f3a"))),
    ),
    "sticky-second-rule": Row(
        sticky='{ by = "header", name = "X-Tenant" }, { by = "cookie", name = "LB" }', shows="LB="
    ),
    "split-cookie": splitting('{ by = "cookie", name = "LB" }', BROWSERS),
    "split-header": splitting('{ by = "header", name = "X-Session" }', MANY),
    "split-without-sessions": splitting("", BROWSERS),
    "balance-round-robin": Row(sticky="", pool='balance = "round-robin"'),
    "balance-least-connections": Row(sticky="", pool='balance = "least-connections"'),
    "balance-least-sessions": Row(sticky="", pool='balance = "least-sessions"'),
    "balance-rendezvous": Row(sticky="", pool='balance = "rendezvous"'),
    **{
        f"hash-by-{part}": Row(sticky="", pool=f'balance = "rendezvous"\nhash_by = "{part}"')
        for part in ("target", "path")
    },
    "weight-and-zone": Row(sticky="", backend='weight = 3\nzone = "east"'),
    "backup": Row(backend="backup = true\nsticky = false"),
    "backend-not-sticky": Row(
        backend="sticky = false",
        more="sticky = false",
        load=replace(BROWSERS, keeps_cookies=False),  # Such a backend's clients get no cookie.
    ),
    "backend-h2": Row(pool='protocol = "h2"', address="127.0.0.1:${h2_#}", shows="HTTP/2.0 tls="),
    "backend-tls": Row(
        pool=f'tls = {{ ca = "$ca", verify = true, server_name = "{HOST}", min_version = "1.3",'
        ' cert = "$cert", key = "$key" }',
        address="127.0.0.1:${tls_#}",
        shows="tls=TLSv1.3",
    ),
    "backend-proxy-v1": Row(
        pool='proxy_protocol = "v1"', address="127.0.0.1:${proxied_#}", shows="proxied=127"
    ),
    "backend-proxy-v2": Row(
        pool='proxy_protocol = "v2"', address="127.0.0.1:${proxied_#}", shows="proxied=127"
    ),
    "backend-proxy-own": Row(
        backend='proxy_protocol = "v1"',
        more='proxy_protocol = "v2"',
        address="127.0.0.1:${proxied_#}",
        shows="proxied=127",
    ),
    "backend-unix": Row(address="unix:$socket", shows="at=unix"),
    "backend-name": Row(address="one.test:${plain_#}"),
    "backend-name-several": Row(address="several.test:${plain_#}"),
    "backend-closes": Row(load=asking("/closing/{page}")),
    "pool-timeouts": Row(
        pool='connect_timeout = "1s"\nresponse_timeout = "30s"\nstream_timeout = "1h"'
    ),
    "failover": Row(pool="close_when_down = true\nclose_backups = true"),
    "slow-start": Row(pool='slow_start = "30s"'),
    "max-connections": Row(pool="max_connections = 1000"),
    "max-connections-queue": Row(pool='max_connections = 16\nqueue_timeout = "30s"'),
    "health": Row(
        pool=f'health = {{ path = "/health", host = "{HOST}", interval = "1s", timeout = "10s" }}'
    ),
    "health-failures": Row(pool='health = { failures = 5, rest = "10s" }'),
}

ROWS = LISTENER_ROWS | CONDITION_ROWS | HEADER_ROWS | ROUTE_ROWS | POOL_ROWS

NOT_MEASURED = {
    "These are for other listeners than those of HTTP": (
        "listener.split",
        *("pool.transparent", "pool.proxy_tlvs"),
        *("pool.sticky.by = mqtt", "pool.sticky.by = rdp"),
        *("listener.protocol", "listener.sni"),
        *("listener.access", "listener.request_limit"),
        *("listener.allow", "listener.users_file", "listener.parent"),
        *("listener.parent_credentials_file", "listener.parents", "listener.direct"),
    ),
    "These affect only the handshake": (
        *("listener.tls.certificates", "listener.tls.acme", "listener.tls.min_version"),
        *("listener.tls.client_ca", "listener.tls.resumption"),
        *("listener.tls.client_verify", "listener.tls.client_crl"),
        *("listener.tls.client_verify_depth", "pool.tls.alt_names"),
    ),
    "These need clients with certificates, as in the row `client-certificate` of `deployed`": (
        *("listener.tls.hosts", "listener.routes.require_certificate"),
        *("listener.routes.certificate", "listener.routes.certificate_regex"),
        *("listener.routes.unless.certificate", "listener.routes.unless.certificate_regex"),
        "pool.sticky.by = certificate",
    ),
    "Python carries these requests": (
        *("pool.tls.use_request_host", "listener.login_host", "listener.trusted_headers"),
    ),
    "These affect only probes": (
        *("pool.health.scheme", "pool.health.port", "pool.health.protocol"),
        *("pool.health.method", "pool.health.headers", "pool.health.body", "pool.health.status"),
        *("pool.health.expect", "pool.health.expect_regex", "pool.health.step"),
        *("pool.health.reject", "pool.health.reject_regex", "pool.health.panic_below"),
        *("pool.health.standby_path", "pool.health.standby_expect", "pool.health.drain_status"),
        *("pool.health.rise", "pool.health.fall", "pool.backend.health"),
        "pool.health.proxy_protocol",
    ),
    "These affect only the text of a new cookie": ("pool.sticky.same_site",),
    "These affect only a session's first request": (
        *("pool.old_proxy.hash", "pool.old_proxy.mapped_ipv4", "pool.old_proxy.server"),
        "pool.old_proxy.hash_of",
        *("pool.old_proxy.set_cookie", "pool.old_proxy.attributes", "pool.old_proxy.key_length"),
    ),
    "These only change the name under which keys are hashed": ("pool.sessions_of",),
    "These only find backends or routes": ("pool.discover", "pool.resolvers", "listener.ingress"),
    "The admin API answers these": ("listener.routes.status_page",),
}
"""By the reason. A name includes the options and the choices below it."""

_TOP: Mapping[str, type[Table]] = {"listener": ListenerSettings, "pool": PoolSettings}


def unaccounted(rows: Mapping[str, Row]) -> list[str]:
    """Return the options, choices and placeholders that are neither in `rows` nor excused."""
    names: dict[type[Table], str] = {}
    wanted = [name for top, table in _TOP.items() for name in _options(table, top, names)]
    texts = [row.configuration() for row in rows.values()]
    used: set[str] = set()
    for document in map(tomllib.loads, texts):
        used.update(_given(ListenerSettings, document["listener"], names))
        used.update(_given(PoolSettings, [*document["pool"].values()], names))
    excused = tuple(name + mark for each in NOT_MEASURED.values() for name in each for mark in ". ")
    missing = [name for name in wanted if name not in used and not f"{name} ".startswith(excused)]
    fields = "".join(line for text in texts for line in text.splitlines() if "headers." in line)
    return missing + [
        each
        for each in IN_FIELDS.values
        if each not in fields and each not in CERTIFICATE_PLACEHOLDERS
    ]


def _options(table: type[Table], place: str, names: dict[type[Table], str]) -> Iterator[str]:
    """Yield the options of a table and their choices, and note its name. It counts only once."""
    if names.setdefault(table, place) != place:
        return
    for name, field in table.model_fields.items():
        option = f"{place}.{paths.toml_key(name, field)}"
        yield option
        if isinstance(inner := paths.option(field), type) and issubclass(inner, Table):
            yield from _options(inner, option, names)
        else:
            choices = _choices(field.annotation)
            yield from (f"{option} = {each}" for each in choices if each != field.default)


def _choices(annotation: Any) -> list[str]:
    if get_origin(annotation) is Literal:
        return [*get_args(annotation)]
    if isinstance(annotation, enum.EnumType):
        return [each.value for each in annotation]
    return [choice for part in get_args(annotation) for choice in _choices(part)]


def _given(table: type[Table], given: Any, names: Mapping[type[Table], str]) -> Iterator[str]:
    """Yield the options, and each with its value, that one or several tables of a file have."""
    for each in given if isinstance(given, list) else [given]:
        for name, field in table.model_fields.items():
            if (key := paths.toml_key(name, field)) in each:
                yield from (f"{names[table]}.{key}", f"{names[table]}.{key} = {each[key]}")
                if isinstance(inner := paths.option(field), type) and issubclass(inner, Table):
                    yield from _given(inner, each[key], names)
