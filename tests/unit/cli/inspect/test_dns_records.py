"""`meshlb doctor --site`, on a network in which only some addresses accept connections."""

import socket
from pathlib import Path

import pytest

from meshlb.cli.inspect.diagnosis import NodeResponses
from meshlb.cli.inspect.dns_records import DnsRecordCheck
from meshlb.cli.setup.starter_config import listener_and_pool
from meshlb.config import parse
from meshlb.model import Address
from meshlb.monitoring.decoded_views import decode, decode_each
from meshlb.views import MemberView, StatusView
from tests.peers.harness.network import Network

A, B, B_PUBLIC, FROZEN, WITNESS, DRAINED, AT_A, AT_B, BALANCER = (
    f"127.0.0.{each}" for each in range(1, 10)
)
REMOVED, OUTSIDE, STRAY = "10.77.0.2", "203.0.113.1", "2001:db8::1"
MEMBERS = [
    {"name": "a", "address": f"{A}:1", "state": "alive"},
    {"name": "b", "address": f"{B}:1", "state": "alive", "client_hosts": [B_PUBLIC]},
    {"name": "f", "address": f"{FROZEN}:1", "state": "dead"},
    {"name": "w", "address": f"{WITNESS}:1", "state": "alive", "witness": True},
    {"name": "d", "address": f"{DRAINED}:1", "state": "alive", "condition": "drained"},
]


@pytest.fixture(scope="module")
def machine():
    with Network() as network:
        own, _ = network.host(), network.host()
        with own.entered():
            listener = socket.create_server(("0.0.0.0", 80))
        with listener:
            yield own


@pytest.mark.parametrize(
    ("records", "floating", "troubles", "doubts"),
    [
        ([A, B_PUBLIC], {}, [], 0),
        ([A], {}, ["no record leads to node b"], 0),
        ([A, B, REMOVED, OUTSIDE, STRAY], {}, [REMOVED, OUTSIDE, STRAY], 0),
        ([REMOVED], {}, [REMOVED, "node a", "node b"], 0),
        ([A, B, FROZEN, WITNESS], {}, ["f is away", "w is a witness"], 0),
        ([AT_A], {AT_A: "a"}, [], 0),
        ([AT_A], {AT_A: "a", AT_B: "b"}, ["no record leads to node b"], 0),
        (["10.77.0.1"], {"10.77.0.1": "a"}, [], 1),  # It is reached locally.
        ([BALANCER], {}, [], 1),
        ([OUTSIDE, STRAY], {}, [], 2),
        ([], {}, ["does not resolve"], 0),
    ],
)
def test_records_are_compared_with_the_nodes(
    machine, monkeypatch, records, floating, troubles, doubts
) -> None:
    real = socket.getaddrinfo

    def resolve(name, *args, **kwargs):
        hosts = records if name == "shop.example" else [name]
        return [found for host in hosts for found in real(host, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    settings = parse(listener_and_pool("0.0.0.0:80", ["127.0.0.1:9"]), directory=Path())
    status = decode(StatusView, {"addresses": {at: {"holder": by} for at, by in floating.items()}})
    notes: list[str] = []
    check = DnsRecordCheck(
        settings, NodeResponses(status, (), decode_each(MemberView, MEMBERS)), notes
    )
    with machine.entered():
        found = [each.text for each in check.findings([Address("shop.example", 0)])]
    assert (len(found), len(notes)) == (len(troubles), doubts), (found, notes)
    assert all(part in text for part, text in zip(troubles, found, strict=True)), found
