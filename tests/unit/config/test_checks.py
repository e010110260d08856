from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.values.kinds import BACKEND_SOURCE
from tests.unit.config.samples import FORWARD, FULL_FILE, MINIMAL, SECRET, UDP, faults_of
from tests.unit.transcript import rows

HTTP2 = MINIMAL.replace("[[pool.app.backend]]", '[pool.app]\nprotocol = "h2"\n[[pool.app.backend]]')
ROUTE = MINIMAL + '[[listener.routes]]\npath = "/a"\n'
UDP_TOO = '[[listener]]\nname = "too"\nbind = "127.0.0.1:8080"\npool = "app"\n'


REFUSED = {
    "a route behind one that takes all of it": (
        ROUTE.replace("[[listener]]\n", "[[listener]]\nfirst_route_wins = true\n")
        + 'pool = "app"\n[[listener.routes]]\nhost = "a"\npath = "/a/b"\npool = "app"\n',
        "listener[0].routes[1]: is never used, because listener[0].routes[0] matches its "
        "requests first",
    ),
    **{
        f"a limit with {wrong}": (
            ROUTE + f'pool = "app"\nlimit = {{ requests = 5, {wrong} }}\n',
            "listener[0].routes[0].limit.name: required with "
            '`by = "header"`, and not allowed otherwise',
        )
        for wrong in ('by = "header"', 'name = "X-Api-Key"')
    },
    "a PROXY header of one backend on shared connections": (
        HTTP2 + 'proxy_protocol = "v2"\n',
        'pool.app.backend[0].proxy_protocol: not possible with `protocol = "h2"`, where clients '
        "share connections; remove it, and use X-Forwarded-For",
    ),
    **{
        f"discover = {wrong}": (
            MINIMAL + f'[pool.other]\ndiscover = "{wrong}"\n',
            f'pool.other.discover = "{wrong}": expected {BACKEND_SOURCE.allowed}',
        )
        for wrong in (
            "app.internal:8080",
            "dns:app.internal",
            "dns:app.internal:0",
            "dns:10.0.0.1:80",
            "dns:app..internal:80",
            "srv:",
            "srv:_http._tcp.app.internal:80",
            f"srv:{'x' * 64}.internal",
        )
    },
    "max_age below the default ttl": (
        FULL_FILE.replace('"12h"', '"19m"').replace('ttl = "20m"', ""),
        'pool.app.sticky[0].max_age = "19m": expected at least `ttl`, which is 20m, the default',
    ),
    "no secrets": (
        FULL_FILE.replace(f'secrets = ["{SECRET}"]', ""),
        "cluster.secrets: required, or `secrets_file`: members authenticate each other with a "
        "shared secret; `meshlb keygen` makes one",
    ),
    "an empty list of secrets": (
        FULL_FILE.replace(f'["{SECRET}"]', "[]"),
        "cluster.secrets: required, or `secrets_file`: members authenticate each other with a "
        "shared secret; `meshlb keygen` makes one",
    ),
    "too many secrets": (
        FULL_FILE.replace(f'["{SECRET}"]', str([SECRET] * 9)),
        "cluster.secrets: too many secrets; expected at most 8",
    ),
    "a wildcard that is not advertised": (
        FULL_FILE.replace('"127.0.0.1:7946"', '"0.0.0.0:7946"').replace("advertise", "#"),
        'cluster.advertise: required, because `bind` = "0.0.0.0:7946" is a wildcard',
    ),
    "a destination without a port": (
        FORWARD.replace(":443", ""),
        'listener[0].allow[0] = "*.control.example": expected a host and a port, such as '
        '"control.example:443", "*.control.example:443", ".control.example:443", '
        '"10.0.0.7:8443", "10.0.0.0/8:443" or '
        '"[::1]:443"; `*` for any host or port',
    ),
    "a UDP listener whose backends are probed by TCP only by default": (
        UDP.replace('health = { protocol = "udp" }', ""),
        'pool.app.health.protocol: expected "udp", "tcp", or a `path`, because listener[0] uses '
        'UDP; set "tcp" only if its backends accept TCP too',
    ),
    "two UDP listeners on one address": (
        UDP + UDP_TOO + 'protocol = "udp"\n',
        'listener[1].bind = "127.0.0.1:8080": '
        'listener[0].bind is already bound to "127.0.0.1:8080"',
    ),
    **{
        f"refuse = {wrong}": (
            ROUTE + f"refuse = {wrong}\n",
            f"listener[0].routes[0].refuse = {wrong}: expected one of 400, 403, 404, 410, 421, "
            f"429, 451, 500, 501, 502, 503, 504{hint}",
        )
        for wrong, hint in (
            ("200", ""),
            ("401", ""),
            ("true", ""),
            ('"403"', "; write refuse = 403"),
        )
    },
    "nothing to do": (
        "",
        "listener: missing; a node without [cluster] needs at least one [[listener]]",
    ),
}


CHANGED = """
HTTP2: "h2" -> "h2"; proxy_protocol = "v2"
    pool.app.proxy_protocol: not possible with `protocol = "h2"`, where clients share connections;
    remove it, and use X-Forwarded-For
HTTP2: bind -> protocol = "tcp"; bind
    pool.app.protocol = "h2": remove it, because listener[0] has `protocol = "tcp"` and passes bytes
    on unchanged
HTTP2: protocol = "h2" -> health = { protocol = "grpc" }
    pool.app.health.protocol = "grpc": requires `protocol = "h2"`
FULL_FILE: "12h" -> "19m"
    pool.app.sticky[0].max_age = "19m": expected at least `ttl`, which is 20m
MINIMAL: 8080 -> 7900
    listener[0].bind = "127.0.0.1:7900": admin.bind is already bound to "127.0.0.1:7900"
MINIMAL: pool = "app" -> pool = "apq"
    listener[0].pool = "apq": there is no such pool; did you mean "app"?
FULL_FILE: secrets = -> secrets_file = "x"; secrets =
    cluster: has both `secrets` and `secrets_file`; expected one of them
FULL_FILE: "10.0.0.1:7946" -> "[::]:7946"
    cluster.advertise = "[::]:7946": expected an address that members can reach
FORWARD: ["*.control.example:443"] -> []
    listener[0].allow: required: the allowed destinations, such as ["*.control.example:443"]
FORWARD: allow -> pool = "app"; allow
    listener[0].pool: not allowed on a forward proxy: clients name their destination themselves
FORWARD: allow -> trusted_proxies = ["10.0.0.1"]; allow
    listener[0].trusted_proxies: not allowed on a forward proxy: it ignores `X-Forwarded-For`
FORWARD: allow -> parent = "https://proxy.corp:3128"; allow
    listener[0].parent = "https://proxy.corp:3128": expected an http:// URL with a host and a port,
    such as "http://proxy.corp:3128"
UDP: bind -> proxy_protocol = true; bind
    listener[0].proxy_protocol: not supported for UDP; remove it
MINIMAL: [[pool -> protocol = "tcp"; from = []; [[pool
    listener[0].from: is empty; to match everything, remove it
"""
"""One of `FILES`, and what is written in it in place of something."""

FILES = {
    "MINIMAL": MINIMAL,
    "FULL_FILE": FULL_FILE,
    "UDP": UDP,
    "FORWARD": FORWARD,
    "HTTP2": HTTP2,
}

ROUTES = """
redirect = "/new/{2}"
    .redirect: uses {2}, but `path` has no `*`
refuse = 403; rewrite = "/new"
    .rewrite: requires `pool` or `files`, and cannot be combined with `strip_prefix`
pool = "app"; fallback = "index.html"
    .fallback: requires `files`, and a route without `pool`
answer = { status = 204, text = "ok" }
    .answer.text: a 204 response has no body; remove it
refuse = 403; limit = { requests = 5 }
    .limit: requires `pool` or `files`
redirect = "/b"; max_body = "1MiB"
    .max_body: requires `pool` or `files`
host = "a"
    : expected one of `pool`, `split`, `files`, `answer`, `status_page`, `redirect`, `refuse`,
    but found none
pool = "app"; from = []
    .from: is empty; to match everything, remove it
refuse = 403; pool = "app"
    : expected one of `pool`, `split`, `files`, `answer`, `status_page`, `redirect`, `refuse`,
    but found `pool` and `refuse`
refuse = 403; redirect = "https://a.example"
    : expected one of `pool`, `split`, `files`, `answer`, `status_page`, `redirect`, `refuse`,
    but found `redirect` and `refuse`
refuse = 403; strip_prefix = "/a"
    .strip_prefix: requires `pool` or `files`
refuse = 403; auth = { pool = "app", path = "/v" }
    : `auth` has no effect with `refuse`; remove it
pool = "app"; realm = "a"
    .realm: requires `users_file`
pool = "app"; headers = { set_request = { "X-User" = "{user}" } }
    .headers.set_request.X-User: uses {user}, which requires `users_file` in the route
pool = "app"; auth = { pool = "apt", path = "/v" }
    .auth.pool = "apt": there is no such pool; did you mean "app"?
pool = "app"; auth = { pool = "app", path = "/v", fields = ["Set-Cookie"] }
    .auth.fields[0] = "Set-Cookie": expected the name of a header that the proxy does not manage
    itself, such as "Remote-User", or "X-User=Remote-User" to rename it
"""

RULES = """
by = "header"
    .name: required when `by` is header: the name to look for
by = "source-ip"; name = "x"
    .name: not used with `by = "source-ip"`; remove it
by = "source-ip"; same_site = "none"
    .same_site: only for `by = "cookie"`; remove it
by = "cookie"; name = "__Host-a"; domain = "a.b"
    .domain: browsers reject a `__Host-` cookie that has a domain; remove it
by = "cookie"; name = "__Host-a"; path = "/a"
    .path: browsers reject a `__Host-` cookie with another path than /
by = "cookie"; partitioned = true
    .partitioned: requires `same_site = "none"`
by = "header"; name = "a:b"
    .name = "a:b": expected a token of letters, digits and !#$%&'*+-.^_`|~
by = "soap"
    .name: required when `by` is soap: the name to look for
by = "soap"; name = "syn:ClientID"
    .name = "syn:ClientID": expected a header element as {namespace}local
"""

TABLES = """
[pool.empty]
    pool.empty: has no backend; it needs at least one [[pool.empty.backend]], or `discover`
[pool.app]; hash_by = "path"
    pool.app.hash_by: requires `balance = "rendezvous"`, and a pool without `sticky` rules
[pool.app]; resolvers = ["10.0.0.2:53"]
    pool.app.resolvers: has no effect without `discover`; remove it
[[pool.app.backend]]; name = "s1"; address = "127.0.0.1:9002"
    pool.app.backend[1].name = "s1": pool.app.backend[0] already has that name
[[listener]]; name = "web"; bind = "127.0.0.1:8081"; pool = "app"
    listener[1].name = "web": listener[0] already has that name
[[listener]]; name = "b"; bind = "0.0.0.0:8080"; pool = "app"
    listener[1].bind = "0.0.0.0:8080": listener[0].bind is already bound to "127.0.0.1:8080"
[admin]; bind = "10.0.0.1:7900"
    admin.token_file: required, because `bind` = "10.0.0.1:7900" is neither loopback nor a Unix
    socket
[redis]; bind = "127.0.0.1:8080"
    listener[0].bind = "127.0.0.1:8080": redis.bind is already bound to "127.0.0.1:8080"
[redis]; bind = "10.0.0.1:6379"
    redis.password_file: required, because `bind` = "10.0.0.1:6379" is not loopback
[pubsub]; bind = "127.0.0.1:2"
    pubsub: removed; rename this table to [redis], and add `sessions = false`
[[pool.app.sticky]]; by = "cookie"; [[pool.app.sticky]]; by = "cookie"
    pool.app.sticky[1]: is never used: pool.app.sticky[0] has the same `by` and `name`
[pool.b]; discover = "k8s:shop/app:80"; resolvers = ["10.0.0.2:53"]
    pool.b.resolvers: has no effect on the pods of a Service; remove it
[[listener]]; name = "b"; bind = "127.0.0.1:1"; ingress = true
    listener[1].ingress: requires `ingress_class` in [kubernetes], such as "nginx"
[kubernetes]; ingress_class = "nginx"
    kubernetes.ingress_class: requires `node.data_dir`, where the node keeps certificates, and a
    copy of the objects for when the API server is away
[kubernetes]; namespaces = ["shop"]
    kubernetes.namespaces: has no effect without `ingress_class`; remove it
[kubernetes]; api = "https://127.0.0.1:6443"
    kubernetes.token_file: required together with `api`
"""


def lines(more: str) -> str:
    return more.replace("; ", "\n") + "\n"


@pytest.mark.parametrize(("more", "fault"), rows(ROUTES))
def test_options_of_a_route_that_contradict_each_other_are_one_fault(more: str, fault: str) -> None:
    assert faults_of(f"{ROUTE}{lines(more)}") == [f"listener[0].routes[0]{fault}"]


@pytest.mark.parametrize(("more", "fault"), rows(RULES))
def test_an_invalid_sticky_rule_is_a_fault(more: str, fault: str) -> None:
    assert faults_of(f"{MINIMAL}[[pool.app.sticky]]\n{lines(more)}") == [
        f"pool.app.sticky[0]{fault}"
    ]


@pytest.mark.parametrize(("more", "fault"), rows(TABLES))
def test_a_table_that_contradicts_the_others_is_a_fault(more: str, fault: str) -> None:
    assert faults_of(f"{MINIMAL}{lines(more)}") == [fault]


@pytest.mark.parametrize(("change", "fault"), rows(CHANGED))
def test_a_file_that_contradicts_itself_has_one_fault(change: str, fault: str) -> None:
    name, _, change = change.partition(": ")
    old, new = change.split(" -> ")
    assert faults_of(FILES[name].replace(old, new.replace("; ", "\n"))) == [fault]


@pytest.mark.parametrize("name", REFUSED)
def test_options_that_contradict_each_other_are_one_fault(name: str) -> None:
    text, expected = REFUSED[name]
    assert faults_of(text) == [expected]


def test_only_listeners_are_bound_to_floating_addresses() -> None:
    text = MINIMAL.replace("127.0.0.1:8080", "10.0.0.101:80") + (
        f'[cluster]\nname = "c"\nbind = "10.0.0.102:7946"\nsecrets = ["{SECRET}"]\n'
        'addresses = ["10.0.0.101/24", "10.0.0.102/24"]\n'
    )
    why = (
        "is a floating address, which can move to another node; expected a permanent address of "
        "this machine"
    )
    assert faults_of(text) == [f'cluster.bind = "10.0.0.102:7946": {why}']
    (fault,) = faults_of(text.replace("10.0.0.102/24", "10.0.0.101/32").replace(".102:", ".1:"))
    assert fault == 'cluster.addresses[1] = "10.0.0.101/32": 10.0.0.101 is listed twice'


@pytest.mark.parametrize("address", ["10.0.0.0/24", "10.0.0.255/24", "10.255.255.255/8"])
def test_no_machine_has_the_first_or_last_address_of_a_network(address: str) -> None:
    text = f'{MINIMAL}[cluster]\nname = "c"\nbind = "10.0.0.1:7946"\nsecrets = ["{SECRET}"]\n'
    parse(
        f'{text}addresses = ["10.0.0.0/31", "10.0.0.255/16", "2001:db8::/64"]\n',
        directory=Path("/"),
    )
    (fault,) = faults_of(f'{text}addresses = ["{address}"]\n')
    assert fault.startswith(f'cluster.addresses[0] = "{address}": expected an IP address')


@pytest.mark.parametrize("bind", ["127.0.0.1:1", "127.8.8.8:1", "[::1]:1", "unix:/run/meshlb.sock"])
def test_an_admin_api_that_strangers_cannot_reach_needs_no_token(bind: str) -> None:
    parse(f'{MINIMAL}[admin]\nbind = "{bind}"\n', directory=Path("/"))


def test_publish_and_subscribe_on_loopback_needs_no_password() -> None:
    parse(f'{MINIMAL}[redis]\nbind = "127.0.0.1:6379"\n', directory=Path("/"))


def test_tcp_and_udp_have_ports_of_their_own() -> None:
    parse(UDP + UDP_TOO, directory=Path("/"))


@pytest.mark.parametrize(
    "more", ['pool = "app"', 'pool = "web"\nsni = [{ names = ["a.example"], pool = "app" }]']
)
def test_one_pool_for_tcp_and_udp_is_probed_by_tcp(more: str) -> None:
    """As of name servers, which answer both at one port."""
    other = '[[pool.web.backend]]\nname = "w1"\naddress = "127.0.0.1:9001"\n'
    dns = UDP.replace('health = { protocol = "udp" }', "")
    tcp = f'[[listener]]\nname = "t"\nbind = "127.0.0.1:8080"\nprotocol = "tcp"\n{more}\n'
    parse(dns + tcp + other, directory=Path("/"))


def test_wildcards_of_the_two_families_do_not_collide() -> None:
    second = '[[listener]]\nname = "b"\nbind = "[::]:8080"\npool = "app"\n'
    parse(MINIMAL.replace("127.0.0.1:8080", "0.0.0.0:8080") + second, directory=Path("/"))


def test_a_node_without_listeners_may_be_a_member() -> None:
    cluster_only = FULL_FILE[: FULL_FILE.index("[[listener]]")]
    assert parse(cluster_only, directory=Path("/nowhere")).listeners == ()


def test_first_route_wins_allows_a_refusing_pattern_behind_a_prefix() -> None:
    ordered = ROUTE.replace("[[listener]]\n", "[[listener]]\nfirst_route_wins = true\n")
    more = 'pool = "app"\n[[listener.routes]]\npath = "/a/*.js"\nrefuse = 404\n'
    assert parse(ordered + more, directory=Path()).listeners


@pytest.mark.parametrize("name", ["web", "0"])
def test_listeners_that_are_named_tables_are_a_fault(name: str) -> None:
    faults = faults_of(MINIMAL.replace("[[listener]]", f"[listener.{name}]"))
    assert any(fault.startswith("listener") for fault in faults), faults


@pytest.mark.parametrize("value", ["[]", "{}"])
def test_a_collection_for_exact_is_a_fault(value: str) -> None:
    (fault,) = faults_of(f'{ROUTE}pool = "app"\nexact = {value}\n')
    assert fault.startswith("listener[0].routes[0].exact")
