"""A blocked client that has gone takes nothing along, at a node as at redis-server."""

import socket
import ssl
import struct
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path
from typing import NamedTuple

import pytest
import redis

from tests.fakes.certificates import Authority
from tests.peers.conftest import StartMesh
from tests.peers.harness.backends import start_redis
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.ports import free_port

LIST, SORTED_SET = ("RPUSH", "job"), ("ZADD", 1, "job")
COMMANDS = {
    "BLPOP {key} 0": LIST,
    "BRPOP {key} 0": LIST,
    "BLMPOP 0 1 {key} LEFT": LIST,
    "BLMOVE {key} {key}:taken LEFT LEFT 0": LIST,
    "BRPOPLPUSH {key} {key}:taken 0": LIST,
    "BZPOPMIN {key} 0": SORTED_SET,
    "BZPOPMAX {key} 0": SORTED_SET,
    "BZMPOP 0 1 {key} MIN": SORTED_SET,
}
LAST_REQUESTS = ("", "QUIT", "PING", "SET {key}:later 1")
DEPARTURES = ("half-close", "close", "reset")
CASES = list(product(COMMANDS, LAST_REQUESTS, DEPARTURES))


class Server(NamedTuple):
    address: tuple[str, int]
    ca: Path | None

    def client(self) -> redis.Redis:
        tls = {"ssl": True, "ssl_ca_certs": str(self.ca), "ssl_check_hostname": False}
        return redis.Redis(*self.address, **(tls if self.ca else {}))

    def connect(self) -> socket.socket:
        sock = socket.create_connection(self.address, PATIENCE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.ca is None:
            return sock
        context = ssl.create_default_context(cafile=self.ca)
        return context.wrap_socket(sock, server_hostname="localhost")


def outcomes(server: Server) -> dict[tuple[str, str, str], object]:
    """Let a worker of each case block and leave, add its job, and return what has come of it."""
    with ExitStack() as stack:
        producer = stack.enter_context(closing(server.client()))
        workers = []
        for key, (command, _, _) in enumerate(CASES):
            worker = server.connect()
            workers.append(stack.enter_context(worker))
            worker.sendall(f"{command.format(key=key)}\r\n".encode())
        wait_until(lambda: producer.info()["blocked_clients"] == len(CASES), "all workers block")

        for key, (worker, (_, last_request, departure)) in enumerate(
            zip(workers, CASES, strict=True)
        ):
            if last_request:
                worker.sendall(f"{last_request.format(key=key)}\r\n".encode())
            leave(worker, departure)
        # Redis reads the last request first, and the close in its next round.
        for _ in range(3):
            producer.ping()
        for key, (command, _, _) in enumerate(CASES):
            adding, *arguments = COMMANDS[command]
            producer.execute_command(adding, key, *arguments)
        wait_until(lambda: producer.info()["blocked_clients"] == 0, "no worker is blocked")

        return {
            case: (
                producer.exists(key),
                producer.exists(f"{key}:taken", f"{key}:later"),
                b"" if case[2] != "half-close" else received(worker),
            )
            for key, (worker, case) in enumerate(zip(workers, CASES, strict=True))
        }


def leave(worker: socket.socket, departure: str) -> None:
    if departure == "half-close":
        socket.socket.shutdown(worker, socket.SHUT_WR)  # That of TLS would stop decrypting.
        return
    if departure == "reset":
        worker.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    worker.close()


def received(worker: socket.socket) -> bytes:
    with suppress(ConnectionError, ssl.SSLError):
        return worker.recv(100)
    return b""


@pytest.fixture(params=["meshlb", "meshlb with TLS", "redis", "redis with TLS"])
def server(request: pytest.FixtureRequest, start_mesh: StartMesh, tmp_path: Path) -> Server:
    has_tls = "TLS" in request.param
    authority = Authority(tmp_path)
    own = authority.sign("localhost")
    port = free_port()
    if request.param.startswith("redis"):
        options = ["--tls-port", str(port), "--tls-auth-clients", "no"]
        options += ["--tls-cert-file", str(own.cert), "--tls-key-file", str(own.key)]
        plain_port = start_redis(tmp_path, *options)
        address = "127.0.0.1", port if has_tls else plain_port
    else:
        tls = f'tls = {{ cert = "{own.cert}", key = "{own.key}" }}' * has_tls
        mesh = start_mesh(size=1, tables=lambda _: "", redis_port=port, redis=tls)
        mesh.wait_for_votes()
        address = mesh.nodes[0].redis_host, port
    return Server(address, authority.ca if has_tls else None)


def test_the_job_stays_and_the_worker_gets_nothing(server: Server) -> None:
    found = outcomes(server)
    assert {case: outcome for case, outcome in found.items() if outcome != (1, 0, b"")} == {}


def test_a_worker_that_exits_behind_megabytes_of_requests_leaves_the_job(server: Server) -> None:
    with closing(server.client()) as producer, server.connect() as worker:
        worker.sendall(b"BLPOP jobs 0\r\n")
        wait_until(lambda: producer.info()["blocked_clients"] == 1, "the worker blocks")
        worker.sendall(300 * (b"SET result %s\r\n" % (10_000 * b"x")))
        leave(worker, "half-close")
        wait_until(lambda: producer.info()["blocked_clients"] == 0, "the worker has left")
        producer.rpush("jobs", "job")
        assert producer.exists("jobs", "result") == 1


def test_requests_behind_a_blocking_command_run_after_it(server: Server) -> None:
    with closing(server.client()) as producer, server.connect() as worker:
        worker.sendall(b"BLPOP jobs 0\r\n" + 300 * (b"RPUSH results %s\r\n" % (10_000 * b"x")))
        assert producer.llen("results") == 0
        producer.rpush("jobs", "job")
        wait_until(lambda: producer.llen("results") == 300, "all requests have run")


@pytest.mark.parametrize("server", ["meshlb", "meshlb with TLS", "redis"], indirect=True)
@pytest.mark.parametrize("command", [b"BLPOP jobs 1", b"XREAD BLOCK 100 STREAMS news 0"])
def test_a_half_closed_pipeline_goes_on_while_nothing_blocks(
    server: Server, command: bytes
) -> None:
    with closing(server.client()) as producer, server.connect() as shell:
        producer.rpush("jobs", *range(3_000))
        producer.xadd("news", {"jobs": 1})
        shell.sendall(3_000 * (command + b"\r\n") + b"SET done 1\r\n")
        leave(shell, "half-close")
        replies = b"".join(iter(lambda: received(shell), b""))
        assert (replies.count(b"jobs"), producer.get("done")) == (3_000, b"1")
