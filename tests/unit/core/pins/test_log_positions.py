import pytest

from meshlb.core.pins.log import NOTHING_READ, PEERS_MAX, LogPositions
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import Delta, DeltaAck

PEER = NodeName("lb-2")

READ = {
    "from its beginning": ([(7, 0, 3), (7, 3, 9)], (7, 9), True),
    "behind a gap": ([(7, 0, 3), (7, 5, 9)], (7, 9), False),
    "on after a gap": ([(7, 0, 3), (7, 5, 9), (7, 9, 10)], (7, 10), True),
    "what comes twice leads not back": ([(7, 0, 9), (7, 0, 3)], (7, 9), True),
    "of a new start of the peer": ([(7, 0, 9), (8, 0, 2)], (8, 2), True),
    "of one that is trimmed already": ([(7, 4, 9)], (7, 9), False),
    "without its first entry": ([(7, 1, 9)], (7, 9), False),
}


@pytest.mark.parametrize(("deltas", "position", "is_whole"), READ.values(), ids=READ)
def test_a_log_is_read(
    deltas: list[tuple[int, int, int]], position: tuple[int, int], is_whole: bool
) -> None:
    positions = LogPositions()
    assert positions.position(PEER) == NOTHING_READ
    was_whole = [
        positions.advance(PEER, Delta(BootId(boot_id), after_seq, upto_seq, ()))
        for boot_id, after_seq, upto_seq in deltas
    ]
    assert was_whole[-1] is is_whole
    assert positions.position(PEER) == DeltaAck(BootId(position[0]), position[1])


def test_positions_are_bounded() -> None:
    positions = LogPositions()
    for number in range(PEERS_MAX + 1):
        positions.advance(NodeName(f"lb-{number}"), Delta(BootId(7), 0, 1, ()))
    assert positions.position(NodeName("lb-0")) == NOTHING_READ
    assert positions.position(NodeName("lb-1")).seq == 1
