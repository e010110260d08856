"""The tiers that `sessions` compares: three nodes each of meshlb, HAProxy, Redis and etcd.

HAProxy shares its tables by `peers`; it neither waits for them nor writes to a disk. Redis has two
replicas and `appendfsync always`. Only etcd, like meshlb, confirms a write by a majority.
"""

import re
import socket
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.bench.frame import LOAD_CORE, PROXY_CORE
from tests.bench.proxies import haproxy_with
from tests.bench.usage import family, resident_bytes, running_s, written_bytes
from tests.bench.visits import ADDRESS, APP_COOKIE, HEADER
from tests.fakes.certificates import Authority
from tests.peers.harness import backends
from tests.peers.harness.child import Child, wait_until
from tests.peers.harness.mesh import Mesh, Node, Plan, new_secret
from tests.peers.harness.ports import free_port

RULES = {"header": ("http", HEADER), "address": ("tcp", ADDRESS), "cookie": ("http", APP_COOKIE)}
"""The listeners, by their kinds of client in `sessions.js`."""

ORIGIN = """
server {{
    listen 127.0.0.1:{port} backlog=4096; keepalive_timeout 300s;
    location / {{ return 200 {name}; }}
    location /login {{
        add_header Set-Cookie "JSESSIONID=$request_id; Path=/; HttpOnly"; return 200 {name};
    }}
}}
"""

Ports = dict[str, int]


@dataclass(frozen=True, slots=True)
class SessionSetup:
    """What the tiers of one comparison have in common."""

    root: Path
    origins: Ports
    beside: str = ""
    """The interpreter of another installation of meshlb."""
    has_tls: bool = False
    """Whether the nodes speak TLS to each other."""
    has_store: bool = False
    core: int = PROXY_CORE

    @classmethod
    def set_up(cls, root: Path, beside: str = "") -> SessionSetup:
        """Start the backends."""
        origins = {f"s{number}": free_port() for number in (1, 2, 3)}
        servers = "".join(ORIGIN.format(name=name, port=port) for name, port in origins.items())
        nginx = backends.nginx_with(servers, "backends", root, origins["s3"])
        nginx.pin(LOAD_CORE)
        backends.start([nginx])
        return cls(root, origins, beside)


class Tier:
    """Three nodes of one product, which start at once."""

    def __init__(self, name: str, site: SessionSetup) -> None:
        self.name, self.product, self.site = name, name, site
        self.folder = Path(tempfile.mkdtemp(dir=site.root))
        self.authority = Authority(self.folder) if site.has_tls else None
        uses = ("mesh", "admin", "store", *RULES)
        self.ports = [{use: free_port() for use in uses} for _ in range(3)]
        self.idle_cores = 0.0
        rival = RIVALS.get(name)
        self.nodes = [rival(self, ports) for ports in self.ports] if rival else _meshlb(self)
        for node in self.nodes:
            node.pin(site.core)
            node.start()

    def is_ready(self, number: int, pins: int = 0) -> bool:
        """Return whether a node is ready; HAProxy also has to have so many `pins`."""
        node, ports = self.nodes[number], self.ports[number]
        assert node.is_running, f"{node.name} ended: {node.output()[-2000:]}"
        if isinstance(node, Node):
            return node.is_ready
        if self.name == "HAProxy":
            used = re.findall(r"header.*used:(\d+)", _ask(ports["admin"], "show table\n"))
            return any(int(count) >= pins for count in used)
        if self.product == "Redis":
            replicas = _ask(self.ports[0]["store"], "INFO replication\r\nQUIT\r\n")
            return replicas.count("state=online") == 2
        return " 200" in _ask(ports["store"], "GET /health HTTP/1.0\r\n\r\n")[:13]

    def wait_ready(self) -> None:
        wait_until(lambda: all(map(self.is_ready, range(3))), f"{self.name} is ready")

    def pids(self) -> list[int]:
        return [pid for node in self.nodes for pid in family(node.pid)]

    def cpu_s(self) -> float:
        """Read a clock that counts the CPU time of all nodes, less what they take when idle."""
        return sum(map(running_s, self.pids())) - self.idle_cores * time.monotonic()

    def resident_bytes(self) -> float:
        """Return the mean of the nodes."""
        return sum(map(resident_bytes, self.pids())) / 3

    def written_bytes(self) -> float:
        """Return the mean of the nodes."""
        return sum(map(written_bytes, self.pids())) / 3

    def folder_of(self, ports: Ports) -> Path:
        folder = self.folder / f"n{ports['mesh']}"
        folder.mkdir()
        return folder


def _ask(port: int, question: str) -> str:
    try:
        with socket.create_connection(("127.0.0.1", port), 5) as sock:
            sock.sendall(question.encode())
            with sock.makefile(errors="replace") as answer:
                return answer.read()
    except OSError:
        return ""


def _meshlb(tier: Tier) -> Sequence[Child]:
    def tables(node: Node) -> str:
        ports = tier.ports[int(node.name.removeprefix("lb-")) - 1]
        lines = [f'[redis]\nbind = "127.0.0.1:{ports["store"]}"'] * tier.site.has_store
        for kind, (protocol, sticky) in RULES.items():
            lines += ["[[listener]]", f'name = "{kind}"', f'bind = "127.0.0.1:{ports[kind]}"']
            lines += [f'protocol = "{protocol}"', f'pool = "{kind}"', f"[pool.{kind}]"]
            lines += [f'sticky = [{{ {sticky.meshlb}, ttl = "30m" }}]', 'health.interval = "60s"']
            for name, port in tier.site.origins.items():
                lines += [f"[[pool.{kind}.backend]]", f'name = "{name}"']
                lines.append(f'address = "127.0.0.1:{port}"')
        return "\n".join(lines)

    plan = Plan(tables=tables, secret=new_secret(), workers=0, authority=tier.authority)
    nodes = Mesh(tier.folder, plan).nodes
    if tier.name == "beside":
        for node in nodes:
            node.run_by(tier.site.beside)
            node.cwd = tier.folder  # Otherwise it would import the modules of this repository.
    return nodes


def _haproxy(tier: Tier, ports: Ports) -> Child:
    folder, tls = tier.folder_of(ports), ""
    if tier.authority is not None:
        files, both = tier.authority.sign(folder.name), folder / "both.pem"
        both.write_bytes(files.cert.read_bytes() + files.key.read_bytes())
        tls = f" ssl crt {both} ca-file {tier.authority.ca} verify required"
    lines = ["global", "nbthread 1", "maxconn 2000", f"localpeer {folder.name}"]
    lines += [f"stats socket 127.0.0.1:{ports['admin']}", "no strict-limits", "defaults"]
    lines += ["timeout connect 5s", "timeout client 300s", "timeout server 300s"]
    lines += ["peers tier", f"bind 127.0.0.1:{ports['mesh']}{tls}"]
    for peer in tier.ports:
        address = "" if peer is ports else f"127.0.0.1:{peer['mesh']}{tls}"
        lines.append(f"server n{peer['mesh']} {address}")
    for kind, (protocol, sticky) in RULES.items():
        lines += [f"listen {kind}", f"mode {protocol}", f"bind 127.0.0.1:{ports[kind]}"]
        lines += ["option forwardfor", "http-reuse always"] * (protocol == "http")
        lines += ["balance roundrobin", sticky.haproxy.replace("len 64", "len 32")]
        for name, port in tier.site.origins.items():
            lines.append(f"server {name} 127.0.0.1:{port} check inter 60s")
    (folder / "config").write_text("\n".join([*lines, ""]))
    return haproxy_with(folder / "config", folder, ports["header"])


def _redis(tier: Tier, ports: Ports) -> Child:
    folder, primary = tier.folder_of(ports), tier.ports[0]
    lines = ["bind 127.0.0.1", f"port {ports['store']}", f"dir {folder}", 'save ""']
    lines += ["appendonly yes", "appendfsync always", "repl-diskless-sync-delay 0"]
    lines += [f"replicaof 127.0.0.1 {primary['store']}"] * (ports is not primary)
    (folder / "config").write_text("\n".join(lines))
    return Child("redis", ["redis-server", str(folder / "config")], folder / "log")


def _etcd(tier: Tier, ports: Ports) -> Child:
    folder = tier.folder_of(ports)
    clients, peers = (f"http://127.0.0.1:{ports[use]}" for use in ("store", "mesh"))
    cluster = ",".join(f"n{each['mesh']}=http://127.0.0.1:{each['mesh']}" for each in tier.ports)
    argv = ["etcd", f"--name={folder.name}", f"--data-dir={folder}/state"]
    argv += ["--logger=zap", "--log-level=error", f"--initial-cluster={cluster}"]
    argv += [f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
    argv += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
    return Child("etcd", argv, folder / "log")


RIVALS: dict[str, Callable[[Tier, Ports], Child]] = {
    "HAProxy": _haproxy,
    "Redis": _redis,
    "etcd": _etcd,
}
