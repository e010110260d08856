"""A site with TLS, and clients whose connections last: those of Node.js, grpcio and redis-py."""

import json
import queue
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.descriptors import readable
from tests.fakes.certificates import Authority
from tests.peers.harness import backends
from tests.peers.harness.backends import Backend, require
from tests.peers.harness.child import PATIENCE_S, REPOSITORY
from tests.peers.harness.mesh import Node
from tests.peers.harness.ports import free_port

PEERS = REPOSITORY / "tests" / "peers"

STAYING = ("websocket1", "websocket2", "events1", "events2", "download1", "download2", "login")
"""The kinds of clients whose connections stay in an earlier process."""


class LastingSite:
    """A backend, a certificate, and two listeners: TLS ends at `web`, and passes `passed`.

    Attributes:
        passed: the port of the listener `passed`, by the name of its node.
    """

    def __init__(self, folder: Path, *, has_grpc: bool = False) -> None:
        require("node")
        (folder / "s1").mkdir(parents=True)
        authority = Authority(folder)
        self.ca, self.files = authority.ca, authority.sign("localhost")
        port, self.tls_port = free_port(), free_port()
        words = [PEERS / "backends" / "lasting.mjs", port, self.tls_port, self.files.cert]
        argv = ["node", *map(str, words), str(self.files.key)]
        self.backend = Backend("s1", argv, folder / "s1", port)
        self.grpc = backends.python_backend("rpc", "g1", folder) if has_grpc else None
        backends.start([self.backend, *filter(None, [self.grpc])])
        self.passed: dict[str, int] = {}

    def tables(self, node: Node, *, ttl: str = "1h") -> str:
        """The listeners and pools of a node."""
        self.passed[node.name] = free_port()
        grpc = self.grpc and (
            '[[listener.routes]]\npath = "/test.Rpc/"\npool = "rpc"\n[pool.rpc]\nprotocol = "h2"\n'
            'response_timeout = "1h"\nsticky = []\n'
            f'backend = [{{ name = "g1", address = "127.0.0.1:{self.grpc.port}" }}]'
        )
        return f"""
[[listener]]
name = "web"
bind = "127.0.0.1:{node.port}"
pool = "app"
http2 = true
timeouts = {{ head = "5m", idle = "1h", tunnel_idle = "1h" }}
tls = {{ cert = "{self.files.cert}", key = "{self.files.key}" }}
{grpc or ""}
[[listener]]
name = "passed"
bind = "127.0.0.1:{self.passed[node.name]}"
protocol = "tcp"
pool = "secure"
sni = [{{ names = ["localhost"], pool = "secure" }}]
[pool.app]
sticky = [{{ by = "header", name = "X-Session", ttl = "{ttl}" }}]
backend = [{{ name = "s1", address = "127.0.0.1:{self.backend.port}" }}]
health = {{ timeout = "1m" }}
[pool.secure]
sticky = [{{ by = "source-ip" }}]
backend = [{{ name = "t1", address = "127.0.0.1:{self.tls_port}" }}]
"""


class Clients:
    """The clients of `lasting.mjs`.

    Attributes:
        seen: what each of them has reported last.
    """

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process
        self.seen: list[dict[str, Any]] = []
        self._read()

    def _read(self) -> None:
        output = self._process.stdout
        assert output is not None
        assert readable([output], PATIENCE_S), "some clients make no progress"
        self.seen = json.loads(output.readline())

    def _ask(self, word: str) -> dict[str, str]:
        print(word, file=self._process.stdin, flush=True)
        self._read()
        faults = {each["name"]: each["cut"] or ", ".join(each["failed"]) for each in self.seen}
        return {name: fault for name, fault in faults.items() if fault}

    def faults(self) -> dict[str, str]:
        """Wait until each has made progress or was cut; return what went wrong, by client."""
        return self._ask("check")

    def end(self) -> dict[str, str]:
        """Let all finish, and return the same as `faults`."""
        return self._ask("end")


@contextmanager
def clients_of(
    site: LastingSite, clients: Sequence[tuple[str, int]], *, size_bytes: int = 60_000_000
) -> Iterator[Clients]:
    """Clients, each of a kind and at a port, that are all under way."""
    plan = json.dumps({"ca": str(site.ca), "bytes": size_bytes, "clients": clients})
    argv = ["node", str(PEERS / "harness" / "lasting.mjs"), plan]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield Clients(child)
        finally:
            child.kill()


class GrpcChat:
    """A call of grpcio that streams in both directions, on a connection of its own."""

    def __init__(self, site: LastingSite, port: int) -> None:
        import grpc

        trust = grpc.ssl_channel_credentials(site.ca.read_bytes())
        options = [
            ("grpc.ssl_target_name_override", "localhost"),
            ("grpc.use_local_subchannel_pool", 1),
        ]
        self.channel = grpc.secure_channel(f"127.0.0.1:{port}", trust, options)
        self._says: queue.Queue[bytes | None] = queue.Queue()
        call = self.channel.stream_stream("/test.Rpc/Chat")
        self._answers = call(iter(self._says.get, None), timeout=20 * PATIENCE_S)
        self._errors = (grpc.RpcError, StopIteration)

    def goes_on(self) -> bool:
        """Whether a message is answered."""
        self._says.put(b"more")
        try:
            return bool(next(self._answers) == b"g1: more")
        except self._errors:
            return False

    def close(self) -> None:
        self._says.put(None)
        self.channel.close()


def earlier(node: Node) -> dict[int, int]:
    """The number of connections in each earlier process, by its pid; {0: 0} while that changes."""
    upgrade = node.status()["upgrade"]
    found = {each["pid"]: each["connections"] for each in upgrade["earlier"]}
    return {0: 0} if upgrade["taking_over"] else found
