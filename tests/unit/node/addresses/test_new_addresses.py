"""Which answers of the nodes keep a push from adding a floating address."""

from ipaddress import ip_interface

import pytest

from meshlb.cluster.asking import Inquiry, InquiryResult
from meshlb.node.addresses.new_addresses import AddressConflict, AddressUse, NewAddressCheck
from tests.fakes.mesh import FakeMesh

OLD, NEW, MAC = "10.0.0.101", "10.0.0.102", "02:00:00:00:00:09"


@pytest.mark.parametrize(
    ("other", "conflicts"),
    [
        (AddressUse(), [AddressConflict(NEW, MAC)]),
        (AddressUse(member_macs=(MAC,), permanent=()), []),
        (AddressUse(in_force=(NEW,)), []),  # An interrupted push has upgraded that node.
        (AddressUse(permanent=(NEW,)), [AddressConflict(NEW, member="b", is_permanent=True)]),
    ],
)
async def test_only_a_member_that_can_spare_a_new_address_may_have_it(
    monkeypatch, other, conflicts
):
    async def ask(_, question, *, timeout_s):
        assert question == (NEW,)
        return InquiryResult({"a": AddressUse(users=((NEW, MAC),)), "b": other}, {})

    monkeypatch.setattr(Inquiry, "ask", ask)
    check = NewAddressCheck(FakeMesh("a", "b"), [OLD])
    assert await check.conflicts([ip_interface(OLD), ip_interface(NEW)]) == conflicts
