import pytest

from meshlb.core.pins import primary as primary_module
from meshlb.core.pins.events import Send
from meshlb.core.pins.primary import QUERY_RETRY_S, HolderQueries
from meshlb.core.pins.replica import Replica
from meshlb.core.pins.slots import LocalNode, PeerBoot, SlotMap
from meshlb.core.pins.unconfirmed import UnconfirmedPins
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import Claim, ClaimAnswer, Verdict
from tests.fakes.pins import NOW, DictStore, a_key, a_pin

PIN = a_pin("s1", epoch=1, expires_at=NOW + 9_000)
B, C = PeerBoot(NodeName("b"), BootId(1)), PeerBoot(NodeName("c"), BootId(1))


class AskingPrimary:
    """A primary that has asked B and C to hold a pin, and is linked to both."""

    def __init__(self) -> None:
        self.node = LocalNode(NodeName("me"))
        self.node.connected_peers = {B.name: B, C.name: C}
        replica = Replica(DictStore(), self.node)
        self.tried = UnconfirmedPins(replica)
        for life in (B, C):
            self.tried.record_proposal(a_key(), PIN, self.node.next_request(), life, NOW)
        self.queries = HolderQueries(self.node, self.tried)

    def ask(self, now: float = NOW) -> dict[NodeName, Claim]:
        self.node.effects.clear()
        self.queries.ask(a_key(), PIN, now)
        sends = [effect for effect in self.node.effects if isinstance(effect, Send)]
        return {send.peer: send.message for send in sends if isinstance(send.message, Claim)}

    def answer(self, sender: NodeName, claim: Claim) -> bool:
        return self.queries.on_answer(sender, ClaimAnswer(claim.request, Verdict.FENCED, None))


@pytest.fixture
def rig() -> AskingPrimary:
    return AskingPrimary()


def test_once_all_have_answered_the_pin_is_nowhere(rig: AskingPrimary) -> None:
    questions = rig.ask()
    assert all(question.hedged for question in questions.values())
    assert rig.answer(B.name, questions[B.name])
    assert rig.tried.get(a_key(), NOW) == PIN
    assert rig.answer(C.name, questions[C.name])
    assert rig.tried.get(a_key(), NOW) is None
    assert len(rig.queries) == 0


def test_only_the_queried_peer_can_answer_and_only_once(rig: AskingPrimary) -> None:
    questions = rig.ask()
    assert not rig.answer(C.name, questions[B.name])
    assert rig.answer(B.name, questions[B.name])
    assert not rig.answer(B.name, questions[B.name])


def test_a_question_is_put_again_after_a_while_and_not_at_once(rig: AskingPrimary) -> None:
    first = rig.ask()
    assert rig.ask(NOW + QUERY_RETRY_S / 2) == {}
    second = rig.ask(NOW + QUERY_RETRY_S)
    assert second.keys() == first.keys()
    assert len(rig.queries) == 2
    assert not rig.answer(B.name, first[B.name])


def test_a_disconnected_or_restarted_peer_is_not_queried(rig: AskingPrimary) -> None:
    rig.node.connected_peers = {B.name: PeerBoot(B.name, BootId(2))}
    assert rig.ask() == {}


@pytest.mark.parametrize(
    ("owners", "has_markers", "is_forgotten"),
    [
        (["b", "me"], True, True),
        (["b", "me"], False, False),
        (["b", "c", "me"], True, False),
        (["me"], True, False),
    ],
    ids=["b is back and c is gone", "b may have more to tell", "c may come back", "b is not back"],
)
def test_a_proposal_is_forgotten_once_its_holders_are_gone_or_caught_up(
    rig: AskingPrimary, owners: list[str], has_markers: bool, is_forgotten: bool
) -> None:
    rig.node.connected_peers = {B.name: PeerBoot(B.name, BootId(2))}
    rig.node.slots = SlotMap(NodeName(owner) for owner in owners)
    others = rig.node.slots.owners - {NodeName("me")}
    rig.node.barrier.enter_view(1, others)
    for owner in others:
        rig.node.barrier.on_marker(owner, 1 if has_markers else 0)
    assert rig.ask() == {}
    assert (rig.tried.get(a_key(), NOW) is None) == is_forgotten


def test_questions_are_bounded(rig: AskingPrimary, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(primary_module, "QUERIES_MAX", 1)
    questions = rig.ask()
    assert len(rig.queries) == 1
    assert sum(rig.answer(peer, question) for peer, question in questions.items()) == 1


def test_an_excused_member_without_a_stream_is_not_given_up(rig: AskingPrimary) -> None:
    rig.node.connected_peers = {}
    rig.node.excused = B.name
    rig.ask()
    assert rig.tried.possible_holders(a_key()) == {B}


def test_an_answered_question_does_not_delay_the_next_one(rig: AskingPrimary) -> None:
    rig.answer(B.name, rig.ask()[B.name])
    rig.tried.record_proposal(a_key(), PIN, rig.node.next_request(), B, NOW)
    assert list(rig.ask()) == [B.name]
