"""Listeners that move between one address of a port and all: nobody is refused or lost."""

import socket
from pathlib import Path

import pytest
import trio

from meshlb.config.loader import load
from meshlb.errors import ConfigError
from tests.runtime.proxy.listeners.udp_rig import Port
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, running

UDP = socket.SOCK_DGRAM
ONE_AND_ALL = [("127.0.0.1", "0.0.0.0"), ("::1", "::")]


class MovingListeners:
    """A plane whose backend answers everybody, and the file of its settings."""

    def __init__(self, rig: Rig, directory: Path) -> None:
        self.rig, self.path = rig, directory / "rig.toml"
        self.port = rig.address.port
        if rig.origins:
            rig.record()

    def write(self, *binds: str, protocol: str = "http", name: str = "web") -> None:
        """Have exactly the listeners `name`, `name`2 … at these addresses."""
        text = self.path.read_text()
        rest = text[text.index("[pool.app]") :]
        head = ["[node]\n"]
        for number, bind in enumerate(binds, 1):
            shown = name if number == 1 else f"{name}{number}"
            kind = f'protocol = "{protocol}"\npool = "app"\n'
            head.append(f'[[listener]]\nname = "{shown}"\nbind = "{bind}"\n{kind}')
        self.path.write_text("".join(head) + rest)

    async def move(self, *binds: str, **options: str) -> None:
        self.write(*binds, **options)
        await self.rig.plane.apply(load(self.path))

    def connect(self, host: str, port: int | None = None) -> socket.socket:
        return socket.create_connection((host, port or self.port))


async def served(sock: socket.socket) -> bool:
    """Whether a client that is connected gets an answer to a request."""
    with sock:
        sock.setblocking(False)
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))
        await stream.send_all(get())
        with trio.fail_after(30):
            return (await stream.receive_some()).startswith(b"HTTP/1.1 200")


def at(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@pytest.mark.parametrize(("one", "every"), ONE_AND_ALL)
async def test_a_listener_moves_from_one_address_of_its_port_to_all_and_back(
    rig: Rig, tmp_path, one, every, unhurried
):
    listeners = MovingListeners(rig, tmp_path)
    await listeners.move(at(one, 0))
    port = listeners.port = rig.address.port
    for host in (every, one, every, one):
        early = listeners.connect(one)
        await listeners.move(at(host, port))
        assert rig.address.host == host
        assert await served(early)
        assert await served(listeners.connect(one))
    if one == "127.0.0.1":
        with pytest.raises(ConnectionRefusedError):
            listeners.connect("127.0.0.2")


@pytest.mark.parametrize("hosts", [("127.0.0.1", "0.0.0.0"), ("0.0.0.0", "127.0.0.1")])
async def test_a_client_that_was_connecting_when_its_listener_moved_is_served(
    rig: Rig, tmp_path, hosts, unhurried
):
    listeners = MovingListeners(rig, tmp_path)
    before, after = hosts
    await listeners.move(f"{before}:0")
    port = listeners.port = rig.address.port
    # The kernel ends the handshake with the first bytes: as if the network were that slow.
    listening = rig.plane.sockets["web"]
    listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 30)
    early = listeners.connect("127.0.0.1")
    await listeners.move(f"{after}:{port}")
    assert await served(early)


async def test_newcomers_use_the_old_socket_until_a_reload_is_applied(
    rig: Rig, tmp_path, unhurried
):
    listeners = MovingListeners(rig, tmp_path)
    await listeners.move("0.0.0.0:0")
    port = listeners.port = rig.address.port
    listeners.write(f"127.0.0.1:{port}")
    change = await rig.plane.prepare(load(listeners.path))
    assert await served(listeners.connect("127.0.0.1"))
    change.close()
    assert await served(listeners.connect("127.0.0.1"))
    rig.plane.commit(await rig.plane.prepare(load(listeners.path)))
    assert await served(listeners.connect("127.0.0.1"))


async def test_a_reload_with_a_fault_leaves_moved_listeners_where_they_were(rig: Rig, tmp_path):
    listeners = MovingListeners(rig, tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as other:
        taken = other.getsockname()[1]
        await listeners.move("0.0.0.0:0")
        port = listeners.port = rig.address.port
        with pytest.raises(ConfigError) as caught:
            await listeners.move(f"127.0.0.1:{port}", f"127.0.0.2:{port}", f"127.0.0.1:{taken}")
        (fault,) = caught.value.faults
        assert "listener.web3.bind" in fault
        assert await served(listeners.connect("127.0.0.3"))


async def test_two_listeners_swap_their_ports_as_they_move(rig: Rig, tmp_path, unhurried):
    listeners = MovingListeners(rig, tmp_path)
    await listeners.move("127.0.0.1:0", "0.0.0.0:0")
    first, second = (place.port for place in rig.plane.addresses.values())
    await listeners.move(f"127.0.0.1:{second}", f"0.0.0.0:{first}")
    assert await served(listeners.connect("127.0.0.1", first))
    assert await served(listeners.connect("127.0.0.2", first))
    assert await served(listeners.connect("127.0.0.1", second))
    with pytest.raises(ConnectionRefusedError):
        listeners.connect("127.0.0.2", second)


async def test_a_port_changes_its_protocol_as_its_listener_moves(rig: Rig, tmp_path, unhurried):
    listeners = MovingListeners(rig, tmp_path)
    await listeners.move("127.0.0.1:0")
    port = listeners.port = rig.address.port
    for host, protocol in (("0.0.0.0", "tcp"), ("127.0.0.1", "http"), ("0.0.0.0", "tcp")):
        await listeners.move(f"{host}:{port}", protocol=protocol)
        assert await served(listeners.connect("127.0.0.1"))


async def test_no_other_program_gets_the_port_of_a_listener_that_has_moved(
    rig: Rig, tmp_path, unhurried
):
    listeners = MovingListeners(rig, tmp_path)
    await listeners.move("127.0.0.1:0")
    port = rig.address.port
    for host in ("0.0.0.0", "127.0.0.1"):
        await listeners.move(f"{host}:{port}")
        with socket.socket() as other:
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            with pytest.raises(OSError, match="in use"):
                other.bind((host, port))


@pytest.mark.parametrize(("one", "every"), ONE_AND_ALL)
async def test_a_listener_of_datagrams_moves_from_one_address_to_all_and_back(tmp_path, one, every):
    backend = Port()
    async with running(tmp_path, {"s1": backend.port}, health='protocol = "udp"') as rig:
        listeners = MovingListeners(rig, tmp_path)
        with socket.socket(socket.AF_INET6 if ":" in one else socket.AF_INET, UDP) as client:
            await listeners.move(at(one, 0), protocol="udp")
            port = rig.address.port
            client.connect((one, port))

            async def arrives(datagram: bytes) -> None:
                with trio.fail_after(30):
                    assert await backend.hear() == datagram

            for host in (every, one, every, one):
                listeners.write(at(host, port), protocol="udp")
                change = await rig.plane.prepare(load(listeners.path))
                client.send(b"before")
                await arrives(b"before")
                client.send(b"unread")
                rig.plane.commit(change)
                client.send(b"after")
                await arrives(b"unread")
                await arrives(b"after")
    backend.close()


@pytest.mark.parametrize("protocol", ["http", "udp"])
async def test_a_listener_moves_before_clients_are_let_in(tmp_path, protocol):
    backend = Port()
    ports = {"s1": backend.port}
    health = f'protocol = "{"udp" if protocol == "udp" else "tcp"}"'
    async with running(tmp_path, ports, may_listen=False, health=health) as rig:
        listeners = MovingListeners(rig, tmp_path)
        await listeners.move("127.0.0.1:0", protocol=protocol)
        port = rig.address.port
        for host in ("0.0.0.0", "127.0.0.1", "0.0.0.0", "127.0.0.1"):
            await listeners.move(f"{host}:{port}", protocol=protocol)
        rig.may_listen.set()
        await rig.plane.accepting.wait()
        if protocol == "udp":
            with socket.socket(socket.AF_INET, UDP) as client, trio.fail_after(30):
                client.sendto(b"asked", ("127.0.0.1", port))
                assert await backend.hear() == b"asked"
        else:
            listeners.connect("127.0.0.1", port).close()
    backend.close()
