from meshlb.cluster.membership.seeds import JoinAttempts, Seeds
from meshlb.model import Address

ME, ONE, TWO = (Address("10.0.0.1", port) for port in (1, 2, 3))


def test_every_address_but_our_own_is_tried_once_as_soon_as_its_name_has_resolved() -> None:
    join_attempts = JoinAttempts(ME, Seeds((ME, ONE), unresolved=1))
    join_attempts.mark_tried(ONE, None)
    assert join_attempts.untried_count == 1
    join_attempts.set_seeds(Seeds((ONE, TWO)))
    assert join_attempts.untried_count == 1
    join_attempts.mark_tried(TWO)
    join_attempts.set_seeds(Seeds(()))
    join_attempts.set_seeds(Seeds((ONE,)))
    assert join_attempts.untried_count == 0


def test_a_seed_that_accepts_a_connection_is_pending_until_its_handshake_ends() -> None:
    join_attempts = JoinAttempts(ME, Seeds((ONE, TWO)))
    join_attempts.mark_accepted(ONE)
    assert (join_attempts.has_pending_handshake, join_attempts.untried_count) == (True, 2)
    join_attempts.mark_tried(ONE)
    join_attempts.mark_accepted(ONE)
    assert (join_attempts.has_pending_handshake, join_attempts.untried_count) == (False, 1)
