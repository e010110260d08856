"""Which answers of the nodes keep a push from adding a floating address."""

from ipaddress import ip_interface

import pytest

from meshlb.cluster.asking import Inquiry, InquiryResult
from meshlb.node.addresses.new_addresses import AddressUse, NewAddressCheck
from tests.fakes.mesh import FakeMesh

OLD, NEW, MAC = "10.0.0.101", "10.0.0.102", "02:00:00:00:00:09"


@pytest.mark.parametrize(
    ("other", "conflicts"),
    [
        (AddressUse(), {NEW: MAC}),
        (AddressUse(member_macs=(MAC,)), {}),
        (AddressUse(in_force=(NEW,)), {}),  # An interrupted push has upgraded that node.
    ],
)
async def test_only_a_stranger_at_a_new_address_is_a_conflict(monkeypatch, other, conflicts):
    async def ask(_, question, *, timeout_s):
        assert question == (NEW,)
        return InquiryResult({"a": AddressUse(users=((NEW, MAC),)), "b": other}, {}, ())

    monkeypatch.setattr(Inquiry, "ask", ask)
    check = NewAddressCheck(FakeMesh("a", "b"), [OLD])
    assert await check.conflicts([ip_interface(OLD), ip_interface(NEW)]) == conflicts
