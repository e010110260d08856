"""Sets up the processes of a demo: its nodes and backends, with their addresses and files.

This module chooses the ports and writes the nodes' configurations; `director` runs the processes.
"""

import base64
import os
from pathlib import Path
from typing import Final

from meshlb.config.drafts import NewFile, write_new
from meshlb.demo.ports import LOOPBACK, Ports
from meshlb.net.tls.made_certificates import self_signed
from meshlb.records import dataclass
from meshlb.testbed.child import Child
from meshlb.text.host_port import split_port

TLS_PORT: Final = 8443
ADMIN_PORT: Final = 7900
CLUSTER_PORT: Final = 7946
REDIS_PORT: Final = 6379
BACKEND_PORT: Final = 9001
POOL: Final = "shop"

CONFIG_TEMPLATE: Final = """\
[node]
name = "{name}"
data_dir = "{data_dir}"
shutdown_timeout = "3s"

[cluster]
name = "demo"
bind = "{cluster}"
join = [{join}]
secrets = ["{secret}"]
profile = "local"

[admin]
bind = "{admin}"

[redis]
bind = "{redis}"

[[listener]]
name = "web"
bind = "{http}"
pool = "{pool}"

[[listener]]
name = "secure"
bind = "{https}"
pool = "{pool}"
http2 = true
tls = {{ cert = "{certificate}", key = "{certificate}" }}

[pool.{pool}]
sticky = [{{ by = "cookie" }}]

[pool.{pool}.health]
path = "/healthz"
interval = "500ms"
timeout = "2s"
rise = 1
fall = 3
"""

BACKEND_TEMPLATE: Final = """
[[pool.{pool}.backend]]
name = "{name}"
address = "{address}"
"""


@dataclass(frozen=True, slots=True)
class DemoProcess:
    """The process of a node or of a backend, and where it listens."""

    child: Child
    http: str
    admin: str = ""
    """The address of a node's admin API."""
    https: str = ""
    """The address at which a node speaks TLS, and HTTP/2."""

    @property
    def name(self) -> str:
        """The name of the node or backend."""
        return self.child.name


@dataclass(frozen=True, slots=True)
class DemoCluster:
    """All nodes and backends of a demo, none of them started."""

    nodes: tuple[DemoProcess, ...]
    backends: tuple[DemoProcess, ...]

    @property
    def children(self) -> tuple[Child, ...]:
        """All processes; nodes come first, to be stopped while their backends still respond."""
        nodes = [node.child for node in self.nodes]
        return (*nodes, *(backend.child for backend in self.backends))


def build_cluster(
    directory: Path, ports: Ports, *, nodes: int, backends: int, port: int
) -> DemoCluster:
    """Allocate the ports, write all files to `directory`, and return the processes to run.

    The first node's HTTP listener gets `port`, if that is free.

    Raises:
        ListenError: there are not enough free ports.
    """
    names = [f"lb-{number}" for number in range(1, nodes + 1)]
    http = {name: _allocate_address(ports, port) for name in names}
    https = {name: _allocate_address(ports, TLS_PORT) for name in names}
    admin = {name: _allocate_address(ports, ADMIN_PORT) for name in names}
    cluster = {name: _allocate_address(ports, CLUSTER_PORT) for name in names}
    redis = {name: _allocate_address(ports, REDIS_PORT) for name in names}

    backend_arguments = [f"--node={name}={address}" for name, address in http.items()]
    backend_arguments += [f"--secure-node={name}={address}" for name, address in https.items()]
    backend_arguments += ["--sessions", *redis.values()]
    backend_processes = [
        _backend_process(
            directory, f"s{number}", _allocate_address(ports, BACKEND_PORT), backend_arguments
        )
        for number in range(1, backends + 1)
    ]

    secret = base64.b64encode(os.urandom(32)).decode()
    certificate = directory / "demo.pem"
    generated = self_signed(["localhost", LOOPBACK])  # Browsers ask once whether to trust it.
    write_new(certificate, NewFile(generated.key + generated.chain, 0o600))

    node_processes = []
    for name in names:
        text = CONFIG_TEMPLATE.format(
            name=name,
            data_dir=directory / f"{name}.pins",
            cluster=cluster[name],
            join=", ".join(f'"{address}"' for address in cluster.values()),
            secret=secret,
            admin=admin[name],
            redis=redis[name],
            http=http[name],
            https=https[name],
            certificate=certificate,
            pool=POOL,
        )
        for backend in backend_processes:
            text += BACKEND_TEMPLATE.format(pool=POOL, name=backend.name, address=backend.http)
        child = _node_process(directory, name, text)
        node_processes.append(DemoProcess(child, http[name], admin[name], https[name]))
    return DemoCluster(tuple(node_processes), tuple(backend_processes))


def _allocate_address(ports: Ports, first: int) -> str:
    return f"{LOOPBACK}:{ports.allocate(first)}"


def _backend_process(
    directory: Path, name: str, address: str, extra_arguments: list[str]
) -> DemoProcess:
    _, port = split_port(address)
    arguments = ["meshlb.demo.backend", "--name", name, "--port", port, *extra_arguments]
    return DemoProcess(Child(name, arguments, directory / f"{name}.log"), address)


def _node_process(directory: Path, name: str, config_text: str) -> Child:
    config = directory / f"{name}.toml"
    config.touch(mode=0o600)
    config.write_text(config_text, encoding="utf-8")
    return Child(name, ["meshlb", "run", str(config)], directory / f"{name}.log")
