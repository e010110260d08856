from meshlb.core.pins.intents import (
    CLAIM_INTENT_S,
    CLAIMING,
    DISPUTED_INTENT_S,
    ISSUING,
    OWN_INTENTS_MAX,
    Intents,
    Method,
    Stage,
)
from meshlb.model import KeySource
from meshlb.wire.messages import Intent, Way

GROUP = ("app", KeySource.HEADER)
HERE, ELSEWHERE = Method(Way.PLACE, 1), Method(Way.PLACE, 2)


def test_a_claim_needs_an_intent_only_to_stop_a_peer() -> None:
    intents = Intents()
    assert intents.adopt(GROUP, CLAIMING, 0.0) is None
    intents.receive("b", Intent(*GROUP, *HERE))
    assert intents.adopt(GROUP, CLAIMING, 0.0) == Intent(*GROUP, Way.CLAIM, 0)
    assert intents.rivals(GROUP) == ["b"]


def test_an_intent_to_claim_outlasts_keys_that_could_be_placed() -> None:
    intents = Intents()
    intents.adopt(GROUP, HERE, 0.0)
    assert intents.adopt(GROUP, CLAIMING, 1.0) is not None
    assert intents.adopt(GROUP, HERE, 2.0) is None
    assert intents.drop_unused(CLAIM_INTENT_S) == []
    assert intents.review_at == 1.0 + CLAIM_INTENT_S
    assert intents.drop_unused(1.0 + CLAIM_INTENT_S) == [Intent(*GROUP, Way.NONE, 0)]
    assert intents.review_at == float("inf")


def test_a_node_without_clients_soon_gives_up_a_disputed_intent() -> None:
    intents = Intents()
    intents.adopt(GROUP, HERE, 0.0)
    (own,) = intents.begin_settling()
    intents.receive("b", Intent(*GROUP, *HERE))
    assert own.stage is Stage.SETTLING
    intents.receive("b", Intent(*GROUP, *ELSEWHERE))
    assert (own.stage, intents.begin_settling()) == (Stage.UNSETTLED, [])
    assert intents.review_at == DISPUTED_INTENT_S
    assert intents.drop_unused(intents.review_at) == [Intent(*GROUP, Way.NONE, 0)]


def test_further_groups_are_claimed() -> None:
    intents = Intents()
    for number in range(OWN_INTENTS_MAX + 5):
        intents.adopt((f"pool{number}", KeySource.APP_COOKIE), ISSUING, 0.0)
    assert len(intents.own) == OWN_INTENTS_MAX
