import pytest

from meshlb.core.pins import log as vector
from meshlb.core.pins.log import ORIGIN_LAG_S, ORIGINS_MAX, VersionVector
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import DeltaAck, Position

ME, PEER, GONE = NodeName("me"), NodeName("peer"), NodeName("gone")
BOOT = BootId(5)


def ahead(
    vector: VersionVector, now: float, *, read: int = 0, connected: tuple[NodeName, ...] = (PEER,)
) -> NodeName | None:
    mine = {GONE: DeltaAck(BOOT, read)} if read else {}
    return vector.find_peer_ahead(mine, connected=connected, own_name=ME, now=now)


def told(seq: int = 9, origin: NodeName = GONE) -> VersionVector:
    made = VersionVector()
    made.update(PEER, [Position(origin, BOOT, seq)])
    return made


def test_a_peer_that_stays_ahead_on_the_log_of_an_origin_that_is_gone_is_found() -> None:
    vector = told()
    assert ahead(vector, 0.0, read=8) is None
    assert ahead(vector, ORIGIN_LAG_S / 2, read=8) is None
    assert ahead(vector, ORIGIN_LAG_S, read=8) == PEER


def test_entries_that_were_only_in_flight_are_not_lag() -> None:
    vector = told()
    assert ahead(vector, 0.0, read=8) is None
    assert ahead(vector, ORIGIN_LAG_S, read=9) is None
    vector.update(PEER, [Position(GONE, BOOT, 12)])
    assert ahead(vector, 2 * ORIGIN_LAG_S, read=9) is None
    assert ahead(vector, 3 * ORIGIN_LAG_S, read=9) == PEER


def test_a_linked_origin_speaks_for_itself() -> None:
    vector = told()
    ahead(vector, 0.0, connected=(PEER, GONE))
    assert ahead(vector, ORIGIN_LAG_S, connected=(PEER, GONE)) is None
    mine = told(origin=ME)
    ahead(mine, 0.0)
    assert ahead(mine, ORIGIN_LAG_S) is None


def test_a_compared_position_is_not_lag_until_the_peer_advances() -> None:
    vector = told()
    ahead(vector, 0.0)
    vector.mark_merged(vector.positions_of(PEER))
    assert ahead(vector, ORIGIN_LAG_S) is None
    vector.update(PEER, [Position(GONE, BOOT, 10)])
    ahead(vector, ORIGIN_LAG_S)
    assert ahead(vector, 2 * ORIGIN_LAG_S) == PEER


def test_a_node_falls_behind_on_any_known_log_that_it_cannot_read_itself() -> None:
    at_8, at_9, read = {GONE: (BOOT, 8)}, {GONE: (BOOT, 9)}, {GONE: DeltaAck(BOOT, 8)}
    vector = VersionVector()
    assert not vector.has_fallen_behind(at_9, {}, [PEER]), "the origin is new to this node"
    assert vector.has_fallen_behind(at_9, read, [PEER])
    assert not vector.has_fallen_behind(at_8, read, [PEER])
    assert not vector.has_fallen_behind(at_9, read, [PEER, GONE])
    vector.mark_merged(at_8)
    assert vector.has_fallen_behind(at_9, {}, [PEER])
    assert not vector.has_fallen_behind(at_8, {}, [PEER])


def test_another_boot_of_an_origin_has_another_log() -> None:
    vector = told()
    vector.mark_merged({GONE: (BootId(BOOT + 1), 100)})
    ahead(vector, 0.0)
    assert ahead(vector, ORIGIN_LAG_S) == PEER


def test_a_peer_whose_stream_ends_is_forgotten() -> None:
    vector = told()
    ahead(vector, 0.0)
    vector.forget(PEER)
    assert ahead(vector, ORIGIN_LAG_S) is None
    assert vector.positions_of(PEER) == {}
    vector.update(PEER, [Position(GONE, BOOT, 9)])
    assert ahead(vector, ORIGIN_LAG_S) is None, "the wait begins again"


def test_only_so_many_origins_are_remembered() -> None:
    crowd = VersionVector()
    crowd.update(PEER, [Position(NodeName(f"n{i}"), BOOT, 1) for i in range(ORIGINS_MAX + 9)])
    assert len(crowd.positions_of(PEER)) == vector.ORIGINS_MAX


def test_a_lost_member_is_noticed_and_covered_after_thousands_of_others() -> None:
    made = VersionVector()
    for era in range(3):
        made.update(PEER, [Position(NodeName(f"{era}-{n}"), BOOT, 1) for n in range(ORIGINS_MAX)])
        made.mark_merged(made.positions_of(PEER))
    made.update(PEER, [Position(GONE, BOOT, 9)])
    for expected in (PEER, None):
        ahead(made, 0.0)
        assert ahead(made, ORIGIN_LAG_S) == expected
        made.mark_merged(made.positions_of(PEER))


def test_entries_that_were_read_of_another_boot_do_not_hide_lag() -> None:
    vector = VersionVector()
    vector.update(PEER, [Position(GONE, BootId(BOOT + 1), 1)])
    ahead(vector, 0.0, read=9)
    assert ahead(vector, ORIGIN_LAG_S, read=9) == PEER


@pytest.mark.parametrize(("others", "found"), [(ORIGINS_MAX - 1, None), (ORIGINS_MAX, PEER)])
def test_covered_origins_that_nobody_reports_are_forgotten_beyond_the_limit(others, found) -> None:
    vector = VersionVector()
    vector.mark_merged(dict.fromkeys([GONE, *map(str, range(others))], (BOOT, 9)))
    vector.update(PEER, [Position(GONE, BOOT, 9)])
    ahead(vector, 0.0)
    assert ahead(vector, ORIGIN_LAG_S) == found
