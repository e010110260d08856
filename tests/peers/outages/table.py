"""Ways in which a running cluster fails its clients.

A company in a comment had an outage of that kind; its report is in Dan Luu's collection,
https://github.com/danluu/post-mortems. The other rows carry those kinds to the other stages and
protocols.
"""

import resource
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import cycle
from pathlib import Path
from threading import Thread

import redis

from tests.fakes.certificates import DAY, Authority
from tests.peers.harness.commands import meshlb
from tests.peers.outages import origins
from tests.peers.outages import service as clients
from tests.peers.outages.origins import closes, hangs, resets, sends, serves, status
from tests.peers.outages.service import YEAR, Outage, Service

Fault = Callable[[Service], object]

EXPECTS_PROXY = "proxy_protocol = true\nproxy_protocol_from = ['127.0.0.0/8']"
SOON = timedelta(seconds=20)
"""The life of what is to expire while nodes use it; a reload would refuse it afterwards."""


def backend(behaviour: origins.Behaviour) -> Fault:
    return lambda service: setattr(service.origin, "behaviour", behaviour)


def second(behaviour: origins.Behaviour) -> Fault:
    return lambda service: setattr(service.second, "behaviour", behaviour)


def listener(lines: str) -> Fault:
    return lambda service: setattr(service, "listener", lines)


def route(options: str) -> str:
    return f'routes = [{{ pool = "$name", {options} }}]'


def tls(options: str = "resumption = true") -> str:
    return f'{POOL}tls = {{ cert = "$folder/site.pem", key = "$folder/site.key", {options} }}'


def stops(service: Service) -> None:
    service.origin.stop()


def keeps_crashing(service: Service) -> None:
    Thread(target=service.origin.keep_crashing, args=(service.is_over,), daemon=True).start()


def second_stops(service: Service) -> None:
    service.second.stop()


def firewall(service: Service) -> None:
    service.origin.drop_packets()


def fails_every_second(service: Service) -> None:
    turns = cycle([status(503), serves])
    service.origin.behaviour = lambda *given: next(turns)(*given)


def old_names_lost(service: Service) -> None:
    service.listener, service.second.behaviour = MOVING, status(302)


def order(verb: str, *more: str) -> Fault:
    return lambda service: meshlb(
        service.mesh.nodes[0], verb, "s1", *more, "--pool", service.outage.name
    )


def backend_presents(**how: object) -> Fault:
    return lambda service: service.origin.present(service.authority.sign("origin", **how))


def backend_wants_certificate(service: Service) -> None:
    files = service.authority.sign("origin", ends=YEAR)
    service.origin.present(files).verify_mode = ssl.CERT_REQUIRED


def signs(name: str, **how: object) -> Fault:
    return lambda service: service.authority.sign(name, **how)


def stranger_signs(name: str) -> Fault:
    return lambda service: Authority(service.folder, "stranger").sign(name, ends=YEAR)


def list_expires(service: Service) -> None:
    (service.folder / "crl").write_bytes(service.authority.revoking(ends=SOON))


def agents_revoked(service: Service) -> None:
    (service.folder / "crl").write_bytes(service.authority.revoking(service.agent, ends=YEAR))


def idle_clients(service: Service) -> None:
    for node in service.mesh.nodes * 8:
        service.held.append(socket.create_connection((node.redis_host, service.port)))


def values_fill_up(service: Service) -> None:
    service.values_last_s = 3_600
    with suppress(redis.RedisError):
        for _ in range(100):
            clients.values(service, "127.0.0.1", 100_000)


def password_set(service: Service) -> None:
    path = service.folder / "password"
    path.write_text("not-known-to-the-application")
    service.mesh.plan = replace(service.mesh.plan, redis=f'password_file = "{path}"')
    for node in service.mesh.nodes:  # A reload cannot change this option.
        node.write_config(service.mesh.plan, service.mesh.nodes)
        meshlb(node, "upgrade")


def two_nodes_die(service: Service) -> None:
    for node in service.mesh.nodes[1:]:
        node.kill()


def _workers(service: Service) -> list[int]:
    return [each["pid"] for each in service.mesh.nodes[-1].status()["workers"]]


def descriptors_run_out(service: Service) -> None:
    for pid in _workers(service):
        used = {int(each.name) for each in Path(f"/proc/{pid}/fd").iterdir()}
        first_free = min(set(range(len(used) + 1)) - used)
        resource.prlimit(pid, resource.RLIMIT_NOFILE, (first_free, first_free))


def disks_fill_up(service: Service) -> None:
    for node in service.mesh.nodes:
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (1, 1))


POOL = 'pool = "$name"\n'
TCP = POOL + 'protocol = "tcp"\n'
FORWARD = 'protocol = "forward"\nallow = ["$origin"]\n'
MOVING = """pool = '$name'
[pool.$name]
backend = [{ name = "s1", address = "$origin" }, { name = "s2", address = "$second" }]
sticky = [{ by = "cookie" }]
old_proxy.cookie = "SRV"
"""
REFUSED = "refus"
SILENT = "time|no (answer|response|reply)|not (answer|respon)|unanswered|gave up|give up|wait"
CLOSED = "clos|reset|cut|broke|incomplete"

Web = partial(Outage, pool='health = { path = "/health" }')
Login = partial(Outage, listener=route('auth = { pool = "$name-2", path = "/login" }'))
TlsBackend = partial(Outage, pool='tls = { ca = "$folder/authority.pem", server_name = "origin" }')
Https = partial(Outage, client=clients.https, listener=tls())
Agents = partial(
    Https, listener=tls('client_ca = "$folder/authority.pem", client_crl = "$folder/crl"')
)
Tcp = partial(Outage, client=clients.tcp, listener=TCP)
Udp = partial(
    Outage,
    client=clients.udp,
    listener=POOL + 'protocol = "udp"',
    origin=origins.DatagramOrigin,
    pool='health = { protocol = "udp" }',
)
New = partial(Outage, never_served=True, severity="warning")
Forward = partial(Outage, client=clients.tunnel, listener=FORWARD)
Parent = partial(Forward, listener=FORWARD + 'parent = "http://$second"')
Redis = partial(Outage, client=clients.values, named_as="redis")

OUTAGES = (
    # The application fails, mostly behind a good health check (Heroku 2023, Stack Exchange).
    Web("app-dead", stops, REFUSED),
    Web(
        "app-crash-loop",
        keeps_crashing,
        "keeps failing",
        clients.logged_in,
        pool='health = { path = "/health", fall = 10 }',  # A busy machine prolongs each crash.
        severity="warning",
    ),
    Web("app-errors", backend(status(500)), "500|5xx"),
    Web("app-errors-at-night", backend(status(500)), "500|5xx", pause_s=5),
    Web("app-half-fails", fails_every_second, "503|5xx"),
    Web("app-hangs", backend(hangs), SILENT),
    Web("app-hangs-patient-clients", backend(hangs), SILENT, clients.patient, pause_s=3),
    Web("app-hangs-one-client", backend(hangs), SILENT, clients.patient, clients_max=1),
    Web("app-too-slow", backend(hangs), SILENT, pool='response_timeout = "3s"'),
    Web(
        "app-queue",
        backend(hangs),
        "queue|full",
        clients.patient,
        pool='max_connections = 1\nqueue_timeout = "2s"',
    ),
    Web("app-resets", backend(resets), CLOSED),
    Web("app-cuts-bodies", backend(origins.cuts_body), CLOSED),
    Web("app-stalls-bodies", backend(origins.stalls), f"stall|{SILENT}"),
    Web(
        "app-other-protocol",
        backend(sends(b"SSH-2.0-OpenSSH\r\n\r\n")),
        "malformed|not HTTP|invalid",
    ),
    Web("app-huge-head", backend(status(200, f"X: {'a' * 300_000}\r\n")), "head"),
    Web(
        "canary-errors",
        second(status(500)),
        "500|5xx",
        clients.shopper,
        listener='routes = [{ split = { "$name" = 96, "$name-2" = 4 } }]',
    ),
    Web(
        "one-route",
        backend(lambda link, asked: (status(500) if b"/pay" in asked else serves)(link, asked)),
        "500|5xx",
        clients.shopper,
        listener='routes = [{ path = "/pay", pool = "$name" }, { pool = "$name" }]',
    ),
    Web("ws-refused", backend(status(400)), "upgrade|websocket", clients.websocket),
    Web("ws-first-message", backend(origins.fails_at_first_message), CLOSED, clients.chat),
    Web("ws-dropped", backend(origins.upgrades), CLOSED, clients.websocket),
    Outage(
        "rpc-errors",
        backend(closes),
        "grpc",
        clients.rpc,
        listener=POOL + "http2 = true",
        pool='protocol = "h2"',
        origin=origins.RpcOrigin,
    ),
    # A wrong configuration (Google's load balancers answered 404; NPM).
    Outage(
        "move-logs-out",
        old_names_lost,
        "names no backend",
        clients.mover,
        listener=MOVING + 'old_proxy.server = [{ name = "s1", cookie = "web1" }]',
        severity="warning",
    ),
    Web("route-lost", listener(route('host = "other.example"')), "no route"),
    Web("network-denied", listener(route('from = ["10.0.0.0/8"]')), "`from`|address"),
    Web("header-expected", listener(POOL + EXPECTS_PROXY), "proxy.(header|protocol)"),
    Web("rate-too-low", listener(route('limit = { requests = 1, per = "1h" }')), "limit"),
    Web("body-too-small", listener(route('max_body = "1KiB"')), "body|bodies", clients.upload),
    Web(
        "files-gone",
        lambda service: (service.folder / "www/index.html").unlink(),
        "file|404",
        listener='routes = [{ files = "$folder/www" }]',
    ),
    # A service that has never worked.
    New("new-header-expected", listener(POOL + EXPECTS_PROXY), "proxy.header"),
    New("new-tls-expected", listener(tls()), "speak TLS|malformed"),
    New("new-tcp-resets", backend(resets), CLOSED, clients.tcp, listener=TCP),
    # Maintenance of the wrong thing (Amazon's load balancers).
    Web("last-drained", order("drain"), "drain"),
    Web("last-weightless", order("weight", "0"), "weight"),
    # A firewall (Stack Overflow), or too many connections (Slack).
    Web("app-firewall", firewall, SILENT),
    Tcp("tcp-firewall", firewall, SILENT),
    Tcp("tcp-crowded", idle_clients, "max_connections", listener=TCP + "max_connections = 4"),
    # Logins (Square).
    Login("login-dead", second_stops, f"login|{REFUSED}"),
    Login("login-hangs", second(hangs), f"login|{SILENT}"),
    Web(
        "users-lost",
        lambda service: service.admit("other"),
        "password|login|401",
        listener=route('users_file = "$folder/users"'),
    ),
    # Certificates (Mozilla 2019, Azure 2012).
    Https("site-expires", signs("site", ends=SOON), "expire"),
    Https("site-other-issuer", stranger_signs("site"), "certificate"),
    Https("site-other-name", signs("site", names=("other",), ends=YEAR), "certificate"),
    Https(
        "site-old-clients",
        listener(tls('min_version = "1.3"')),
        "version",
        client_tls=ssl.TLSVersion.TLSv1_2,
    ),
    Agents("list-expires", list_expires, "revocation"),
    Agents("agents-revoked", agents_revoked, "revoked"),
    Agents("agents-expired", signs("agent", begins=-2 * DAY, ends=-DAY), "expire"),
    Agents("agents-other-issuer", stranger_signs("agent"), "authority|issuer|trust|unknown"),
    TlsBackend("origin-expired", backend_presents(begins=-2 * DAY, ends=-DAY), "expire"),
    TlsBackend("origin-other-name", backend_presents(names=("other",), ends=YEAR), "certificate"),
    TlsBackend("origin-wants-certificate", backend_wants_certificate, "certificate|tls"),
    # Databases (GitHub) and name servers (PagerDuty 2021).
    Tcp("tcp-dead", stops, REFUSED),
    Tcp("tcp-closes", backend(closes), CLOSED),
    Tcp("tcp-resets", backend(resets), CLOSED),
    Tcp("tcp-hangs", backend(hangs), SILENT),
    Udp("udp-dead", stops, f"{REFUSED}|unreachable"),
    Udp("udp-silent", backend(hangs), SILENT),
    # The way to the Internet (Valve).
    Forward("home-dead", stops, f"{REFUSED}|destination"),
    Forward("home-not-allowed", listener('protocol = "forward"\nallow = ["$second"]'), "allow"),
    Parent("parent-dead", second_stops, "parent", pause_s=4),
    Parent("parent-wants-login", second(status(407)), "parent"),
    Parent("parent-hangs", second(hangs), f"parent|{SILENT}"),
    # A store that refuses writes (Twilio 2013), a full disk (Tarsnap).
    Redis("values-full", values_fill_up, "max_total|full"),
    Redis("values-disk", disks_fill_up, "disk|saved", cluster="disk"),
    Redis("values-password", password_set, "password", cluster="password"),
    Web("no-descriptors", descriptors_run_out, "descriptor", cluster="workers"),
    # Two of three sites fail (PagerDuty 2013).
    Redis("values-minority", two_nodes_die, "m[ai][jn]ority", cluster="strict"),
    Web(
        "sessions-minority",
        two_nodes_die,
        "m[ai][jn]ority",
        pool='sticky = [{ by = "header", name = "X-Session" }]',
        cluster="strict",
    ),
)

CLUSTERS = {
    "shared": {"redis": 'max_total = "1MiB"'},
    "disk": {},
    "password": {},
    "workers": {"workers": 2},
    "strict": {"mode": "strict"},
}
"""The options of each cluster's `Plan`."""

RELOADED = ("shared",)
"""The clusters that reload once after the faults, which applies changed files."""
