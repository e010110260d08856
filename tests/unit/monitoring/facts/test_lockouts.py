"""When a node reports that the clients of a backend are locked out."""

from types import SimpleNamespace

import pytest

from meshlb.counters import ListenerCounters
from meshlb.monitoring.facts.lockouts import QUIET_S, RECOVERY_S, Lockouts
from meshlb.outcomes import Reason

NOW = 1_000.0
S1 = [("app", "s1")]


class Node:
    """A node whose backend s1 is down, and which has just refused a client of it."""

    def __init__(self) -> None:
        self.counters = ListenerCounters()
        self.backend = SimpleNamespace(keeps_pins=True, accepts_pinned=False, state_since=0.0)
        self.pool = SimpleNamespace(
            rules=[SimpleNamespace(fails_over=False)],
            is_in_maintenance=False,
            backends={"s1": self.backend},
        )
        self.is_upgrading = False
        self.lockouts = Lockouts(
            lambda: {"web": self.counters}, lambda: {"app": self.pool}, lambda: self.is_upgrading
        )
        self.refuse()

    def refuse(self) -> None:
        self.counters.count(Reason.LOCKED_OUT, "app/s1/")


def test_a_lockout_ends_when_no_client_has_been_refused_for_a_while() -> None:
    node = Node()
    assert node.lockouts.current(NOW) == S1
    assert node.lockouts.current(NOW + QUIET_S - 1) == S1
    assert node.lockouts.current(NOW + QUIET_S) == []


@pytest.mark.parametrize(
    "remedy",
    [
        lambda node: setattr(node.backend, "keeps_pins", False),
        lambda node: setattr(node.pool, "is_in_maintenance", True),
        lambda node: setattr(node.pool.rules[0], "fails_over", True),
        lambda node: node.pool.backends.clear(),
    ],
    ids=["maintenance", "maintenance of all", "option removed", "backend removed"],
)
def test_a_lockout_ends_at_once_when_an_operator_has_acted(remedy) -> None:
    node = Node()
    assert node.lockouts.current(NOW) == S1
    remedy(node)
    assert node.lockouts.current(NOW) == []


def test_a_backend_that_is_up_is_reported_only_for_refusals_well_after_its_recovery() -> None:
    node = Node()
    node.backend.accepts_pinned = True
    node.backend.state_since = NOW
    assert node.lockouts.current(NOW + RECOVERY_S) == []
    assert node.lockouts.current(NOW + RECOVERY_S + 1) == []
    node.refuse()
    assert node.lockouts.current(NOW + RECOVERY_S + 2) == S1


def test_counts_from_before_an_upgrade_are_not_held_against_a_backend_that_is_up() -> None:
    node = Node()
    node.backend.accepts_pinned = node.is_upgrading = True
    assert node.lockouts.current(NOW) == []
    node.is_upgrading = False
    assert node.lockouts.current(NOW + 1) == []


def test_a_node_without_the_option_does_not_add_up_its_counters() -> None:
    pool = SimpleNamespace(rules=[SimpleNamespace(fails_over=True)])
    lockouts = Lockouts(
        lambda: pytest.fail("the counters were read"), lambda: {"app": pool}, lambda: False
    )
    assert lockouts.current(NOW) == []
