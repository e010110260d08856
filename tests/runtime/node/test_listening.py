"""The sockets of a node in an upgrade that moves them, while the process before has its own."""

import socket
from pathlib import Path

import pytest

from meshlb.config import Settings
from meshlb.config.loader import load
from meshlb.net.fd_passing import FdMessage
from meshlb.node.listening import ListeningSockets
from tests.descriptors import open_descriptors
from tests.peers.harness.ports import free_port

FILE = """
[node]
name = "solo"
data_dir = "state"
[admin]
bind = "HOST:{}"
token_file = "token"
[cluster]
name = "shop"
bind = "HOST:{}"
advertise = "127.0.0.1:7946"
secrets = ["QUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUFBQUE="]
[redis]
bind = "HOST:{}"
password_file = "token"
[dns]
bind = ["HOST:{}"]
names = ["www.shop.example"]
nameservers = ["lb-1.shop.example"]
[[listener]]
name = "web"
bind = "HOST:{}"
pool = "app"
[pool.app]
[[pool.app.backend]]
name = "s1"
address = "127.0.0.1:1"
"""


def settings(folder: Path, host: str, ports: list[int]) -> Settings:
    for name, text in (("token", "t" * 32), ("node.toml", FILE.format(*ports))):
        (folder / name).touch(mode=0o600)
        (folder / name).write_text(text.replace("HOST", host))
    return load(folder / "node.toml")


def all_of(listening: ListeningSockets) -> list[socket.socket]:
    assert listening.redis is not None
    return [*listening.cluster, *listening.dns, listening.redis, listening.admin.sock]


@pytest.mark.parametrize("hosts", [("127.0.0.1", "0.0.0.0"), ("0.0.0.0", "127.0.0.1")])
def test_all_doors_move_beside_those_of_a_process_that_may_go_on(
    tmp_path: Path, hosts: tuple[str, str]
) -> None:
    ports = [free_port() for _ in range(5)]
    before = open_descriptors()
    first = ListeningSockets(settings(tmp_path, hosts[0], ports))
    web = socket.create_server((hosts[0], ports[-1]))
    payload = {"listeners": ["web"], "cluster": 2, "dns": 2, "pubsub": 1}
    for sock in all_of(first):
        if sock.type is socket.SOCK_STREAM:
            sock.listen()
    message = FdMessage("sockets", payload, [sock.dup() for sock in (web, *all_of(first))])
    second = ListeningSockets(settings(tmp_path, hosts[1], ports), message)
    places = [sock.getsockname()[1] for sock in all_of(first)]
    assert [sock.getsockname() for sock in all_of(second)] == [(hosts[1], p) for p in places]
    assert second.listeners["web"].getsockname() == web.getsockname(), "clients are there yet"
    first.close()
    web.close()
    for sock in all_of(second):
        if sock.type is socket.SOCK_STREAM:
            socket.create_connection(("127.0.0.1", sock.getsockname()[1])).close()
    second.close()
    assert open_descriptors() <= before
