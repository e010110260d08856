"""The proxies side by side, each set up for the same job: sticky by cookie, no log.

One process and one core each; or several `workers`, which may use all cores. With certificate files
they end TLS, each by its own defaults, which come to the same. With `http2` clients speak that,
from their first byte where there is no TLS. With `grpc` backends speak it too, and nothing is
sticky, as gRPC clients keep no cookies. Whatever else a bench wants of one is more lines of its
configuration.
"""

import os
import re
import time
import tomllib
import urllib.request
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from meshlb.native import is_compiled
from tests.bench.frame import LOAD_CORE, PROXY_CORE, origins
from tests.fakes.certificates import Files
from tests.peers.harness import backends as harness
from tests.peers.harness.backends import Backend, tool
from tests.peers.harness.child import PYTHON
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

CLIENTS = 9_900
"""Who may be connected at a time; HAProxy wants two descriptors for each."""

PEERS_MEET_S = 2.0
"""By then HAProxy nodes have found each other."""

HAPROXY_CONFIG = """
global
    nbthread {workers}
    no strict-limits
    tune.pool-low-fd-ratio 90
    tune.pool-high-fd-ratio 95
    maxconn {clients}
defaults
    mode http
    timeout connect 5s
    timeout client 1h
    timeout server 1h
    timeout tunnel 1h
frontend web
    bind 127.0.0.1:{port} backlog 4096 {tls}
    {frontend}
    default_backend app
backend app
    balance roundrobin
    option forwardfor
    http-reuse always
    {sticky}
{servers}
"""

NGINX_CONFIG = """
daemon off; {processes} pid {folder}/nginx.pid; error_log stderr warn;
worker_rlimit_nofile 20000;
events {{ worker_connections 19000; }}
http {{
    access_log off; keepalive_requests 100000000; keepalive_timeout 1h;
    client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy;
    fastcgi_temp_path {folder}/fastcgi; uwsgi_temp_path {folder}/uwsgi;
    scgi_temp_path {folder}/scgi;
    map $http_upgrade $connection_field {{ default upgrade; '' ''; }}
    {http}
    upstream app {{
        {sticky}
        {servers}
        keepalive 1024;
        keepalive_requests 100000000;
    }}
    server {{
        listen 127.0.0.1:{port} backlog=4096 {tls}
        location / {{
            {location}
            {forward}
            proxy_http_version 1.1;
            proxy_read_timeout 1h;
            proxy_set_header Host $http_host;
            proxy_set_header Upgrade $http_upgrade;
            proxy_set_header Connection $connection_field;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
        }}
    }}
}}
"""

NGINX_GRPC = "grpc_pass grpc://app; grpc_set_header X-Forwarded-For $proxy_add_x_forwarded_for;"

MESHLB_CONFIG = """
[node]
name = "bench"
workers = {workers}
{data_dir}
[admin]
bind = "127.0.0.1:{admin_port}"
[[listener]]
name = "web"
bind = "127.0.0.1:{port}"
protocol = "http"
pool = "app"
max_connections = {clients}
timeouts = {{ idle = "1h", tunnel_idle = "1h" }}
{tls}
{listener}
[pool.app]
sticky = [{sticky}]
{pool}
{servers}
"""


def haproxy(
    folder: Path,
    backends: Sequence[Backend],
    files: Files | None = None,
    *,
    workers: int = 0,
    clients: int = CLIENTS,
    http2: bool = False,
    grpc: bool = False,
    bind: str = "",
    frontend: str = "",
    sticky: str = "cookie LB insert indirect nocache",
    server: str = "",
) -> Backend:
    """HAProxy, which inserts its own cookie that names the server."""
    tls = "proto h2" if http2 else ""
    if files is not None:
        both = folder / "both.pem"
        both.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
        tls = f"ssl crt {both} alpn {'h2,http/1.1' if http2 else 'http/1.1'}"
    servers = "\n".join(
        f"    server {backend.name} 127.0.0.1:{backend.port} cookie {backend.name} {server}"
        + (" proto h2" if grpc else "")
        for backend in backends
    )
    port, config = free_port(), folder / "haproxy.cfg"
    config.write_text(
        HAPROXY_CONFIG.format(
            port=port,
            servers=servers,
            tls=f"{tls} {bind}",
            workers=workers or 1,
            clients=clients,
            frontend=frontend,
            sticky="" if grpc else sticky,
        )
    )
    return _on_its_core(haproxy_with(config, folder, port), workers)


def haproxy_with(config: Path, folder: Path, port: int, name: str = "haproxy") -> Backend:
    """HAProxy with a configuration of its own."""
    return Backend(name, [tool("haproxy"), "-db", "-f", str(config)], folder, port)


class Master(Backend):
    """A process whose workers outlive its SIGKILL."""

    def kill(self) -> None:
        """SIGTERM, upon which it ends them at once."""
        if self.is_running:
            self.terminate()


def nginx(
    folder: Path,
    backends: Sequence[Backend],
    files: Files | None = None,
    *,
    workers: int = 0,
    clients: int = CLIENTS,  # more than that may connect
    http2: bool = False,
    grpc: bool = False,
    http: str = "",
    location: str = "",
    sticky: str = "hash $cookie_lb;",
    forward: str = "proxy_pass http://app;",
) -> Backend:
    """Nginx, whose free edition hashes the client's cookie over the servers."""
    tls = "http2;" if http2 else ";"
    if files is not None:
        tls = f"ssl {tls} ssl_protocols TLSv1.2 TLSv1.3; ssl_certificate {files.cert};"
        tls += f" ssl_certificate_key {files.key};"
    if workers:  # Otherwise one of them accepts nearly all connections.
        tls = f"reuseport {tls}"
    port, config = free_port(), folder / "nginx.conf"
    processes = "master_process off;"
    if workers:
        # As root its workers become another user, who has no business in our folder.
        processes = f"worker_processes {workers};" + (" user root;" if not os.geteuid() else "")
    config.write_text(
        NGINX_CONFIG.format(
            processes=processes,
            port=port,
            servers=" ".join(f"server 127.0.0.1:{backend.port};" for backend in backends),
            folder=folder,
            tls=tls,
            http=http,
            location=location,
            sticky=sticky,
            forward=NGINX_GRPC if grpc else forward,
        )
    )
    argv = [tool("nginx"), "-e", "stderr", "-p", str(folder), "-c", str(config)]
    return _on_its_core(Master("nginx", argv, folder, port), workers)


def meshlb(
    folder: Path,
    backends: Sequence[Backend],
    files: Files | None = None,
    *,
    sticky: str = '{ by = "cookie", name = "LB" }',
    workers: int = 0,
    clients: int = CLIENTS,
    http2: bool = False,
    grpc: bool = False,
    listener: str = "",
    pool: str = "",
    has_disk: bool = False,
    environment: Mapping[str, str] | None = None,
    module: str = "meshlb",
    in_tls: str = "",
) -> Backend:
    """One node that stands alone, sticky by its sealed cookie; tables of routes end `listener`."""
    tls = f'tls = {{ cert = "{files.cert}", key = "{files.key}"{in_tls} }}' if files else ""
    tls += "\nhttp2 = true" if http2 else ""
    servers = "\n".join(
        f'[[pool.app.backend]]\nname = "{backend.name}"\naddress = "127.0.0.1:{backend.port}"'
        for backend in backends
    )
    port, config = free_port(), folder / "meshlb.toml"
    config.write_text(
        MESHLB_CONFIG.format(
            port=port,
            admin_port=free_port(),
            servers=servers,
            tls=tls,
            data_dir='data_dir = "state"' if has_disk else "",
            workers=workers,
            clients=clients,
            listener=listener,
            pool=pool + ('\nprotocol = "h2"' if grpc else ""),
            sticky="" if grpc else sticky,
        )
    )
    node = Backend("meshlb", [PYTHON, "-m", module, "run", str(config)], folder, port)
    node.set_environment(**(environment or {}))
    return _on_its_core(node, workers)


def ask_admin(node: Backend | Node, path: str, method: str = "GET") -> str:
    """Return the answer of the admin API of a node of meshlb."""
    config = node.config if isinstance(node, Node) else node.folder / "meshlb.toml"
    admin = tomllib.loads(config.read_text())["admin"]["bind"]
    request = urllib.request.Request(f"http://{admin}{path}", method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return response.read().decode()


def samples(node: Backend | Node, metric: str) -> dict[str, float]:
    """Return the values of a metric of a node of meshlb, by the text of their labels."""
    text = ask_admin(node, "/metrics")
    assert f"# TYPE {metric} " in text, f"the node's metrics lack {metric}"
    found = re.findall(rf"(?m)^{metric}(\{{.*\}})? (\S+)$", text)
    return {labels: float(value) for labels, value in found}


def python_requests(node: Backend | Node) -> Counter[str]:
    """Return how many requests a node of meshlb has carried in Python, by reason."""
    counts: Counter[str] = Counter()
    for labels, value in samples(node, "meshlb_python_requests_total").items():
        counts[labels.partition('reason="')[2].partition('"')[0]] += int(value)
    return counts


def describe_reasons(counts: Counter[str], requests: float) -> str:
    """Return the reasons that apply to at least one of a hundred requests, with their shares."""
    shares = ((reason, count / requests) for reason, count in counts.most_common())
    return ", ".join(f"{reason} {share:.0%}" for reason, share in shares if share >= 0.01)


def route(*lines: str) -> str:
    """A route to the pool, as the end of a listener of meshlb."""
    return "\n".join(["", "[[listener.routes]]", 'pool = "app"', *lines])


def _on_its_core(proxy: Backend, workers: int) -> Backend:
    if not workers:
        proxy.pin(PROXY_CORE)
    return proxy


Start = Callable[..., Backend]
"""Makes a proxy in a folder, before some backends, with further options."""

PROXIES: dict[str, Start] = {"haproxy": haproxy, "nginx": nginx, "meshlb": meshlb}
if is_compiled():
    PROXIES["meshlb as plain Python"] = partial(meshlb, environment={"MESHLB_NATIVE": "0"})


def side_by_side(
    root: Path,
    proxies: Mapping[str, Start],
    backends: Sequence[Backend] = (),
    *,
    core: int | None = LOAD_CORE,
    **options: Any,
) -> dict[str, Backend]:
    """Start proxies before the same backends; where none are given, before three on `core`."""
    backends = backends or origins(root, core=core)
    started = {}
    for name, make in proxies.items():
        folder = root / name
        folder.mkdir(parents=True)
        started[name] = make(folder, backends, **options)
    harness.start([*started.values()])
    return started


HAPROXY_PEER_CONFIG = """
global
    nbthread 1
    localpeer lb-{number}
    hard-stop-after 5s
    stats socket {folder}/cli.sock level admin
defaults
    mode http
    timeout connect 5s
    timeout client 30s
    timeout server 30s
peers mesh
{peers}
frontend web
    bind 127.0.0.1:{port} backlog 4096
    default_backend app
backend app
    balance roundrobin
    stick-table type string len 64 size {size} expire 20m peers mesh
    stick on req.hdr(X-Session)
{servers}
"""


def haproxy_peers(
    root: Path, backends: Sequence[Backend], *, size: int = 1_048_576
) -> list[Backend]:
    """Start three HAProxy nodes that replicate their stick tables to each other.

    Each takes commands at `cli.sock` in its folder.
    """
    addresses = [free_port() for _ in range(3)]
    peers = "\n".join(f"    peer lb-{n} 127.0.0.1:{port}" for n, port in enumerate(addresses, 1))
    servers = "\n".join(f"    server {b.name} 127.0.0.1:{b.port}" for b in backends)
    nodes = []
    for number in (1, 2, 3):
        folder, port = root / f"haproxy-{number}", free_port()
        folder.mkdir()
        config = folder / "haproxy.cfg"
        config.write_text(
            HAPROXY_PEER_CONFIG.format(
                number=number, port=port, peers=peers, servers=servers, size=size, folder=folder
            )
        )
        nodes.append(haproxy_with(config, folder, port, folder.name))
    harness.start(nodes)
    time.sleep(PEERS_MEET_S)
    return nodes
