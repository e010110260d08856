import pytest

from meshlb.core.pins import unconfirmed
from meshlb.core.pins.replica import Replica
from meshlb.core.pins.slots import LocalNode, PeerBoot
from meshlb.core.pins.unconfirmed import UNANSWERED_MAX, UNCONFIRMED_TTL_S, UnconfirmedPins
from meshlb.model import BootId, NodeName
from meshlb.wire.messages import Rank, Verdict
from tests.fakes.pins import NOW, DictStore, a_key, a_pin

PIN = a_pin("s1", epoch=1, expires_at=NOW + 9_000)
B, C = PeerBoot(NodeName("b"), BootId(1)), PeerBoot(NodeName("c"), BootId(1))


@pytest.fixture
def store() -> DictStore:
    return DictStore()


@pytest.fixture
def tried(store: DictStore) -> UnconfirmedPins:
    name = NodeName("me")
    replica = Replica(store, LocalNode(name))
    tried = UnconfirmedPins(replica)
    tried.record_proposal(a_key(), PIN, 1, B, NOW)
    return tried


FATES = {
    "all who were asked have refused": ("2 to c; 1 FENCED; 2 NOT_READY", False),
    "one has yet to answer": ("2 to c; 1 FENCED", True),
    "one holds it": ("2 to c; 2 DONE; 1 FENCED", True),
    "who names another pin holds nothing of what it was asked before": ("2 to b; 2 EXISTS", False),
    "who only refuses may have let go of what it was asked before": ("2 to b; 2 FENCED", True),
    "an answer says nothing of a later request": ("2 to b; 1 EXISTS", True),
    "a restarted backup does not speak for its earlier life": ("2 to b9; 2 EXISTS", True),
}


@pytest.mark.parametrize(("transcript", "is_remembered"), FATES.values(), ids=FATES)
def test_a_proposal_is_remembered_while_a_backup_may_hold_it(
    tried: UnconfirmedPins, transcript: str, is_remembered: bool
) -> None:
    """Request 1 went to b before the transcript begins."""
    for step in transcript.split("; "):
        request, *to, what = step.split()
        if to:
            backup = PeerBoot(NodeName(what[0]), BootId(int(what[1:] or 1)))
            tried.record_proposal(a_key(), PIN, int(request), backup, NOW)
        else:
            tried.record_answer(int(request), Verdict[what])
    assert tried.get(a_key(), NOW) == (PIN if is_remembered else None)
    assert len(tried) == is_remembered


@pytest.mark.parametrize("known", [a_pin("s2", epoch=1), a_pin("", epoch=2)])
def test_a_proposal_is_settled_by_an_agreed_pin_or_tombstone_in_the_table(
    tried: UnconfirmedPins, store: DictStore, known: object
) -> None:
    store[a_key()] = known  # type: ignore[assignment]  # a Pin
    assert tried.get(a_key(), NOW) is None
    assert len(tried) == 0


@pytest.mark.parametrize("known", [a_pin("s2"), a_pin("s2", epoch=1, rank=Rank.PROVISIONAL)])
def test_a_proposal_is_not_settled_by_an_older_or_provisional_pin(
    tried: UnconfirmedPins, store: DictStore, known: object
) -> None:
    store[a_key()] = known  # type: ignore[assignment]  # a Pin
    assert tried.get(a_key(), NOW) == PIN


def test_a_backups_pin_is_adopted_if_no_proposal_remains(tried: UnconfirmedPins) -> None:
    named = a_pin("s7", epoch=1, expires_at=NOW + 9_000)
    tried.record_answer(1, Verdict.EXISTS)
    tried.adopt(a_key(), named, B, NOW)
    assert tried.get(a_key(), NOW) == named
    tried.record_proposal(a_key(), named, 2, B, NOW)
    tried.record_answer(2, Verdict.FENCED)
    assert tried.get(a_key(), NOW) == named


def test_a_backups_pin_does_not_replace_an_open_proposal(
    tried: UnconfirmedPins,
) -> None:
    """Another backup may hold that; stamped earlier it shows that the named one was heard of."""
    tried.adopt(a_key(), a_pin("s7", epoch=1, stamp_ms=7, expires_at=NOW + 9_000), B, NOW)
    stands = tried.get(a_key(), NOW)
    assert stands is not None
    assert (stands.backend, stands.stamp_ms) == ("s1", 6)
    tried.adopt(a_key(), a_pin("s7", epoch=1, stamp_ms=9, expires_at=NOW + 9_000), B, NOW)
    assert tried.get(a_key(), NOW) == stands


@pytest.mark.parametrize(("backup", "stays"), [(B, "s8"), (C, "s7")])
def test_only_the_backup_that_reported_a_pin_may_replace_it(
    tried: UnconfirmedPins, backup: PeerBoot, stays: str
) -> None:
    tried.record_answer(1, Verdict.EXISTS)
    tried.adopt(a_key(), a_pin("s7", epoch=1, stamp_ms=7, expires_at=NOW + 9_000), B, NOW)
    tried.adopt(a_key(), a_pin("s8", epoch=1, stamp_ms=7, expires_at=NOW + 9_000), backup, NOW)
    left = tried.get(a_key(), NOW)
    assert left is not None
    assert (left.backend, left.stamp_ms) == (stays, 6)


def test_a_proposal_is_forgotten_once_all_possible_holders_are_given_up(
    tried: UnconfirmedPins,
) -> None:
    tried.record_answer(1, Verdict.DONE)
    tried.adopt(a_key(), PIN, C, NOW)
    assert tried.possible_holders(a_key()) == {B, C}
    tried.record_gone(a_key(), C)
    assert tried.possible_holders(a_key()) == {B}
    assert tried.get(a_key(), NOW) == PIN
    tried.record_gone(a_key(), B)
    assert tried.get(a_key(), NOW) is None


def test_a_majority_proposal_is_not_settled_by_a_minority_pin(store: DictStore) -> None:
    name = NodeName("me")
    replica = Replica(store, LocalNode(name))
    tried = UnconfirmedPins(replica)
    tried.record_proposal(a_key(), a_pin("s1", rank=Rank.MINORITY), 1, B, NOW)
    tried.record_proposal(a_key(), a_pin("s1"), 2, B, NOW)
    store[a_key()] = a_pin("s2", rank=Rank.MINORITY)
    assert tried.get(a_key(), NOW) == a_pin("s1")


def test_too_many_requests_without_an_answer_are_not_all_remembered(tried: UnconfirmedPins) -> None:
    """Who was asked first may hold it for all that is known, whatever the others say."""
    for request in range(2, 2 + UNANSWERED_MAX):
        tried.record_proposal(a_key(), PIN, request, C, NOW)
    tried.record_answer(1, Verdict.FENCED)
    tried.record_answer(1 + UNANSWERED_MAX, Verdict.EXISTS)
    assert tried.possible_holders(a_key()) == {B}
    assert tried.get(a_key(), NOW) == PIN
    tried.record_gone(a_key(), B)
    assert len(tried) == 0


def test_it_is_forgotten_after_a_while(tried: UnconfirmedPins) -> None:
    assert tried.get(a_key(), NOW + UNCONFIRMED_TTL_S) is None
    tried.record_proposal(a_key(1), PIN, 3, B, NOW)
    tried.record_proposal(a_key(2), PIN, 4, B, NOW + UNCONFIRMED_TTL_S)
    assert len(tried) == 1
    tried.record_answer(3, Verdict.DONE)
    assert len(tried) == 1


def test_the_oldest_is_forgotten_when_there_are_too_many(
    tried: UnconfirmedPins, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unconfirmed, "UNCONFIRMED_MAX", 2)
    tried.record_proposal(a_key(2), PIN, 2, B, NOW)
    tried.record_proposal(a_key(3), PIN, 3, B, NOW)
    assert tried.get(a_key(), NOW) is None
    assert tried.get(a_key(2), NOW) == PIN


def test_a_pin_of_a_later_epoch_replaces_a_proposal_and_its_requests(tried) -> None:
    later = a_pin("s7", epoch=2)
    tried.adopt(a_key(), later, C, NOW)
    tried.record_answer(1, Verdict.DONE)
    assert tried.get(a_key(), NOW) == later
    assert tried.possible_holders(a_key()) == {C}


@pytest.mark.parametrize(("verdict", "epoch"), [(None, 1), (Verdict.DONE, 1), (Verdict.FENCED, 0)])
def test_a_backup_cannot_replace_its_pin_if_that_may_be_held_or_is_newer(tried, verdict, epoch):
    tried.adopt(a_key(), PIN, C, NOW)
    if verdict is not None:
        tried.record_answer(1, verdict)
    tried.adopt(a_key(), a_pin("s8", epoch=epoch), C, NOW)
    assert tried.get(a_key(), NOW).backend == "s1"


def test_a_backup_that_is_given_up_has_refused_all_its_requests(tried: UnconfirmedPins) -> None:
    tried.record_proposal(a_key(), PIN, 2, B, NOW)
    tried.record_gone(a_key(), B)
    assert tried.possible_holders(a_key()) == set()
    tried.record_not_held(a_key(), B, upto=3)  # A late answer is harmless.
    assert len(tried) == 0


def test_a_proposal_is_forgotten_when_its_pin_expires(tried: UnconfirmedPins) -> None:
    tried.record_proposal(a_key(2), a_pin(expires_at=NOW + 1), 2, B, NOW)
    assert tried.get(a_key(2), NOW + 1) is None
