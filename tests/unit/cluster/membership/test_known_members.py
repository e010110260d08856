"""Where a node has met the other members last."""

from pathlib import Path

from meshlb.cluster.membership.known_members import KnownMembers
from meshlb.core.membership.members import Member
from meshlb.model import MemberState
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


def test_a_damaged_file_keeps_no_node_from_starting(tmp_path: Path) -> None:
    known(tmp_path).save_if_changed([member("b")])
    (tmp_path / "members").write_bytes(b"meshlb members 1\n" + cluster_label("shop") + b"\xff")
    assert known(tmp_path).addresses == ()
