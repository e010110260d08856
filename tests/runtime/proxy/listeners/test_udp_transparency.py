"""Pools with `transparent`: which address and port their backends see."""

import errno
import socket
import struct
from pathlib import Path

import pytest
import trio

from meshlb.config.advice import warnings, weak_udp_health_checks
from meshlb.config.loader import parse
from meshlb.model import Address
from meshlb.monitoring.rules.transparency import transparency_findings
from meshlb.net.addresses.interfaces import NET_RAW, has_capability
from meshlb.net.sockets.transparent import transparent_headers_for
from meshlb.proxy.listeners.udp_transparency import TransparentSender
from meshlb.proxy.upgrade.flow_handover import adopt_flows, release_flows
from tests.peers.harness.network import Network
from tests.runtime.proxy.listeners.udp_rig import BY_ADDRESS, Port, UdpRig, running

TRANSPARENT = "transparent = true"
needs_raw = pytest.mark.skipif(not has_capability(NET_RAW), reason="this needs CAP_NET_RAW")


async def source_seen(rig: UdpRig, client: Port) -> str:
    await rig.send(client, b"line")
    assert await rig.backends["s1"].hear() == b"line"
    return rig.backends["s1"].peer[0]


def findings(rig: UdpRig) -> str:
    return "".join(map(repr, transparency_findings(rig.plane.listeners.transparency_faults())))


@pytest.mark.parametrize("pool", ["", BY_ADDRESS])
@pytest.mark.parametrize(("bind", "prefix"), [("0.0.0.0:514", "10.77.0."), ("[::]:514", "fd77::")])
async def test_datagrams_of_any_size_keep_a_source_with_the_listeners_port(bind, prefix, pool):
    with Network() as network:
        device, node, collector = network.host(), network.host(), network.host()
        for host in network.hosts:
            host.ip(f"address add fd77::{host.number}/64 dev eth0 nodad")
        with node.entered():
            async with running(bind=bind, pool=f"{TRANSPARENT}\n{pool}", is_probed=False) as rig:
                with device.entered():
                    client = Port(f"{prefix}1", 514)
                rig.clients.append(client)
                with collector.entered():
                    backend = rig.client(f"{prefix}3")
                rig.backend("s1").address = Address(f"{prefix}3", backend.port)
                for datagram in (b"odd", b"even", b"", bytes(range(255)) * 9, b"\xff" * 65_507):
                    await rig.send(client, datagram, f"{prefix}2")
                    heard, source = await backend.sock.recvfrom(65_535)
                    assert (heard, source[:2]) == (datagram, (f"{prefix}1", 514))
                assert not findings(rig)


@pytest.mark.parametrize("pool", ["", BY_ADDRESS])
@pytest.mark.parametrize(
    ("bind", "prefix", "is_at_node", "seen"),
    [
        ("0.0.0.0:514", "10.77.0.", False, "10.77.0.1"),
        ("0.0.0.0:514", "10.77.0.", True, "10.77.0.9"),
        ("[::]:514", "fd77::", False, "fd77::9"),
    ],
)
async def test_a_collector_gets_its_own_datagrams(bind, prefix, is_at_node, seen, pool):
    """They keep their source wherever the collector's kernel accepts that."""
    with Network() as network:
        node, other = network.host(), network.host()
        collector = node if is_at_node else other
        node.ip("address add fd77::1/64 dev eth0 nodad")
        collector.ip("address add 10.77.0.9/24 dev eth0", "address add fd77::9/64 dev eth0 nodad")
        with node.entered():
            async with running(bind=bind, pool=f"{TRANSPARENT}\n{pool}", is_probed=False) as rig:
                with collector.entered():
                    backend = rig.client(f"{prefix}9")
                    clients = [rig.client(f"{prefix}9") for _ in range(5)]
                rig.backend("s1").address = Address(f"{prefix}9", backend.port)
                for client in clients * 2:  # The C code begins the later flows.
                    await rig.send(client, b"line", f"{prefix}1")
                    assert await backend.hear() == b"line"
                    assert backend.peer[0] == seen


@needs_raw
async def test_an_open_flow_follows_reloads_and_keeps_its_source_in_an_upgrade():
    async with running(is_probed=False) as rig:
        client, settings = rig.client("127.0.0.9"), rig.plane.settings
        for is_on in (False, True, False, True, True):
            pools = {"app": settings.pools["app"].model_copy(update={"transparent": is_on})}
            await rig.plane.apply(settings.model_copy(update={"pools": pools}))
            assert await source_seen(rig, client) == ("127.0.0.9" if is_on else "127.0.0.1")
        (listener,) = rig.plane.listeners.current
        listener.park()
        adopt_flows(rig.plane, release_flows(rig.plane))
        listener.unpark()
        assert [await source_seen(rig, client) for _ in range(2)] == ["127.0.0.9"] * 2


@needs_raw
async def test_a_backend_of_the_other_family_sees_the_node_and_is_a_finding():
    async with running(pool=TRANSPARENT, is_probed=False) as rig:
        rig.clients.append(rig.backends["s1"])
        rig.backends["s1"] = Port("::1")
        rig.backend("s1").address = Address("::1", rig.backends["s1"].port)
        assert await source_seen(rig, rig.client("127.0.0.9")) == "::1"
        assert "uses IPv4, but backend s1 does not" in findings(rig)


async def test_without_the_capability_backends_see_the_node_and_that_is_a_finding(monkeypatch):
    class Unprivileged(socket.socket):
        def __init__(self, *arguments, **named):
            if arguments[1:2] == (socket.SOCK_RAW | socket.SOCK_NONBLOCK,):
                raise PermissionError
            super().__init__(*arguments, **named)

    async with running(pool=TRANSPARENT, is_probed=False) as rig:
        client = rig.client("127.0.0.9")
        monkeypatch.setattr(socket, "socket", Unprivileged)
        assert await source_seen(rig, client) == "127.0.0.1"
        assert "lacks CAP_NET_RAW" in findings(rig)


@pytest.mark.parametrize(
    ("client", "backend"),
    [
        (("127.0.0.1", 9), ("192.0.2.1", 9)),
        (("0.0.0.0", 68), ("192.0.2.1", 67)),
        (("::1", 9, 0, 0), ("2001:db8::1", 9, 0, 0)),
        (("fe80::1", 9, 0, 2), ("2001:db8::1", 9, 0, 0)),
    ],
)
def test_a_source_that_cannot_be_routed_is_not_kept(client, backend):
    assert transparent_headers_for(client, backend) is None


@pytest.mark.parametrize(
    ("listener", "pool", "expected"),
    [
        ('protocol = "udp"', TRANSPARENT, "has no `from`"),
        ('protocol = "udp"\nfrom = ["10.0.0.0/8"]', TRANSPARENT, ""),
        ('protocol = "udp"', 'proxy_protocol = "v2"', "does nothing for UDP"),
        ('protocol = "tcp"', 'proxy_protocol = "v2"', ""),
        ('protocol = "tcp"', TRANSPARENT, "no UDP listener"),
    ],
)
def test_mistakes_about_the_clients_address_get_a_warning(listener, pool, expected):
    health = 'health.protocol = "udp"' if "udp" in listener else ""
    settings = parse(
        f'[[listener]]\nname = "logs"\nbind = "0.0.0.0:514"\npool = "app"\n{listener}\n'
        f'[pool.app]\n{pool}\n{health}\nbackend = [{{ name = "s1", address = "192.0.2.1:514" }}]',
        directory=Path("/nowhere"),
    )
    found = [line for line in warnings(settings) if "transparent" in line]
    assert [expected in line for line in found] == ([True] if expected else [])


def packet_from(host: str) -> bytes:
    """Return an IPv6 packet with an empty datagram for [::1]:514."""
    addresses = b"".join(socket.inet_pton(socket.AF_INET6, each) for each in (host, "::1"))
    udp = struct.pack("!3H", 9, 514, 8)
    checksum = 0xFFFF - (int.from_bytes(addresses + udp) + 8 + socket.IPPROTO_UDP) % 0xFFFF
    start = struct.pack("!IHBB", 6 << 28, 8, socket.IPPROTO_UDP, 1)
    return start + addresses + udp + checksum.to_bytes(2)


@pytest.mark.parametrize("listener", ["", 'from = ["10.0.0.0/8", "::1/128"]'])
async def test_an_ipv6_datagram_with_a_mapped_ipv4_source_is_refused(listener):
    with Network() as network, network.host().entered():
        async with running(bind="[::1]:514", listener=listener, is_probed=False) as rig:
            for _ in range(4):  # The C code then admits flows without Python.
                await rig.exchange(rig.client("::1"), "s1")
            with socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
                sock.sendto(packet_from("::ffff:10.0.0.5"), ("::1", 0))
            await rig.exchange(rig.client("::1"), "s1")
            assert rig.dropped == {"refused": 1}


@pytest.mark.parametrize(
    ("bind", "backend", "fault"),
    [
        ("0.0.0.0:514", "10.77.0.1", "is the listener itself"),
        ("0.0.0.0:514", "10.77.0.99", "is the listener itself"),
        ("10.77.0.99:514", "10.77.0.99", "is the listener itself"),
        ("[::]:514", "fd77::1", "is the listener itself"),
        ("[::]:514", "::ffff:10.77.0.2", "uses IPv6, but"),
        ("10.77.0.99:514", "10.77.0.1", ""),
        ("0.0.0.0:515", "10.77.0.1", ""),
    ],
)
async def test_a_backend_that_cannot_get_the_clients_address_is_a_finding(bind, backend, fault):
    with Network() as network:
        node = network.host()
        node.ip("address add 10.77.0.99/24 dev eth0")
        node.ip("address add fd77::1/64 dev eth0 nodad")
        with node.entered():
            async with running(bind=bind, pool=TRANSPARENT, is_probed=False) as rig:
                rig.backend("s1").address = Address(backend, 514)
                client = ("fd77::5", 9, 0, 0) if ":" in backend else ("10.77.0.5", 9)
                sender: TransparentSender = rig.plane.listeners.current[0].transparent
                envelope = sender.envelope_for(client, (backend, 514, *client[2:]))
                assert (envelope is None) == bool(fault) == bool(findings(rig))
                assert fault in findings(rig)


@needs_raw
async def test_a_flow_gets_its_source_back_once_the_raw_socket_opens(monkeypatch):
    class Exhausted(socket.socket):
        def __init__(self, *arguments, **named):
            if arguments[1:2] == (socket.SOCK_RAW | socket.SOCK_NONBLOCK,):
                raise OSError(errno.EMFILE, "Too many open files")
            super().__init__(*arguments, **named)

    async with running(listener='timeouts.idle = "1s"', pool=TRANSPARENT, is_probed=False) as rig:
        client = rig.client("127.0.0.9")
        with monkeypatch.context() as patch:
            patch.setattr(socket, "socket", Exhausted)
            assert await source_seen(rig, client) == "127.0.0.1"
        for _ in range(200):
            if await source_seen(rig, client) == "127.0.0.9":
                return
            await trio.sleep(0.05)
        pytest.fail("the backend still sees the node's address")


def test_a_check_by_tcp_is_reported_for_a_transparent_pool():
    text = (
        '[[listener]]\nname = "logs"\nbind = "0.0.0.0:514"\npool = "app"\nprotocol = "udp"\n'
        '[pool.app]\nhealth.protocol = "tcp"\n'
        'backend = [{ name = "s1", address = "192.0.2.1:514" }]\n'
    )
    (warning,) = weak_udp_health_checks(parse(text + TRANSPARENT, directory=Path("/nowhere")))
    assert "closed UDP port" in warning
