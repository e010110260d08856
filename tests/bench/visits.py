"""The CPU of three nodes for whole visits, next to the proxy that people use for each kind.

    --rows "poll,UDP" --rounds N --seconds N --workers N --curve P-384

Clients (`visits.js`) arrive at random, far below the capacity, each at a random node. HTTP is over
TLS and has an access log, and its backends take 2 to 32 ms. HAProxy shares its table by `peers`.
The CPU that idle nodes take is subtracted. The rows of UDP need Debian's `libnginx-mod-stream`.
"""

import json
import os
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.bench import curves
from tests.bench.frame import (
    LOAD_CORE,
    PROXY_CORE,
    Column,
    counts,
    ending,
    medians,
    print_table,
    rows_named,
)
from tests.bench.load import pinned
from tests.bench.proxies import Master, haproxy_with, python_requests
from tests.bench.usage import Scheduling
from tests.fakes.certificates import Authority, Files
from tests.peers.harness import backends, socketio
from tests.peers.harness.backends import Backend, tool
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port

NEEDS_INSTALLED_RIVALS = True
"""All proxies are to use the same OpenSSL, which is that of this machine."""

SETTLE_S = 12.0
"""By then peers have met, and a node has loaded the modules that it does not need to start."""

CURVE = "X25519"
IDLE_S = 2.0
NODE_PATH = str(socketio.FOLDER / "node_modules")
NGINX_STREAM = Path("/usr/lib/nginx/modules/ngx_stream_module.so")

COLUMNS = [
    *counts("CPU µs of all nodes", "p99 ms", "failed or moved"),
    Column("idle node, % of a core", digits=2),
]


class Sticky(NamedTuple):
    """A sticky rule in both configurations."""

    meshlb: str
    haproxy: str


TABLE = "stick-table type string len 64 size 1m expire 30m peers tier\n"
COOKIE = Sticky('by = "cookie"', "cookie LB insert indirect nocache")
APP_COOKIE = Sticky(
    'by = "app-cookie", name = "JSESSIONID"',
    TABLE + "stick store-response res.cook(JSESSIONID)\nstick match req.cook(JSESSIONID)",
)
HEADER = Sticky('by = "header", name = "X-Agent"', TABLE + "stick on req.hdr(x-agent)")
SOAP = Sticky(
    'by = "soap", name = "{urn:app}Group"',
    TABLE + "option http-buffer-request\nstick on req.body,field(4,>)",
)
ADDRESS = Sticky(
    'by = "source-ip"', "stick-table type ip size 1m expire 30m peers tier\nstick on src"
)


class Visit(NamedTuple):
    """A kind of client in `visits.js`, and the listener that it needs."""

    client: str
    protocol: str
    sticky: Sticky = ADDRESS
    warm_up_s: float = 4.0


VISITS = {
    "browser's visit, cookie": Visit("browser", "http", COOKIE),
    "browser's visit, JSESSIONID": Visit("browser", "http", APP_COOKIE),
    "Socket.IO chat": Visit("chat", "http", COOKIE),
    "agent's report of 20 kB": Visit("agent", "http", HEADER),
    "long poll": Visit("poll", "http", HEADER, warm_up_s=7.0),
    "SOAP call": Visit("soap", "http", SOAP),
    "TCP connection": Visit("tcp", "tcp"),
    "CONNECT tunnel": Visit("connect", "forward"),
    "UDP datagram of a flow": Visit("flow", "udp"),
    "UDP query from a new port": Visit("query", "udp"),
}

Tier = Sequence[Backend | Node]


class Origin(NamedTuple):
    """A backend with its port for HTTP, and the one for TCP and UDP."""

    name: str
    web: int
    raw: int


@dataclass(frozen=True, slots=True)
class VisitSetup:
    """What all tiers have in common."""

    root: Path
    origins: Sequence[Origin]
    files: Files
    nodes: int
    workers: int
    curve: str

    @classmethod
    def set_up(
        cls, root: Path, *, nodes: int = 3, workers: int = 0, curve: str = CURVE
    ) -> VisitSetup:
        """Make a certificate, and start the backends."""
        socketio.install()
        origins = [Origin(f"s{number}", free_port(), free_port()) for number in (1, 2, 3)]
        site = cls(root, origins, Authority(root).sign("visits"), nodes, workers, curve)
        process = Backend("backends", site.script(role="backend"), root, origins[-1].web)
        process.set_environment(NODE_PATH=NODE_PATH)
        backends.start([process])
        return site

    def script(self, **job: object) -> list[str]:
        """Return the command line of `visits.js`."""
        job["curve"] = self.curve
        job["backends"] = [origin._asdict() for origin in self.origins]
        return pinned(LOAD_CORE, ["node", str(Path(__file__).with_suffix(".js")), json.dumps(job)])

    def servers(self, visit: Visit) -> dict[str, str]:
        """Return the addresses of the backends, by their names."""
        is_web = visit.protocol == "http"
        return {name: f"127.0.0.1:{web if is_web else raw}" for name, web, raw in self.origins}

    def new_folder(self) -> Path:
        return Path(tempfile.mkdtemp(dir=self.root))


def bench(
    root: Path,
    rows: str = "",
    rounds: int = 3,
    seconds: float = 4.0,
    workers: int = 0,
    curve: str = CURVE,
) -> None:
    curves.announce(curve)
    visits = rows_named(rows, VISITS)
    site = VisitSetup.set_up(root, workers=workers, curve=curve)
    for title, visit in visits.items():
        rivals, nodes = start_rivals(site, visit), start_meshlb(site, visit)
        with ending([*rivals, *nodes]):
            tiers = {rivals[0].name: rivals, "meshlb": nodes}
            print_table(title, COLUMNS, _compare(site, visit, tiers, rounds, seconds))
            if reasons := sum(map(python_requests, nodes), Counter[str]()).most_common():
                print("requests in Python:", ", ".join(f"{why} {n:,}" for why, n in reasons))


def _compare(
    site: VisitSetup, visit: Visit, tiers: dict[str, Tier], rounds: int, seconds: float
) -> dict[str, list[float]]:
    """Return the `COLUMNS` of each tier. Failures are added up, since a median could hide them."""
    time.sleep(SETTLE_S)
    before_s = {name: _used_s(tier) for name, tier in tiers.items()}
    time.sleep(IDLE_S)
    idle = {name: (_used_s(tier) - before_s[name]) / IDLE_S for name, tier in tiers.items()}
    rows: dict[str, list[list[float]]] = {name: [] for name in tiers}
    for _ in range(rounds):
        for name, tier in tiers.items():
            rows[name].append(measure(site, visit, tier, idle[name], seconds=seconds))
    return {
        name: [*medians(each)[:2], sum(row[2] for row in each), 100 * idle[name] / site.nodes]
        for name, each in rows.items()
    }


def _used_s(tier: Tier) -> float:
    return sum(Scheduling.of(node).running_s for node in tier)


def measure(
    site: VisitSetup, visit: Visit, tier: Tier, idle_cores: float, **job: float
) -> list[float]:
    """Return the first three `COLUMNS` of one round; `job` has more arguments for `visits.js`."""
    ports = [node.port for node in tier]
    argv = site.script(kind=visit.client, ports=ports, warmUp=visit.warm_up_s, **job)
    environment = {**os.environ, "NODE_PATH": NODE_PATH}
    with subprocess.Popen(argv, stdout=subprocess.PIPE, env=environment) as clients:
        assert clients.stdout
        try:
            clients.stdout.readline()
            before_s, begun_at = _used_s(tier), time.monotonic()
            report = json.loads(clients.stdout.readline() or "{}")
            used_s = _used_s(tier) - before_s - idle_cores * (time.monotonic() - begun_at)
        finally:
            clients.kill()
    if not report.get("done"):
        raise SystemExit(
            f"no visit at {tier[0].name} has ended: {report}; check that the machine is quiet"
            f"\n{tier[0].output()[-800:]}"
        )
    return [1e6 * used_s / report["done"], report["p99"], report["failed"] + report["moved"]]


# The tiers


def start_meshlb(site: VisitSetup, visit: Visit) -> Sequence[Node]:
    tables = partial(_tables, site, visit)
    plan = Plan(tables=tables, secret=new_secret(), workers=site.workers)
    mesh = Mesh(site.new_folder(), plan, size=site.nodes)
    for node in mesh.nodes:
        node.pin(PROXY_CORE)
    mesh.start()
    return mesh.nodes


def _tables(site: VisitSetup, visit: Visit, node: Node) -> str:
    servers, log = site.servers(visit), 'access_log = "access.log"'
    lines = ["[[listener]]", 'name = "web"', f'bind = "127.0.0.1:{node.port}"']
    lines.append(f'protocol = "{visit.protocol}"')
    if visit.protocol == "forward":
        return "\n".join([*lines, log, f"allow = {[*servers.values()]}"])
    pool = ["[pool.app]", f"sticky = [{{ {visit.sticky.meshlb} }}]"]
    if visit.protocol == "http":
        tls = f'tls = {{ cert = "{site.files.cert}", key = "{site.files.key}" }}'
        lines += [log, "http2 = true", tls]
    if visit.protocol == "udp":
        lines.append('timeouts.idle = "3s"')
        pool.append('health.protocol = "udp"')
    for name, address in servers.items():
        pool += ["[[pool.app.backend]]", f'name = "{name}"', f'address = "{address}"']
    return "\n".join([*lines, 'pool = "app"', *pool])


def start_rivals(site: VisitSetup, visit: Visit) -> Tier:
    """Start nginx for UDP, Squid as a forward proxy, and otherwise HAProxy."""
    peers = {free_port(): free_port() for _ in range(site.nodes)}
    make = {"udp": _nginx, "forward": _squid}.get(visit.protocol) or partial(_haproxy, peers)
    nodes = [make(site, visit, site.new_folder() / "config", port) for port in peers]
    for node in nodes:
        node.pin(PROXY_CORE)
    backends.start(nodes)
    return nodes


def _haproxy(
    peers: dict[int, int], site: VisitSetup, visit: Visit, config: Path, port: int
) -> Backend:
    both, is_web = config.with_name("both.pem"), visit.protocol == "http"
    both.write_bytes(site.files.cert.read_bytes() + site.files.key.read_bytes())
    members = "\n".join(f"peer n{name} 127.0.0.1:{each}" for name, each in peers.items())
    servers = "\n".join(
        f"server {name} {address} check" + is_web * f" cookie {name}"
        for name, address in site.servers(visit).items()
    )
    web = f"""ssl crt {both} alpn h2,http/1.1
    option forwardfor
    http-reuse always
    log stdout format raw local0
    option httplog"""
    config.write_text(f"""
global
    nbthread 1
    maxconn 2000
    localpeer n{port}
defaults
    mode {visit.protocol}
    timeout connect 5s
    timeout client 60s
    timeout server 60s
peers tier
    {members}
listen app
    bind 127.0.0.1:{port} {web if is_web else ""}
    balance roundrobin
    {visit.sticky.haproxy}
    {servers}
""")
    return haproxy_with(config, config.parent, port)


def _nginx(site: VisitSetup, visit: Visit, config: Path, port: int) -> Backend:
    servers = " ".join(f"server {address};" for address in site.servers(visit).values())
    config.write_text(f"""
load_module {NGINX_STREAM};
daemon off; master_process off; pid {config.parent}/nginx.pid;
events {{ worker_connections 16000; }}
stream {{
    upstream app {{ hash $remote_addr consistent; {servers} }}
    server {{ listen 127.0.0.1:{port} udp; proxy_timeout 3s; proxy_pass app; }}
    server {{ listen 127.0.0.1:{port}; return started; }}
}}
""")
    return Backend("nginx", [tool("nginx"), "-e", "stderr", "-c", str(config)], config.parent, port)


def _squid(site: VisitSetup, visit: Visit, config: Path, port: int) -> Backend:
    config.write_text(f"""
http_port 127.0.0.1:{port}
acl backends dst 127.0.0.1
http_access allow backends
cache deny all
pinger_enable off
dns_nameservers 127.0.0.1
visible_hostname tier.test
pid_filename none
cache_log /dev/null
max_filedescriptors 4096
shutdown_lifetime 0 seconds
access_log stdio:/dev/stdout
""")
    argv = [tool("squid"), "-N", "-n", f"visits{port}", "-f", str(config)]
    squid = Master("squid", argv, config.parent, port)  # SIGKILL would leave its shared memory.
    squid.log.touch()
    squid.log.chmod(0o666)  # As root, Squid becomes another user before it opens its log.
    return squid
