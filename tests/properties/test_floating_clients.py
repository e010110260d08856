"""Whoever hears a member knows exactly the clients that it has, whenever it began to listen."""

from ipaddress import ip_address

import msgpack
from hypothesis import given
from hypothesis import strategies as st

from meshlb.cluster.transport.broadcasts import MALFORMED
from meshlb.core.addresses.clients import (
    ClientReport,
    ClientReportChanges,
    OwnClients,
    PeerClients,
    build_reports,
)
from meshlb.wire.topics import PayloadCodec

X = "10.0.0.101"
OWN = ip_address(X).packed

clients = st.frozensets(st.integers(0, 40).map(lambda number: bytes([number]) * 8))


@given(st.lists(st.tuples(clients, st.booleans())))
def test_a_listener_knows_the_clients_that_were_there_at_the_last_look(
    looks: list[tuple[frozenset[bytes], bool]],
) -> None:
    own, other, knows = OwnClients(), PeerClients([X]), False
    for there, misses_something in looks:
        knows = knows and not misses_something
        own.begin_scan()
        own.add_batch(frozenset(OWN + each for each in there))
        changes = own.end_scan()
        news = (
            build_reports(X, changes)
            if knows
            else build_reports(X, ClientReportChanges(own.reported, ()), is_snapshot=True)
        )
        for told in news:
            other.receive("b", told, 0.0)
        knows = True
        assert other.count == len(there)
    assert other.clients_at(X) == (looks[-1][0] if looks else set())


@given(st.binary() | st.tuples(st.just(X), st.booleans(), st.binary(), st.binary()))
def test_no_payload_does_more_than_to_be_refused(given: object) -> None:
    other = PeerClients([X])
    payload = given if isinstance(given, bytes) else _packed(given)
    try:
        other.receive("b", PayloadCodec(ClientReport).unpack(payload), 0.0)
    except MALFORMED:
        assert other.count == 0
    assert all(len(each) == 8 for each in other.clients_at(X))


def _packed(fields: object) -> bytes:
    packed: bytes = msgpack.packb(fields)
    return packed
