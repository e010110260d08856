"""The limit on values that wait to be sent to the other members."""

from meshlb.cluster.values.write_budget import UNSENT_BYTES_MAX, WriteBudget


def test_a_write_is_refused_while_too_much_waits_to_be_sent() -> None:
    budget = WriteBudget()
    budget.unsent_bytes = lambda: UNSENT_BYTES_MAX - 100
    assert budget.admit(b"a", 60)
    assert not budget.admit(b"b", 41)
    assert budget.admit(b"b", 40)
    budget.end_round()
    assert budget.admit(b"c", 100)


def test_the_writes_of_one_key_in_a_round_count_once() -> None:
    budget = WriteBudget()
    budget.unsent_bytes = lambda: 0
    assert all(budget.admit(b"a", UNSENT_BYTES_MAX) for _ in range(3))


def test_a_node_without_links_refuses_nothing() -> None:
    assert WriteBudget().admit(b"a", UNSENT_BYTES_MAX + 1)
