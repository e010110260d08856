"""HTTP as real clients and real backends speak it: curl, raw sockets, nginx, http.server."""

import asyncio
import hashlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.peers.conftest import StartNode
from tests.peers.harness.backends import Backend, python_backend, require, start, tool
from tests.peers.harness.http import Connection, fetch
from tests.peers.harness.mesh import COOKIE, Node

LARGE_BYTES = 24 * 2**20


@pytest.fixture
def node(start_node: StartNode) -> Iterator[Node]:
    """One node before one http.server."""
    return start_node(plain=1, sticky=[COOKIE])


def curl(*arguments: str, give: bytes = b"") -> bytes:
    require("curl")
    ran = subprocess.run(
        ["curl", "--silent", "--show-error", "--max-time", "30", *arguments],
        input=give,
        capture_output=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stderr.decode()
    return ran.stdout


def test_everything_that_curl_asks_of_one_node_comes_out_right(node: Node, tmp_path: Path) -> None:
    """One node for many questions: starting it takes longer than all of them."""
    url = f"http://127.0.0.1:{node.port}"
    upload = tmp_path / "upload"
    upload.write_bytes(bytes(range(256)) * (LARGE_BYTES // 256))
    digest = hashlib.sha256(upload.read_bytes()).hexdigest()

    with_keep_alive = curl("--write-out", "%{num_connects} ", *[f"{url}/?{n}" for n in range(5)])
    assert with_keep_alive.split()[1::2] == [b"1", b"0", b"0", b"0", b"0"]

    chunked = ["--header", "Transfer-Encoding: chunked", "--data-binary", f"@{upload}"]
    assert json.loads(curl(*chunked, f"{url}/digest"))["sha256"] == digest

    sized = ["--data-binary", f"@{upload}", "--header", "Expect: 100-continue"]
    answer = json.loads(curl(*sized, f"{url}/digest"))
    assert (answer["sha256"], answer["size"]) == (digest, LARGE_BYTES)

    head = curl("--head", f"{url}/large?size=1000").decode().lower()
    assert "content-length: 1000" in head
    assert curl("--include", f"{url}/status/204").startswith(b"HTTP/1.1 204")
    assert curl("--include", f"{url}/status/304").startswith(b"HTTP/1.1 304")
    assert curl(f"{url}/close") == b"s1\n"

    large = curl(f"{url}/large?size={LARGE_BYTES}")
    assert hashlib.sha256(large).hexdigest() == digest
    slow = curl("--limit-rate", "12M", f"{url}/large?size={LARGE_BYTES}")
    assert hashlib.sha256(slow).hexdigest() == digest


def test_a_reader_that_stops_stops_the_backend_and_not_the_node(node: Node) -> None:
    """64 MiB to a client that reads nothing for a while: the node's memory must not hold it."""
    size = 64 * 2**20

    async def ask() -> None:
        resident_before = node.resident_bytes
        async with await Connection.open(node.port) as connection:
            connection.writer.write(f"GET /large?size={size} HTTP/1.1\r\nHost: a\r\n\r\n".encode())
            await asyncio.sleep(1.0)
            assert (await fetch(node.port)).status == 200
            assert node.resident_bytes - resident_before < 16 * 2**20
            await connection.reader.readuntil(b"\r\n\r\n")
            received = 0
            while received < size:
                received += len(await connection.reader.read(2**20))
            assert received == size

    asyncio.run(ask())


@pytest.mark.parametrize("kind", ["wsgi", "php"])
def test_no_client_gives_an_application_what_the_proxy_says(
    tmp_path: Path, start_node: StartNode, kind: str
) -> None:
    """Both take `X_User` for `X-User`, and PHP `X.User` as well."""
    backend = python_backend("variables", "s1", tmp_path)
    if kind == "php":
        require("php")
        script = Path(__file__).parents[1] / "backends" / "variables.php"
        argv = [tool("php"), "-S", f"127.0.0.1:{backend.port}", str(script)]
        backend = Backend("s1", argv, backend.folder, backend.port)
    start([backend])
    headers = 'headers = { set_request = { "X-User" = "ann" }, remove_request = ["X-Role"] }'
    node = start_node(backends=[backend], listener=headers)
    claims = ("X_User", "X.User", "x-user", "X_Role", "X.Role", "X_Forwarded_For", "X_Other")
    fields = [part for name in claims for part in ("--header", f"{name}: eve")]
    said = json.loads(curl(*fields, f"http://127.0.0.1:{node.port}/"))
    assert said["HTTP_X_USER"] == "ann"
    assert said["HTTP_X_FORWARDED_FOR"] == "127.0.0.1"
    assert [name for name in said if said[name] == "eve"] == ["HTTP_X_OTHER"]
