"""TLS at the Redis port, with real nodes and clients."""

import os
import signal
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from meshlb.redis.clients.liveness import GAVE_UP_S
from meshlb.redis.clients.tls import READ_AHEAD_RECORDS_MAX
from tests.fakes.certificates import Authority, Files
from tests.peers.conftest import StartMesh
from tests.peers.harness import socketio
from tests.peers.harness.backends import require
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.mesh import replace_in_file
from tests.peers.harness.ports import free_port
from tests.peers.harness.upgrades import upgrade

PING, PONG = b"PING\r\n", b"+PONG\r\n"

PHP = """
$redis = new Redis();
$redis->connect("tls://localhost", $argv[1], 30, null, 0, 30, ["stream" => ["cafile" => $argv[2]]]);
echo $redis->incr("count");
"""

NODE = """
const url = process.argv[1], first = new (require("ioredis"))(url);
require("redis").createClient({ url }).connect().then(async (second) => {
  console.log(`${await first.incr("count")} ${await second.incr("count")}`);
  process.exit();
});
"""


class Port:
    """A node whose Redis port has TLS, and ways to connect to it."""

    def __init__(self, start_mesh: StartMesh, folder: Path, stack: ExitStack) -> None:
        self.number, self.authority, self._stack = free_port(), Authority(folder), stack
        own = self.authority.sign("localhost")
        tls = f'tls = {{ cert = "{own.cert}", key = "{own.key}" }}\naccess_log = "redis.log"'
        (self.node,) = start_mesh(size=1, echo=1, redis_port=self.number, redis=tls).nodes
        self.url = f"rediss://localhost:{self.number}"

    def plain(self) -> socket.socket:
        address = self.node.redis_host, self.number
        return self._stack.enter_context(socket.create_connection(address, PATIENCE_S))

    def secure(self, own: Files | None = None) -> ssl.SSLSocket:
        context = ssl.create_default_context(cafile=self.authority.ca)
        if own is not None:
            context.load_cert_chain(own.cert, own.key)
        client = context.wrap_socket(self.plain(), server_hostname="localhost")
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return self._stack.enter_context(client)

    def library(self) -> redis.Redis:
        """Return a client of redis-py that repeats no command."""
        client = redis.Redis.from_url(
            self.url,
            ssl_ca_certs=str(self.authority.ca),
            retry=Retry(NoBackoff(), 0),
            socket_timeout=PATIENCE_S,
        )
        return self._stack.enter_context(client)

    def reload(self, *changes: tuple[str, str]) -> None:
        replace_in_file(self.node, *changes)
        status, answer = self.node.ask("/v1/reload", method="POST")
        assert status == 200, answer

    def refused(self, reason: str) -> float:
        return self.node.metric("meshlb_outcomes_total", listener="[redis]", reason=reason)


@pytest.fixture
def port(start_mesh: StartMesh, tmp_path: Path) -> Iterator[Port]:
    with ExitStack() as stack:
        yield Port(start_mesh, tmp_path, stack)


def ask(client: socket.socket, request: bytes = PING) -> bytes:
    with suppress(ConnectionError, ssl.SSLError):
        client.sendall(request)
        return client.recv(1_000)
    return b""


def send_close_notify(client: ssl.SSLSocket) -> None:
    """Close TLS and leave TCP open, as asyncio does."""
    client.setblocking(False)
    with suppress(ssl.SSLWantReadError):
        client.unwrap()


def test_commands_work_over_tls_and_those_of_a_client_that_has_left_do_not(port: Port) -> None:
    library, large = port.library(), os.urandom(900_000)
    assert library.set("large", large)
    assert library.mget(["large"] * 12) == [large] * 12
    counting = library.pipeline(transaction=False)
    for _ in range(3_000):
        counting.incr("count")
    assert counting.execute() == [*range(1, 3_001)]

    leaves, stays, records = port.secure(), port.secure(), 2 * READ_AHEAD_RECORDS_MAX
    for each in (leaves, stays):
        each.sendall(b"BLPOP jobs 0\r\n")
    wait_until(lambda: library.info()["blocked_clients"] == 2, "both clients wait")
    for _ in range(records):
        stays.sendall(PING)
    send_close_notify(leaves)
    wait_until(lambda: library.info()["blocked_clients"] == 1, "one client has left")
    library.rpush("jobs", "a")
    expected = b"*2\r\n$4\r\njobs\r\n$1\r\na\r\n" + PONG * records
    with stays.makefile("rb") as replies:
        assert replies.read(len(expected)) == expected

    late, pid = [port.secure(), port.secure()], port.node.status()["pid"]
    assert [ask(each) for each in late] == [PONG] * 2
    os.kill(pid, signal.SIGSTOP)
    try:
        for each in (*late, stays):
            each.sendall(b"INCR late\r\n")
        time.sleep(2 * GAVE_UP_S)
        for each in late:
            send_close_notify(each)
        late[0].close()
    finally:
        os.kill(pid, signal.SIGCONT)
    wait_until(lambda: library.info()["connected_clients"] <= 3, "they have left")
    assert (stays.recv(100), library.get("late")) == (b":1\r\n", b"1")


def test_writes_are_executed_if_the_client_closes_right_behind_them(port: Port) -> None:
    library, counts = port.library(), []
    for writes in (1, 20):
        for end in (send_close_notify, ssl.SSLSocket.close):
            for attempt in range(5):  # A node that gets no CPU cannot tell when the writes came.
                client, key = port.secure(), f"{writes}-{end.__name__}-{attempt}"
                assert ask(client) == PONG
                time.sleep(GAVE_UP_S)
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
                for _ in range(writes):
                    client.sendall(f"INCR {key}\r\n".encode())
                end(client)
                client.close()
                wait_until(lambda: library.info()["connected_clients"] == 1, "it has left")
                if count := library.get(key):
                    break
            counts.append(count)
    assert counts == [b"1", b"1", b"20", b"20"]


def test_connected_clients_follow_reloads_and_their_certificates(port: Port) -> None:
    authority = port.authority
    assert b"use rediss://" in ask(port.plain())
    anonymous = port.secure()
    port.reload(("tls = {", "# tls = {"))
    plain = port.plain()
    assert [ask(plain), ask(anonymous)] == [PONG] * 2
    port.reload(("# tls = {", "tls = { allow_plain = true,"))
    assert [ask(each) for each in (plain, anonymous, port.plain(), port.secure())] == [PONG] * 4

    (revoked := authority.directory / "revoked.pem").write_bytes(authority.revoking())
    port.reload(("allow_plain = true", f'client_ca = "{authority.ca}", client_crl = "{revoked}"'))
    assert (plain.recv(1), ask(anonymous), ask(port.secure())) == (b"", b"", b"")
    assert ask(port.secure(Authority(authority.directory, "other").sign("stranger"))) == b""
    stolen = authority.sign("stolen")
    good, thief = port.secure(authority.sign("good")), port.secure(stolen)
    assert [ask(good), ask(thief)] == [PONG] * 2
    revoked.write_bytes(authority.revoking(stolen))
    port.reload()
    assert [ask(good), ask(thief), ask(port.secure(stolen))] == [PONG, b"", b""]
    brief = port.secure(authority.sign("brief", ends=timedelta(seconds=3)))
    assert (ask(brief), brief.recv(1), ask(good)) == (PONG, b"", PONG)

    reasons = "not_tls", "client_cert_missing", "client_cert_untrusted", "client_cert_revoked"
    assert [port.refused(reason) for reason in reasons] == [1] * 4
    logged = (port.node.config.parent / "redis.log").read_text()
    assert [reason for reason in reasons if reason not in logged] == []


def test_an_upgrade_ends_tls_between_commands_and_admits_no_plain_client(port: Port) -> None:
    port.reload(("tls = {", "tls = { allow_plain = true,"))
    library, plain, idle, blocked = port.library(), port.plain(), port.secure(), port.secure()
    port.plain().sendall(b"\x16")  # A stalled handshake must not hold up the upgrade.
    script = library.script_load("return redis.call('INCR', KEYS[1])")
    assert (library.evalsha(script, 1, "count"), ask(plain), ask(idle)) == (1, PONG, PONG)
    blocked.sendall(b"BLPOP jobs 0\r\n")
    replace_in_file(port.node, ("allow_plain = true,", ""))
    upgrade(port.node)
    assert (ask(plain), idle.recv(1), blocked.recv(1)) == (b"", b"", b"")
    assert library.evalsha(script, 1, "count") == 2


def test_the_clients_of_other_languages_and_the_drill_connect(port: Port) -> None:
    require("redis-cli", "php")
    socketio.install()
    ca = str(port.authority.ca)
    env = os.environ | {"NODE_EXTRA_CA_CERTS": ca, "SSL_CERT_FILE": ca}

    def run(*argv: str) -> str:
        done = subprocess.run(
            argv, cwd=socketio.FOLDER, env=env, capture_output=True, text=True, timeout=PATIENCE_S
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout.strip()

    assert run("redis-cli", "-u", port.url, "--cacert", ca, "INCR", "count") == "1"
    assert run("node", "-e", NODE, port.url) == "2 3"
    drill = "drill", f"--url={port.url}", f"--admin=127.0.0.1:{port.node.admin_port}"
    run(sys.executable, "-m", "meshlb", *drill, "--sessions=2", "--seconds=1")
    if "redis" not in run("php", "-m").split():
        pytest.skip("php-redis is not installed")
    assert run("php", "-r", PHP, str(port.number), ca) == "4"
