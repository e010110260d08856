"""What a member tells of the clients at its addresses, and for how long others remember it."""

import struct
from ipaddress import ip_address

import pytest

from meshlb.core.addresses import clients
from meshlb.core.addresses.clients import (
    DELTAS_MAX,
    KEEP_AFTER_TAKEOVER_S,
    KEEP_UNHELD_S,
    ClientReport,
    ClientReportChanges,
    OwnClients,
    PeerClients,
    build_reports,
)
from meshlb.wire.limits import PAYLOAD_BYTES_MAX
from meshlb.wire.topics import PayloadCodec

X, Y, SIX = "10.0.0.101", "10.0.0.102", "2001:db8::101"


def connection(number, address=X):
    """That of a client to port 80."""
    client = ip_address("192.0.2.0" if ip_address(address).version == 4 else "2001:db8:1::") + (
        number >> 16
    )
    ports = struct.pack("!H", 80), struct.pack("!H", number & 0xFFFF)
    return ip_address(address).packed + ports[0] + client.packed + ports[1]


def client(number, address=X):
    return connection(number, address)[len(ip_address(address).packed) :]


def look(own, *portions):
    own.begin_scan()
    for portion in portions:
        own.add_batch(frozenset(portion))
    return own.end_scan()


def test_only_changes_are_reported():
    own = OwnClients()
    one, two, three = (connection(number) for number in range(3))
    assert look(own, [one], [two]) == ({one, two}, set())
    assert look(own, [two, one]) == (set(), set())
    assert look(own, [two], [three]) == ({three}, {one})
    own.begin_scan()
    own.add_batch(frozenset())  # The kernel has broken off.
    assert look(own, [two, three]) == (set(), set())


def test_an_address_that_has_moved_is_forgotten_and_its_clients_are_not_gone():
    own = OwnClients()
    here, there = connection(1), connection(1, SIX)
    look(own, [here, there])
    own.forget([SIX])
    assert look(own, [here]) == (set(), set())


def test_clients_beyond_the_limit_are_reported_once_there_is_room(monkeypatch):
    monkeypatch.setattr(clients, "CLIENTS_MAX", 3)
    own = OwnClients()
    five = [connection(number) for number in range(5)]
    assert len(look(own, five).opened) == 3
    told = set(own.reported)
    assert look(own, five) == (set(), set())
    assert len(look(own, set(five) - {told.pop()}).opened) == 1


@pytest.mark.parametrize(("address", "bytes_each"), [(X, 8), (SIX, 20)])
def test_payloads_fit_a_broadcast_and_cost_few_bytes_a_client(address, bytes_each):
    opened = [connection(number, address) for number in range(5_000)]
    closed = [connection(number, address) for number in range(5_000, 8_000)]
    told = build_reports(
        address, ClientReportChanges([*opened, connection(1, Y)], closed), is_snapshot=True
    )
    payloads = [*map(PayloadCodec(ClientReport).pack, told)]
    assert max(map(len, payloads)) <= PAYLOAD_BYTES_MAX
    assert sum(map(len, payloads)) < 8_000 * (bytes_each + 0.1)
    others = PeerClients([address])
    for each in told:
        others.receive("b", each, 0.0)
    assert others.clients_at(address) == {client(number, address) for number in range(5_000)}


def test_clients_of_an_address_are_merged_from_all_members():
    others = PeerClients([X, Y])
    for name, number, address in (("b", 1, X), ("c", 2, X), ("c", 3, Y)):
        for told in build_reports(
            address, ClientReportChanges([connection(number, address)], []), is_snapshot=True
        ):
            others.receive(name, told, 0.0)
    assert others.count == 3
    assert others.clients_at(X) == {client(1), client(2)}
    others.forget(X)
    assert others.clients_at(X) == set()
    assert others.count == 1


def test_many_small_changes_are_summed_up():
    others = PeerClients([X])
    [told] = build_reports(
        X,
        ClientReportChanges([connection(number) for number in range(2_000)], []),
        is_snapshot=True,
    )
    others.receive("b", told, 0.0)
    for number in range(2 * DELTAS_MAX):
        one, other = [connection(number % 2)], [connection(1 - number % 2)]
        for told in build_reports(X, ClientReportChanges(one, other)):
            others.receive("b", told, 0.0)
        assert len(others._stored["b", X]._deltas) <= DELTAS_MAX
    assert others.clients_at(X) == {client(number) for number in range(1, 2_000)}


def test_a_full_report_replaces_a_members_earlier_ones():
    others = PeerClients([X])
    for numbers in ([1, 2], [3]):
        for told in build_reports(
            X, ClientReportChanges([connection(n) for n in numbers], []), is_snapshot=True
        ):
            others.receive("b", told, 0.0)
    assert others.clients_at(X) == {client(3)}


def test_clients_are_kept_until_a_new_holder_has_had_time_to_tickle_them():
    others = PeerClients([X])
    [told] = build_reports(X, ClientReportChanges([connection(1)], []), is_snapshot=True)
    others.receive("b", told, 0.0)
    others.sweep({X: "b"}, 10 * KEEP_UNHELD_S)
    others.sweep({X: None}, 11 * KEEP_UNHELD_S - 1.0)
    assert others.count == 1
    others.sweep({X: "c"}, 11 * KEEP_UNHELD_S - 1.0 - KEEP_AFTER_TAKEOVER_S)
    assert others.count == 1, "its next member may die as well"
    others.sweep({X: "c"}, 11 * KEEP_UNHELD_S - 1.0)
    assert others.count == 0

    others.receive("b", told, 0.0)
    others.sweep({X: None}, KEEP_UNHELD_S)
    assert others.count == 0


def test_remembered_clients_per_member_are_bounded(monkeypatch):
    monkeypatch.setattr(clients, "CLIENTS_MAX", 1_000)
    others = PeerClients([X])
    for start in range(0, 10_000, 100):
        opened = [connection(number) for number in range(start, start + 100)]
        [told] = build_reports(X, ClientReportChanges(opened, []))
        others.receive("b", told, 0.0)
        assert others.count <= 2_000
    assert len(others.clients_at(X)) >= 1_000


def test_a_malformed_or_foreign_client_report_changes_nothing():
    others = PeerClients([X, SIX])
    for address, opened, closed in ((X, bytes(7), b""), (SIX, b"", bytes(8))):
        with pytest.raises(ValueError, match="list of clients is truncated"):
            others.receive("b", ClientReport(address, True, opened, closed), 0.0)
    others.receive("b", ClientReport(Y, True, bytes(8), b""), 0.0)
    assert others.count == 0, "nor does an address that this member cannot have"
