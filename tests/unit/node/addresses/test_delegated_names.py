"""Which addresses a delegated name leads to, as a node sees its cluster."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from meshlb.cluster.addresses.client_addresses import MemberAddresses
from meshlb.config import parse
from meshlb.core.addresses.dns_answers import NodeStanding
from meshlb.model import MemberState, NodeName
from meshlb.node.addresses.delegated_names import DelegatedNames
from tests.unit.config.samples import DNS, FULL_FILE

OWN, OTHER = "10.0.0.1", "10.0.0.2"


class AnsweringNode:
    """A node with another one, whose parts are as the test says."""

    def __init__(self, text: str = FULL_FILE + DNS) -> None:
        self.settings = parse(text, directory=Path("/"))
        self.closed = self.lacks = ""
        self.floating = SimpleNamespace(holders=lambda: self.holders, is_away=False)
        self.holders: dict[str, str | None] = {}
        self.other = SimpleNamespace(name=NodeName("b"), state=MemberState.ALIVE, is_live=True)
        self.posted: list[Any] = []
        self.handlers: dict[str, Any] = {}
        self.mesh = SimpleNamespace(
            is_quorate=True,
            members=lambda: [None, self.other],
            broadcasts=SimpleNamespace(
                handle=lambda topic, call, on_gone: self.handlers.update({topic: call})
            ),
            best_effort=SimpleNamespace(
                post=lambda topic, *said, to=None: self.posted.extend(said),
                watch=lambda **_: None,
            ),
        )
        self.refuses_redis = False
        self.names = DelegatedNames(
            lambda: self.settings,
            self.mesh,
            [],
            floating=self.floating,
            refuses_redis=lambda: self.refuses_redis,
            why_closed=lambda: self.closed,
            why_degraded=lambda: self.lacks,
        )

    def hear(self, standing: NodeStanding) -> None:
        (handler,) = self.handlers.values()
        handler(self.other.name, MemberAddresses(standing, (OTHER,)))

    def named(self) -> list[str] | None:
        found = self.names.addresses(4)
        return None if found is None else sorted(found)


def test_all_ready_nodes_are_in_the_answer() -> None:
    rig = AnsweringNode()
    rig.hear(NodeStanding.READY)
    assert rig.named() == [OWN, OTHER]
    assert rig.names.addresses(6) == ()
    assert rig.names.view().answers == (OWN, OTHER)
    rig.lacks = "waiting to become a voter"
    assert rig.named() == [OTHER]
    rig.hear(NodeStanding.CLOSED)
    assert rig.named() == [OWN]


def test_a_drained_node_is_in_the_answer_only_if_no_other_is_ready() -> None:
    rig = AnsweringNode()
    rig.floating.is_away = True
    assert rig.named() == [OWN]
    rig.hear(NodeStanding.READY)
    assert rig.named() == [OTHER]


def test_a_leaving_node_drops_out_of_its_own_answers_at_once() -> None:
    rig = AnsweringNode()
    rig.hear(NodeStanding.READY)
    rig.names.leave()
    assert rig.named() == [OTHER]
    rig.hear(NodeStanding.CLOSED)
    assert rig.named() is None, "the client asks another server"
    assert rig.names.addresses(6) is None


@pytest.mark.parametrize(("mode", "named"), [("available", [OWN]), ("strict", [OWN, OTHER])])
def test_in_a_minority_the_answer_depends_on_the_cluster_mode(mode: str, named: list[str]) -> None:
    rig = AnsweringNode((FULL_FILE + DNS).replace('"available"', f'"{mode}"'))
    rig.hear(NodeStanding.READY)
    rig.mesh.is_quorate = rig.other.is_live = False
    rig.other.state = MemberState.DEAD
    assert rig.named() == named
    rig.refuses_redis = True
    assert rig.named() == [OWN, OTHER]


def test_floating_addresses_are_in_the_answer_while_a_node_holds_them() -> None:
    rig = AnsweringNode()
    rig.holders = {"10.0.0.101": "b", "10.0.0.102": None}
    assert rig.named() == ["10.0.0.101"]
    rig.holders = dict.fromkeys(rig.holders)
    assert rig.named() == [OWN]


def test_a_reload_applies_to_the_next_answer() -> None:
    rig = AnsweringNode()
    before = rig.names._zones()
    assert rig.names._zones() is before
    rig.settings = parse(FULL_FILE + DNS + 'ttl = "9s"\n', directory=Path("/"))
    assert rig.names._zones().ttl_s == 9


async def test_a_node_without_names_has_nothing_to_answer_or_show() -> None:
    names = AnsweringNode(FULL_FILE).names
    with trio.fail_after(60):
        await names.run()
    names.leave()
    names.stop_answering()
    assert names.view() is None
    assert not names.outcomes
