"""gRPC as its users have it: grpcio on both sides of three nodes."""

import http.client
import queue
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.peers.conftest import StartMesh
from tests.peers.harness import backends
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.mesh import Mesh
from tests.peers.harness.ports import free_port
from tests.peers.harness.recipes import RECIPE_DETAILS, Recipe, code, put

grpc = pytest.importorskip("grpc", reason="grpcio is not installed", exc_type=ImportError)

LARGE = bytes(range(256)) * (5 << 12)
"""More than any window of HTTP/2 has room for."""
SMALL = LARGE[:10_000]
KEY = "x-session"
OPTIONS = [
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.max_send_message_length", 64 << 20),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
]


class Client:
    """A channel to some nodes, whose calls all have one session key."""

    def __init__(self, ports: list[int], key: str, *, key_name: str = KEY) -> None:
        places = ",".join(f"127.0.0.1:{port}" for port in ports)
        self.channel = grpc.insecure_channel(f"ipv4:{places}", options=OPTIONS)
        self.close = self.channel.close
        self._metadata = ((key_name, key),)

    def call(self, kind: str, method: str, message: object, **options: object) -> Any:
        """The call itself; `kind` as grpcio names it."""
        options = {"timeout": PATIENCE_S, "metadata": self._metadata, **options}
        return getattr(self.channel, kind)(f"/test.Rpc/{method}")(message, **options)

    def ask(self, method: str, message: bytes = b"", **options: object) -> Any:
        return self.call("unary_unary", method, message, **options)

    def chat(self) -> tuple[queue.Queue[bytes | None], Iterator[bytes]]:
        """Both directions of a call: what is put into the first one is said, None ends it."""
        says: queue.Queue[bytes | None] = queue.Queue()
        return says, self.call("stream_stream", "Chat", iter(says.get, None))

    def waiting(self) -> Any:
        """A call that is not answered."""
        call = self.channel.unary_unary("/test.Rpc/Wait")
        return call.future(b"", metadata=self._metadata)

    def backend(self) -> str:
        """Who answers, whatever that takes."""
        call = self.channel.unary_unary("/test.Rpc/Echo")
        _, said = call.with_call(
            b"", metadata=self._metadata, timeout=PATIENCE_S, wait_for_ready=True
        )
        return dict(said.initial_metadata())["backend"]


@pytest.fixture
def mesh(start_mesh: StartMesh) -> Mesh:
    return start_mesh(
        rpc=3, listener="http2 = true", pool='protocol = "h2"', health='protocol = "grpc"'
    )


def error_of(call: Callable[[], object]) -> Any:
    with pytest.raises(grpc.RpcError) as raised:
        call()
    return raised.value


def test_calls_of_all_kinds_go_through_every_node_as_they_do_without_one(mesh: Mesh) -> None:
    for port, large in zip(mesh.ports, (LARGE, SMALL, SMALL), strict=True):
        with closing(Client([port], "all")) as client:
            all_kinds(client, large)
            both_in_turn(client, large)
            metadata_and_errors(client)
            ends_before_their_time(client)
        by_http1(port)


def all_kinds(client: Client, large: bytes) -> None:
    assert client.ask("Echo", b"hello") == b"hello"
    assert client.ask("Echo") == b""
    assert client.ask("Echo", large) == large
    sent = iter([large, b"", b"abc"])
    assert client.call("stream_unary", "Count", sent) == b"%d" % (len(large) + 3)
    assert list(client.call("unary_stream", "Repeat", b"3 " + large)) == [large] * 3
    assert list(client.call("unary_stream", "Repeat", b"0 ")) == []


def both_in_turn(client: Client, large: bytes) -> None:
    name = client.backend().encode()
    says, hears = client.chat()
    for word in (b"one", b"", large, b"two", *[b"x"] * 300):
        says.put(word)
        assert next(hears) == name + b": " + word
    says.put(None)
    assert list(hears) == []


def metadata_and_errors(client: Client) -> None:
    echo = client.channel.unary_unary("/test.Rpc/Echo")
    # Without a key the cookie rule decides, and such a client has no use for cookies.
    _, said = echo.with_call(b"", metadata=(("x-echo", "a, b"),))
    assert dict(said.trailing_metadata())["x-echo"] == "a, b"
    error = error_of(lambda: client.ask("Fail", b"why"))
    assert error.code() is grpc.StatusCode.FAILED_PRECONDITION
    assert error.details() == "no: why – 100%"
    assert dict(error.trailing_metadata())["reason-bin"] == b"\x00\xff"
    assert error_of(lambda: client.ask("Unknown")).code() is grpc.StatusCode.UNIMPLEMENTED


def ends_before_their_time(client: Client) -> None:
    """The backend hears of it."""
    before = int(client.ask("Cancelled"))
    error = error_of(lambda: client.ask("Wait", timeout=0.5))
    assert error.code() is grpc.StatusCode.DEADLINE_EXCEEDED
    wait_until(lambda: int(client.ask("Cancelled")) == before + 1, "the deadline has passed there")
    waiting = client.waiting()
    wait_until(lambda: int(client.ask("Waiting")) == 1, "the call is under way")
    waiting.cancel()
    wait_until(lambda: int(client.ask("Cancelled")) == before + 2, "the call is cancelled there")


def by_http1(port: int) -> None:
    """Other clients reach these backends too; the message has its five bytes in front."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    with closing(connection):
        for message in (b"\0\0\0\0\1x", b"\0\0\0\0\2yz"):
            connection.request("POST", "/test.Rpc/Echo", message, {"TE": "trailers"})
            assert connection.getresponse().read() == message


def test_calls_reach_the_same_backend_through_another_node(mesh: Mesh) -> None:
    keys = [f"session-{number}" for number in range(12)]
    homes = {}
    for key in keys:
        with closing(Client(mesh.ports[:1], key)) as client:
            homes[key] = client.backend()
    assert set(homes.values()) == {"s1", "s2", "s3"}
    with closing(Client(mesh.ports, keys[0])) as client:
        assert client.backend() == homes[keys[0]]
        says, hears = client.chat()
        says.put(b"hello")
        assert next(hears) == homes[keys[0]].encode() + b": hello"
        victim = next(node for node in mesh.nodes if node.metric("meshlb_connections") > 0)
        victim.kill()
        error = error_of(lambda: next(hears))
        assert error.code() is grpc.StatusCode.UNAVAILABLE
        says.put(None)
        assert client.backend() == homes[keys[0]]
    for key in keys:
        with closing(Client(mesh.ports, key)) as client:
            assert client.backend() == homes[key]


def test_a_killed_backend_ends_its_calls_and_its_sessions_move(mesh: Mesh) -> None:
    with closing(Client(mesh.ports[:1], "moves")) as client:
        home = client.backend()
        waiting = client.waiting()
        says, hears = client.chat()
        says.put(b"hello")
        next(hears)
        next(backend for backend in mesh.plan.backends if backend.name == home).kill()
        assert error_of(waiting.result).code() is grpc.StatusCode.UNAVAILABLE
        assert error_of(lambda: next(hears)).code() is grpc.StatusCode.INTERNAL
        says.put(None)
        elsewhere = client.backend()
        assert elsewhere != home
        assert client.backend() == elsewhere
        for backend in mesh.plan.backends:
            backend.kill()
        assert error_of(lambda: client.ask("Echo")).code() is grpc.StatusCode.UNAVAILABLE


def test_sessions_by_metadata_are_as_with_nginx(start_mesh: StartMesh, tmp_path: Path) -> None:
    servers = [backends.python_backend("rpc", name, tmp_path) for name in ("s1", "s2")]
    places = {
        f"10.0.1.{number}:50051": f"127.0.0.1:{server.port}"
        for number, server in enumerate(servers, start=1)
    }
    port = free_port()
    text = put(
        code("gRPC in nginx", "nginx", RECIPE_DETAILS),
        {**places, "listen 50051": f"listen 127.0.0.1:{port}"},
    )
    old = backends.nginx_with(text, "old", tmp_path, port)
    backends.start([*servers, old])
    recipe = Recipe("gRPC", places)
    mesh = start_mesh(tables=recipe.tables, size=2)
    for ports in ([old.port], recipe.ports(mesh, 50051)):
        homes = set()
        for number in range(32):
            found = set()
            for each in ports * 2:
                with closing(Client([each], str(number), key_name="session-id")) as client:
                    found.add(client.backend())
            assert len(found) == 1
            homes |= found
        assert homes == {"s1", "s2"}
