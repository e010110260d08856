from meshlb.cluster.dispatcher import LIVENESS_INTERVAL_S, LivenessThrottle, sort_messages
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import Ack, BroadcastAck, DeltaAck, Ping, ViewMarker

A, B = NodeName("a"), NodeName("b")


def test_a_mixed_frame_is_sorted_by_recipient_and_keeps_its_order() -> None:
    pins, swim, others = (
        (ViewMarker(1), DeltaAck(BootId(1), 2)),
        (Ping(1, A), Ack(2)),
        BroadcastAck(3),
    )
    heard = sort_messages((pins[0], swim[0], others, pins[1], swim[1]))
    assert heard == (swim, (others,), pins, ())


def test_signs_of_life_are_throttled_and_reset_by_a_new_stream() -> None:
    signs = LivenessThrottle()
    assert signs.is_due(A, 1.0)
    assert not signs.is_due(A, 1.0 + LIVENESS_INTERVAL_S / 2)
    assert signs.is_due(B, 1.0 + LIVENESS_INTERVAL_S / 2)
    assert signs.is_due(A, 1.0 + LIVENESS_INTERVAL_S)
    signs.forget(A)
    assert signs.is_due(A, 1.0 + LIVENESS_INTERVAL_S)
