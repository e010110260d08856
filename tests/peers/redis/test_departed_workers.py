"""A blocked client that has gone takes nothing along, at a node as at redis-server."""

import socket
import ssl
import struct
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path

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


def outcomes(address: tuple[str, int], ca: Path | None) -> dict[tuple[str, str, str], object]:
    """Let a worker of each case block and leave, add its job, and return what has come of it."""
    context = ca and ssl.create_default_context(cafile=ca)
    tls_options = {"ssl": True, "ssl_ca_certs": str(ca), "ssl_check_hostname": False} if ca else {}
    with ExitStack() as stack:
        producer = stack.enter_context(closing(redis.Redis(*address, **tls_options)))
        workers = []
        for key, (command, _, _) in enumerate(CASES):
            worker = socket.create_connection(address, PATIENCE_S)
            worker.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if context:
                worker = context.wrap_socket(worker, server_hostname="localhost")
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


@pytest.mark.parametrize("has_tls", [False, True])
@pytest.mark.parametrize("server", ["meshlb", "redis"])
def test_the_job_stays_and_the_worker_gets_nothing(
    start_mesh: StartMesh, tmp_path: Path, server: str, has_tls: bool
) -> None:
    authority = Authority(tmp_path)
    own = authority.sign("localhost")
    port = free_port()
    if server == "redis":
        options = ["--tls-port", str(port), "--tls-auth-clients", "no"]
        options += ["--tls-cert-file", str(own.cert), "--tls-key-file", str(own.key)]
        plain_port = start_redis(tmp_path, *options)
        address = "127.0.0.1", port if has_tls else plain_port
    else:
        tls = f'tls = {{ cert = "{own.cert}", key = "{own.key}" }}' * has_tls
        mesh = start_mesh(size=1, tables=lambda _: "", redis_port=port, redis=tls)
        mesh.wait_for_votes()
        address = mesh.nodes[0].redis_host, port

    found = outcomes(address, authority.ca if has_tls else None)
    assert {case: outcome for case, outcome in found.items() if outcome != (1, 0, b"")} == {}
