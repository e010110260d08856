import json
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import NodeRefusedError
from meshlb.model import BackendState
from tests.fakes.node import FakeNode
from tests.fakes.servers import Quiet, in_thread
from tests.unit.cli.conftest import Invoke, one_line


@pytest.fixture
def free_port() -> Iterator[int]:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


ORDERS = ["status", "members", "pools", "reload", "leave", "forget a", "unpin a", "drain a"]


class Stranger(Quiet, BaseHTTPRequestHandler):
    """Answers, but is no admin API of meshlb; repeats the Authorization field it was sent."""

    def do_GET(self) -> None:
        body = json.dumps({"you sent": self.headers.get("Authorization")}).encode()
        self.send_response(200 if self.path == "/v1/pools" else 404)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self) -> None:
        self.send_response(200)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(b"{}")

    def do_PUT(self) -> None:
        self.do_POST()

    def do_DELETE(self) -> None:
        self.do_POST()


@pytest.fixture
def stranger() -> Iterator[str]:
    with in_thread(HTTPServer(("127.0.0.1", 0), Stranger)) as server:
        yield f"127.0.0.1:{server.server_port}"


def test_a_node_that_cannot_be_reached_is_exit_1(
    invoke: Invoke, free_port: int, tmp_path: Path
) -> None:
    for address, reason in (
        (f"http://127.0.0.1:{free_port}", "Connection refused"),
        (f"unix:{tmp_path}/none.sock", "there is no such socket"),
    ):
        result = invoke("status", "--admin", address)
        assert result.exit_code == 1
        assert one_line(result).endswith(f"cannot be reached: {reason}")


@pytest.mark.parametrize("order", ORDERS)
def test_a_listener_in_place_of_the_admin_api_is_exit_1(
    invoke: Invoke, stranger: str, order: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its application may answer anything with 200."""
    monkeypatch.setattr(Stranger, "do_GET", Stranger.do_POST)
    pool = ["--pool", "app"] if order in ("unpin a", "drain a") else []
    result = invoke(*order.split(), *pool, "--admin", stranger)
    assert result.exit_code == 1
    assert "not a meshlb admin API" in one_line(result)


def test_a_server_that_is_not_a_meshlb_admin_api_is_exit_1(invoke: Invoke, stranger: str) -> None:
    result = invoke("status", "--admin", stranger)
    assert result.exit_code == 1
    assert "not a meshlb admin API (status 404)" in one_line(result)


def test_a_node_is_named_by_the_environment_or_without_a_scheme(invoke: Invoke, admin: str) -> None:
    assert invoke("members", environment={"MESHLB_ADMIN": admin}).exit_code == 0
    assert invoke("members", "--admin", admin.removeprefix("http://")).exit_code == 0


def test_the_token_is_read_from_its_file_and_never_shown(
    invoke: Invoke, stranger: str, tmp_path: Path
) -> None:
    token_file = tmp_path / "token"
    token_file.write_text("s3cret\n")
    result = invoke("pools", "--json", "--admin", stranger, "--token-file", str(token_file))
    assert json.loads(result.stdout) == {"you sent": "Bearer s3cret", "has_changed": False}
    missing = invoke("pools", "--admin", stranger, "--token-file", str(tmp_path / "none"))
    assert missing.exit_code == 2


def test_a_nodes_refusal_is_exit_1_with_its_own_words(ask: Invoke) -> None:
    result = ask("explain", "--pool", "app", "nobody")
    assert result.exit_code == 1
    assert "the key has no pin in the pool 'app'" in one_line(result)
    result = ask("drain", "--pool", "app", "s9")
    assert result.exit_code == 1
    assert "no backend 's9'; it has: s1, s2" in one_line(result)


def test_a_backend_needs_no_pool_where_one_alone_has_its_name(ask: Invoke, node: FakeNode) -> None:
    for order, state in (("drain", BackendState.DRAINING), ("ready", BackendState.UP)):
        assert ask(order, "s1").exit_code == 0
        assert node.states["s1"] is state
    assert ask("pins", "--backend", "x1").exit_code == 0
    unknown = ask("maintenance", "s9")
    assert unknown.exit_code == 2
    assert "no pool has a backend s9; the node has app: s1, s2; other: x1" in one_line(unknown)
    node.names_elsewhere = ("s1",)
    ambiguous = ask("maintenance", "s1")
    assert ambiguous.exit_code == 2
    assert "name the pool with --pool; s1 is in several: app, other" in one_line(ambiguous)
    assert node.states["s1"] is BackendState.UP


def test_an_ambiguous_pool_is_exit_2_and_names_the_pools(ask: Invoke) -> None:
    result = ask("maintenance", "--all")
    assert result.exit_code == 2
    assert "name the pool with --pool; the node has: app, other" in one_line(result)


@pytest.mark.parametrize(("arguments", "code"), [(["pools"], 2), (["explain", "alice"], 1)])
def test_the_error_for_an_unknown_pool_lists_the_existing_ones(
    ask: Invoke, arguments: list[str], code: int
) -> None:
    result = ask(*arguments, "--pool", "nope")
    assert result.exit_code == code
    assert "there is no pool 'nope'; the node has: app, other" in one_line(result)


@pytest.mark.parametrize(
    "address", ["ftp://127.0.0.1", "http://[::1", "http://x:port", "http://x:99999", "http://"]
)
def test_an_invalid_admin_address_is_exit_2(invoke: Invoke, address: str) -> None:
    result = invoke("status", "--admin", address)
    assert result.exit_code == 2
    one_line(result)


ANSWERS = {
    "in chunks": b'Transfer-Encoding: chunked\r\n\r\n6;x=y\r\n{"a": \r\n2\r\n1}\r\n0\r\n\r\n',
    "until the end": b'\r\n{"a": 1}',
    "of a length": b'Content-Length: 8\r\n\r\n{"a": 1} and more',
}


def answered(*pieces: bytes, path: str = "") -> tuple[object, bytes]:
    """What a client makes of an answer that comes in `pieces`, and what it has asked."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        asked: list[bytes] = []

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                asked.append(connection.recv(65_536))
                with suppress(ConnectionError):  # Who has the whole answer may leave.
                    for piece in pieces:
                        connection.sendall(piece)
                        time.sleep(0.02)  # So that the client gets it by itself.

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            address = f"http://me:p%40ss@127.0.0.1:{server.getsockname()[1]}{path}"
            found = AdminClient(address, token=None).get("/v1/status", pool="a b")
        except NodeRefusedError as error:
            found = error.format_message()
        thread.join()
        return found, asked[0]


@pytest.mark.parametrize("form", ANSWERS)
def test_a_proxy_before_the_node_may_answer_in_any_form(form: str) -> None:
    answer = b"HTTP/1.1 100 Continue\r\n\r\n"
    answer += b"HTTP/1.1 200 OK\r\n" + ANSWERS[form]
    for cut in range(1, len(answer), 3):
        found, asked = answered(answer[:cut], answer[cut:], path="/lb-1/")
        assert found == {"a": 1}, cut
    assert asked.startswith(b"GET /lb-1/v1/status?pool=a+b HTTP/1.1\r\n")
    assert b"Authorization: Basic bWU6cEBzcw==\r\n" in asked


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (b"", "closed connection without response"),
        (b"HTTP/1.1 200 OK\r\nContent-Le", "not a meshlb admin API"),
        (b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n{}", "was cut off"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "not a meshlb admin API"),
        (b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nzz\r\n", "was cut off"),
    ],
)
def test_a_broken_answer_is_an_error_with_its_reason(answer: bytes, reason: str) -> None:
    found, _ = answered(answer)
    assert reason in str(found)


def test_a_refusal_that_comes_before_the_whole_file_was_sent_is_shown() -> None:
    refusal = json.dumps({"error": {"code": "too-long", "message": "the file is too long"}})

    def refuse(listening: socket.socket) -> None:
        for _ in ("the check of the release", "the push"):
            with listening.accept()[0] as sock:
                sock.recv(1_000)
                head = f"HTTP/1.1 413 No\r\nContent-Length: {len(refusal)}\r\n\r\n"
                sock.sendall((head + refusal).encode())

    with socket.create_server(("127.0.0.1", 0)) as listening:
        thread = threading.Thread(target=refuse, args=(listening,))
        thread.start()
        client = AdminClient(f"127.0.0.1:{listening.getsockname()[1]}", token=None)
        with pytest.raises(NodeRefusedError, match="the file is too long"):
            client.send("POST", "/v1/push", body=bytes(30_000_000))
        thread.join()


def test_a_change_may_have_been_made_if_the_connection_ends_after_the_request(free_port) -> None:
    class Closing(Quiet, BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            pass

    with in_thread(HTTPServer(("127.0.0.1", 0), Closing)) as server:
        for port, may_have_changed in (free_port, False), (server.server_port, True):
            client = AdminClient(f"127.0.0.1:{port}", token=None)
            with pytest.raises(NodeRefusedError):
                client.send("POST", "/v1/reload")
            assert client.may_have_changed is may_have_changed
