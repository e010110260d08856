"""Messages that wait in the sockets of a stalled node, from clients that stay or leave."""

import math
import os
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from hashlib import sha1
from pathlib import Path

import pytest

from meshlb.redis.clients.liveness import GAVE_UP_S, KEEPALIVE_S, LATE_S
from tests.fakes.certificates import Authority
from tests.peers.conftest import StartMesh
from tests.peers.harness.child import PATIENCE_S, wait_until
from tests.peers.harness.ports import free_port
from tests.peers.harness.writers import redis_client

SCRIPT = "return redis.call('PUBLISH', 'news', ARGV[1])"
WRITING_SCRIPT = f"redis.call('SET', KEYS[1], 1) {SCRIPT}"
REQUESTS = {
    "publish": "PUBLISH news {text}",
    "sharded": "SPUBLISH news {text}",
    "pipeline": "PING\r\nPUBLISH news {text}",
    "select": "SELECT 0\r\nPUBLISH news {text}",
    "transaction": "MULTI\r\nPUBLISH news {text}\r\nEXEC",
    "script": f'EVAL "{SCRIPT}" 0 {{text}}',
    "script-with-key": f'EVAL "{SCRIPT}" 1 key {{text}}',
    "cached-script": f"EVALSHA {sha1(SCRIPT.encode()).hexdigest()} 0 {{text}}",
    "script-in-transaction": f'MULTI\r\nEVAL "{SCRIPT}" 0 {{text}}\r\nEXEC',
}
WRITES = {
    "writing-transaction": "MULTI\r\nSET {text} 1\r\nPUBLISH news {text}\r\nEXEC",
    "writing-script": f'EVAL "{WRITING_SCRIPT}" 1 {{text}} {{text}}',
}


class Broker:
    """A node that takes clients with and without TLS, and a subscriber of `news` at it."""

    def __init__(self, start_mesh: StartMesh, folder: Path, stack: ExitStack) -> None:
        self._port, self._authority, self._stack = free_port(), Authority(folder), stack
        own = self._authority.sign("localhost")
        tls = f'tls = {{ cert = "{own.cert}", key = "{own.key}", allow_plain = true }}'
        (self.node,) = start_mesh(size=1, echo=1, redis_port=self._port, redis=tls).nodes
        self.redis = stack.enter_context(redis_client(self.node.redis_host, self._port))
        self.redis.script_load(SCRIPT)
        self._subscriber = self.connect()
        self._subscriber.sendall(b"SUBSCRIBE news\r\nSSUBSCRIBE news\r\n")
        self._read_until(b"ssubscribe")

    def connect(self, *, tls: bool = False, waits: bool = True) -> socket.socket:
        client = socket.create_connection((self.node.redis_host, self._port), PATIENCE_S)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls:
            context = ssl.create_default_context(cafile=self._authority.ca)
            client = context.wrap_socket(client, server_hostname="localhost")
        if waits:
            client.sendall(b"PING\r\n")
            assert client.recv(100) == b"+PONG\r\n"
        return self._stack.enter_context(client)

    @contextmanager
    def stalled(self, *, then_s: float = LATE_S + 0.5) -> Iterator[None]:
        pid = self.node.status()["pid"]
        os.kill(pid, signal.SIGSTOP)
        try:
            yield
            time.sleep(then_s)
        finally:
            os.kill(pid, signal.SIGCONT)

    def _read_until(self, end: bytes) -> bytes:
        received = b""
        while end not in received:
            received += self._subscriber.recv(65536)
        return received

    def messages(self) -> set[str]:
        time.sleep(2)
        self.redis.publish("news", "end")
        return {word[1:] for word in self._read_until(b"end").decode().split() if word[0] == "="}

    def abandoned(self) -> float:
        return self.node.metric("meshlb_pubsub_messages_total", kind="abandoned")


@pytest.fixture
def broker(start_mesh: StartMesh, tmp_path: Path) -> Iterator[Broker]:
    with ExitStack() as stack:
        yield Broker(start_mesh, tmp_path, stack)


def send(client: socket.socket, form: str, text: str | None = None) -> None:
    request = (REQUESTS | WRITES)[form].format(text=f"={text or form}")
    client.sendall(f"{request}\r\n".encode())


@pytest.mark.parametrize("tls", [False, True])
def test_late_messages_of_clients_that_gave_up_are_dropped(broker: Broker, tls: bool) -> None:
    clients = {form: broker.connect(tls=tls) for form in REQUESTS | WRITES}
    with broker.stalled():
        for form, client in clients.items():
            send(client, form)
        time.sleep(2 * GAVE_UP_S)
        for client in clients.values():
            client.shutdown(socket.SHUT_WR)  # A reset could end a pipeline before its message.
    assert broker.messages() == set()
    assert broker.redis.keys() == []
    assert broker.abandoned() == len(clients)


@pytest.mark.parametrize("tls", [False, True])
def test_clients_that_still_wait_publish_however_late(broker: Broker, tls: bool) -> None:
    clients = {form: broker.connect(tls=tls) for form in REQUESTS | WRITES}
    with broker.stalled(then_s=8):
        for form, client in clients.items():
            send(client, form)
    assert broker.messages() == set(clients)
    assert broker.abandoned() == 0


def test_a_message_that_is_hardly_late_outlives_its_client(broker: Broker) -> None:
    client = broker.connect()
    with broker.stalled(then_s=0):
        time.sleep(LATE_S)
        send(client, "publish")
        time.sleep(2 * GAVE_UP_S)
        client.close()
    assert broker.messages() == {"publish"}


@pytest.mark.parametrize("is_half_close", [False, True])
@pytest.mark.parametrize("connects_before", [False, True])
def test_a_shell_that_closes_at_once_publishes(
    broker: Broker, is_half_close: bool, connects_before: bool
) -> None:
    forms = ["publish", "sharded", "pipeline", "select", "transaction", "script"]
    clients = [broker.connect() for _ in forms if connects_before]
    with broker.stalled():
        for form in forms:
            client = clients.pop() if clients else broker.connect(waits=False)
            send(client, form)
            if is_half_close:
                client.shutdown(socket.SHUT_WR)
            else:
                client.close()
    assert broker.messages() == set(forms)
    assert broker.abandoned() == 0


def test_a_shell_publishes_after_a_stall_in_which_the_kernel_probes_it(broker: Broker) -> None:
    with broker.stalled(then_s=KEEPALIVE_S + 3), broker.connect(waits=False) as client:
        send(client, "publish")
        client.close()
    assert broker.messages() == {"publish"}


def test_a_steady_publisher_that_times_out_is_not_taken_for_a_shell(broker: Broker) -> None:
    client = broker.connect()
    send(client, "publish", "before")
    assert client.recv(100) == b":1\r\n"
    with broker.stalled():
        for number in range(25):
            time.sleep(LATE_S / 20)
            send(client, "publish", str(number))
        client.close()
    assert broker.messages() == {"before"}
    wait_until(lambda: broker.abandoned() == 25, "all are counted")


def test_a_shell_publishes_behind_commands_that_take_long(broker: Broker) -> None:
    """Its acknowledgements of their replies must not make its close seem late."""
    broker.redis.rpush("numbers", *range(20_000))
    began_at = time.monotonic()
    for _ in range(5):
        broker.redis.sort("numbers", start=0, num=1)
    count = math.ceil(5 * 2 * LATE_S / (time.monotonic() - began_at))
    client = broker.connect()
    client.sendall(b"SORT numbers LIMIT 0 1\r\n" * count + b"PUBLISH news =behind\r\n")
    time.sleep(0.02)  # The node has read the requests when the close arrives.
    client.shutdown(socket.SHUT_WR)
    with client.makefile("rb") as replies:
        assert replies.read().splitlines()[-1] == b":1"
    assert broker.messages() == {"behind"}
