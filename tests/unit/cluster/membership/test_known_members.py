"""Where a node has met the other members last."""

from pathlib import Path

from meshlb.cluster.membership.known_members import KnownMembers, forgotten_addresses
from meshlb.core.consensus.electorate import VOTERS_MAX
from meshlb.core.membership.members import Member
from meshlb.model import MemberState, NodeName
from meshlb.store.files import members_file
from meshlb.wire.seal import cluster_label
from tests.fakes.swim import address_of, told


def member(name: str, state: MemberState = MemberState.ALIVE) -> Member:
    update = told(name, state)
    return Member(
        update.name,
        update.address,
        update.boot_id,
        update.incarnation,
        update.state,
        synced=True,
        reporter=update.name,
        since=0.0,
    )


def known(folder: Path, cluster: str = "shop") -> KnownMembers:
    return KnownMembers(members_file(folder, cluster_label(cluster)))


def test_the_members_that_were_live_last_are_known_at_the_next_start(tmp_path: Path) -> None:
    members = known(tmp_path)
    assert members.addresses == ()
    members.save_if_changed([member("b"), member("c")])
    members.save_if_changed([member("b"), member("c", MemberState.DEAD)])
    assert known(tmp_path).addresses == (address_of("b"),)
    assert known(tmp_path, "other").addresses == ()


def test_the_last_live_member_keeps_the_addresses_of_its_former_peers(tmp_path: Path) -> None:
    members = known(tmp_path)
    members.save_if_changed([member("b")])
    members.save_if_changed([member("b", MemberState.DEAD)])
    members.save_if_changed([])
    assert known(tmp_path).addresses == (address_of("b"),)


def test_a_forgotten_member_stays_known_only_while_join_leads_to_it(tmp_path: Path) -> None:
    members = known(tmp_path)
    only_me = [NodeName("a")]
    in_join = [address_of("c")]
    members.save_if_changed([member("b"), member("c")], seeds=in_join)
    members.save_if_changed([member("b")], seeds=in_join)
    members.save_if_changed([], voters=[*only_me, NodeName("b")], seeds=in_join)
    assert known(tmp_path).addresses == (address_of("b"), address_of("c"))
    members.save_if_changed([], voters=only_me, seeds=in_join)
    assert forgotten_addresses(known(tmp_path).names, only_me) == {address_of("c")}
    members.save_if_changed([], voters=only_me)
    assert known(tmp_path).addresses == ()


def test_a_forgotten_member_stays_known_while_dns_may_yet_lead_to_it(tmp_path: Path) -> None:
    members = known(tmp_path)
    members.save_if_changed([member("b")], has_unresolved_seeds=True)
    members.save_if_changed([], voters=[NodeName("a")], has_unresolved_seeds=True)
    assert known(tmp_path).addresses == (address_of("b"),)


def test_a_member_without_a_vote_is_not_forgotten_if_not_all_members_vote() -> None:
    names = {address_of("b"): NodeName("b")}
    assert not forgotten_addresses(names, [])
    assert not forgotten_addresses(names, [NodeName(f"v{n}") for n in range(VOTERS_MAX)])


def test_a_damaged_file_keeps_no_node_from_starting(tmp_path: Path) -> None:
    known(tmp_path).save_if_changed([member("b")])
    (tmp_path / "members").write_bytes(b"meshlb members 1\n" + cluster_label("shop") + b"\xff")
    assert known(tmp_path).addresses == ()
