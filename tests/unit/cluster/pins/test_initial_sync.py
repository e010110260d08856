from dataclasses import replace

from meshlb.cluster.pins.initial_sync import (
    CONNECT_WAIT_S_MAX,
    DISCOVERY_S_MAX,
    IN_SYNC,
    RefusalByPeer,
    SyncSituation,
    choose_peer_to_fill_gaps,
    next_sync_step,
)
from meshlb.core.membership.members import Member
from meshlb.model import Address, BootId, MemberState, NodeName
from meshlb.wire.refusal import Refusal

ALONE = SyncSituation(
    age_s=0.0,
    untried_seeds=0,
    has_seed_accepted=False,
    refusals=(),
    me=NodeName("0"),
    others=(),
    connected_peers=(),
    pulled_from=(),
    has_pulled_synced=False,
    gaps=(),
)


def member(name: str, *, synced: bool = True, state: MemberState = MemberState.ALIVE) -> Member:
    return Member(
        name=NodeName(name),
        address=Address("127.0.0.1", 1),
        boot_id=BootId(1),
        incarnation=1,
        state=state,
        synced=synced,
        reporter=NodeName(name),
        since=0.0,
    )


A, B = member("a"), member("b")
COLD_A, COLD_B = member("a", synced=False), member("b", synced=False)


def test_a_first_node_without_seeds_is_in_sync_at_once() -> None:
    assert next_sync_step(ALONE) == IN_SYNC


def test_seeds_are_waited_for_but_not_for_ever() -> None:
    waiting = replace(ALONE, untried_seeds=1)
    assert next_sync_step(waiting).reason == "looking for members"
    assert next_sync_step(replace(waiting, age_s=DISCOVERY_S_MAX)) == IN_SYNC


def test_a_slow_seed_is_awaited_longer_unless_other_members_were_met() -> None:
    slow = replace(ALONE, untried_seeds=1, has_seed_accepted=True, age_s=DISCOVERY_S_MAX)
    assert next_sync_step(slow).reason == "looking for members"
    assert next_sync_step(replace(slow, age_s=CONNECT_WAIT_S_MAX)) == IN_SYNC
    assert (
        next_sync_step(replace(slow, others=(A,), connected_peers={"a"}, has_pulled_synced=True))
        == IN_SYNC
    )


def refused_by(
    *hosts: str, refusal: Refusal = Refusal.OTHER_SECRET, by_cluster: bool = False
) -> tuple[RefusalByPeer, ...]:
    return tuple(RefusalByPeer(Address(host, 5), refusal, by_cluster) for host in hosts)


def test_a_refused_node_that_knows_nobody_else_is_never_in_sync() -> None:
    refused = replace(ALONE, refusals=refused_by("1.2.3.4"), age_s=1e6)
    assert next_sync_step(refused).reason == "refused by 1.2.3.4:5: other-secret"
    let_in = replace(refused, others=(A,), connected_peers={"a"}, has_pulled_synced=True)
    assert next_sync_step(let_in) == IN_SYNC


def test_refused_nodes_do_not_vouch_for_each_other_where_there_is_a_cluster() -> None:
    met = replace(ALONE, others=(COLD_A,), connected_peers={"a"}, pulled_from={"a"}, age_s=1e6)
    assert next_sync_step(met) == IN_SYNC
    for refusal in (Refusal.OTHER_SECRET, Refusal.NAME_TAKEN, Refusal.TLS_REQUIRED):
        by_one = refused_by("1.2.3.4", refusal=refusal, by_cluster=True)
        assert str(refusal) in next_sync_step(replace(met, refusals=by_one)).reason


def test_of_nodes_that_start_together_only_the_larger_group_gets_in_sync() -> None:
    """One of them has another secret: it must not keep the others from starting."""
    met = replace(ALONE, others=(COLD_A,), connected_peers={"a"}, pulled_from={"a"})
    assert next_sync_step(replace(met, refusals=refused_by("1.2.3.4"))) == IN_SYNC
    assert next_sync_step(replace(met, refusals=refused_by("1.2.3.4", "1.2.3.5"))) != IN_SYNC


def test_a_node_of_another_cluster_at_an_address_to_join_by_does_not_matter() -> None:
    met = replace(ALONE, others=(COLD_A,), connected_peers={"a"}, pulled_from={"a"})
    foreign = refused_by("1.2.3.4", refusal=Refusal.OTHER_CLUSTER, by_cluster=True)
    assert next_sync_step(replace(met, refusals=foreign)) == IN_SYNC
    assert next_sync_step(replace(ALONE, refusals=foreign)) != IN_SYNC


def test_the_table_of_a_member_in_sync_is_waited_for_as_long_as_that_lives() -> None:
    out_of_reach = replace(ALONE, others=(A,), age_s=1e6)
    assert next_sync_step(out_of_reach).reason == "waiting for a TCP connection to a"
    assert next_sync_step(out_of_reach).waits_for == A
    vouching = replace(out_of_reach, others=(A, COLD_B), connected_peers={"b"}, pulled_from={"b"})
    assert next_sync_step(vouching).waits_for == A
    gone = replace(out_of_reach, others=(member("a", state=MemberState.DEAD),))
    assert next_sync_step(gone) == IN_SYNC


def test_a_linked_stranger_is_heard_before_anything_is_decided() -> None:
    assert next_sync_step(replace(ALONE, connected_peers={"a"})).reason == "waiting to hear from a"


def test_every_live_member_is_linked_first_but_not_for_ever() -> None:
    waiting = replace(ALONE, others=(A, B), connected_peers={"a"}, has_pulled_synced=True)
    assert next_sync_step(waiting).reason == "waiting for a TCP connection to b"
    assert next_sync_step(replace(waiting, age_s=CONNECT_WAIT_S_MAX)) == IN_SYNC


def test_a_suspect_or_dead_member_is_not_waited_for() -> None:
    suspect, dead = member("b", state=MemberState.SUSPECT), member("c", state=MemberState.DEAD)
    others = replace(
        ALONE, others=(A, suspect, dead), connected_peers={"a"}, has_pulled_synced=True
    )
    assert next_sync_step(others) == IN_SYNC


def test_one_table_in_sync_is_enough() -> None:
    linked = replace(ALONE, others=(COLD_A, B), connected_peers={"a", "b"})
    assert next_sync_step(linked).pull_from == B
    assert next_sync_step(replace(linked, pulled_from={"a"})).pull_from == B
    assert next_sync_step(replace(linked, has_pulled_synced=True)) == IN_SYNC


def test_a_gap_has_to_be_filled() -> None:
    gapped = replace(ALONE, others=(A,), connected_peers={"a"}, has_pulled_synced=True, gaps={"a"})
    assert next_sync_step(gapped).pull_from == A


def test_where_nobody_is_in_sync_every_table_is_pulled() -> None:
    cold = replace(ALONE, others=(COLD_A, COLD_B), connected_peers={"a", "b"})
    assert next_sync_step(cold).pull_from == COLD_A
    assert next_sync_step(replace(cold, pulled_from={"a"})).pull_from == COLD_B
    assert next_sync_step(replace(cold, pulled_from={"a", "b"})) == IN_SYNC


def test_without_a_synced_member_lower_names_go_first_up_to_a_timeout() -> None:
    pulled = replace(
        ALONE, others=(COLD_A, COLD_B), connected_peers={"a", "b"}, pulled_from={"a", "b"}
    )
    assert next_sync_step(replace(pulled, me=NodeName("0"))) == IN_SYNC
    waiting = replace(pulled, me=NodeName("c"))
    assert next_sync_step(waiting).reason == "waiting for a to be in sync first"
    assert next_sync_step(replace(waiting, age_s=CONNECT_WAIT_S_MAX)) == IN_SYNC
    assert next_sync_step(replace(waiting, others=(A, COLD_B))).pull_from == A


def test_a_gap_is_filled_by_the_peer_itself_or_by_one_in_sync() -> None:
    assert choose_peer_to_fill_gaps(set(), [A, B]) is None
    assert choose_peer_to_fill_gaps({NodeName("b")}, [A, B]) == B
    assert choose_peer_to_fill_gaps({NodeName("c")}, [COLD_B, A]) == A
    assert choose_peer_to_fill_gaps({NodeName("c")}, [COLD_B]) is None


def test_a_witness_is_on_the_side_of_a_node_that_a_stranger_refuses() -> None:
    with_witness = replace(ALONE, tableless_peer_count=1)
    assert next_sync_step(replace(with_witness, refusals=refused_by("1.2.3.4"))) == IN_SYNC
    for refusals in (refused_by("1.2.3.4", "1.2.3.5"), refused_by("1.2.3.4", by_cluster=True)):
        assert next_sync_step(replace(with_witness, refusals=refusals)) != IN_SYNC
