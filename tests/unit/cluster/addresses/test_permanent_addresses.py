"""What members report of their permanent addresses, and for how long the others remember it."""

from ipaddress import ip_interface
from types import SimpleNamespace

import pytest
import trio

from meshlb.cluster.addresses.permanent_addresses import (
    ABSENT_S_MAX,
    PERMANENT_FILE,
    PERMANENT_TOPIC,
    UNLISTED_MAX,
    PermanentAddresses,
)
from meshlb.net.addresses.interfaces import InterfaceAddress
from tests.fakes.voting_mesh import VotingMesh

VIP = "10.0.0.101"
OWN = InterfaceAddress(1, ip_interface(f"{VIP}/24"))
OTHER = InterfaceAddress(1, ip_interface("10.0.0.2/24"))


def started(folder, listed=(VIP,), present=()):
    """Return the mesh of the member "a", and its knowledge of permanent addresses."""
    mesh = VotingMesh("a", "b")
    mesh.disk = SimpleNamespace(submit=lambda name, save: save())
    mesh.watch = lambda opened: setattr(mesh, "open_stream", opened)
    there = [InterfaceAddress(index, ip_interface(each)) for index, each in enumerate(present)]
    interfaces = SimpleNamespace(addresses=lambda: there)
    return mesh, PermanentAddresses(mesh, [*map(ip_interface, listed)], interfaces, folder)


async def test_a_report_outlasts_a_restart_until_the_address_leaves_the_list(tmp_path):
    mesh, _ = started(tmp_path)
    mesh.hear("b", PERMANENT_TOPIC, PERMANENT_TOPIC.pack(("10.0.0.2",)))
    assert not (tmp_path / PERMANENT_FILE).exists(), "a healthy cluster writes nothing"
    mesh.hear("b", PERMANENT_TOPIC, PERMANENT_TOPIC.pack(("10.0.0.2", VIP)))
    assert started(tmp_path)[1].owners() == {VIP: "b"}
    assert started(tmp_path, listed=())[1].owners() == {}
    assert started(tmp_path)[1].owners() == {}


async def test_a_damaged_file_keeps_no_node_from_starting(tmp_path):
    started(tmp_path)[0].hear("b", PERMANENT_TOPIC, PERMANENT_TOPIC.pack((VIP,)))
    file = tmp_path / PERMANENT_FILE
    file.write_bytes(file.read_bytes()[:-3])
    assert started(tmp_path)[1].owners() == {}


async def test_a_member_that_lists_nothing_reports_its_first_permanent_addresses():
    networks = [f"10.1.{number}.1" for number in range(UNLISTED_MAX + 1)]
    present = ["127.0.0.1/8", "fe80::1/64", *(f"{each}/24" for each in networks)]
    mesh, _ = started(None, listed=(), present=present)
    mesh.open_stream("b")
    assert mesh.told[-1] == (
        PERMANENT_TOPIC,
        PERMANENT_TOPIC.pack(tuple(networks[:UNLISTED_MAX])),
        "b",
    )


async def test_a_change_is_reported_to_all_members_once():
    mesh, permanent = started(None)
    permanent.update([InterfaceAddress(1, ip_interface(f"{VIP}/24"))])
    mesh.open_stream("b")
    for _ in range(2):
        permanent.update([OTHER])
    assert [(PERMANENT_TOPIC.unpack(said), to) for _, said, to in mesh.told] == [
        ((VIP,), "b"),
        (("10.0.0.2",), None),
    ]


async def test_an_absent_address_stays_permanent_for_a_while_even_after_a_restart(
    autojump_clock, tmp_path
):
    _, permanent = started(tmp_path)
    permanent.update([OWN])
    permanent.update([])
    assert permanent.owners() == {VIP: "a"}
    mesh, permanent = started(tmp_path)
    permanent.update([])
    mesh.open_stream("b")
    assert PERMANENT_TOPIC.unpack(mesh.told[-1][1]) == (VIP,)
    await trio.sleep(ABSENT_S_MAX)
    permanent.update([])
    assert PERMANENT_TOPIC.unpack(mesh.told[-1][1]) == ()
    _, permanent = started(tmp_path)
    permanent.update([])
    assert permanent.owners() == {}


async def test_a_witness_reports_only_its_cluster_address():
    mesh, _ = started(None, listed=(), present=["10.0.0.3/24", "192.168.0.3/24"])
    witness = SimpleNamespace(is_witness=True, address=SimpleNamespace(host="10.0.0.3"))
    mesh.members = lambda: [witness]
    mesh.open_stream("b")
    assert PERMANENT_TOPIC.unpack(mesh.told[-1][1]) == ("10.0.0.3",)


async def test_an_address_stays_permanent_for_as_long_as_its_link_is_down(autojump_clock):
    _, permanent = started(None)
    stale = OTHER._replace(interface=2, is_connected=False)
    permanent.update([OWN, stale])
    for _ in range(3):
        permanent.update([OWN._replace(is_connected=False), stale])
        assert permanent.owners() == {VIP: "a"}
        await trio.sleep(ABSENT_S_MAX)


@pytest.mark.parametrize(
    "left",
    [OWN._replace(is_leased=True), InterfaceAddress(2, ip_interface("10.1.0.1/8"))],
    ids=["the last second of a DHCP lease", "a wider network on another interface"],
)
async def test_only_another_address_in_its_network_ends_the_reservation(left):
    _, permanent = started(None, listed=(f"{VIP}/24",))
    permanent.update([OWN])
    permanent.update([left])
    assert permanent.owners() == {VIP: "a"}
    permanent.update([OTHER])
    assert permanent.owners() == {}
