"""Requests of one Redis client that are under way together, in any order of answers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.redis.clients.pipeline import (
    COMBINED_MIN,
    READS_IN_FLIGHT_MAX,
    REQUESTS_MAX,
    PendingReply,
    Pipeline,
)
from meshlb.redis.keys.changes import CommandPlan, KeyOutcome, KeyStep

PLANS = st.builds(
    lambda key, may_overlap: CommandPlan(
        [KeyStep(key, lambda document, now_ms: KeyOutcome(document, None))],
        may_run_concurrently=may_overlap,
    ),
    st.sampled_from([b"a", b"b"]),
    st.booleans(),
)


@given(st.lists(PLANS, max_size=2 * READS_IN_FLIGHT_MAX), st.data())
def test_replies_have_the_order_of_requests_and_changes_that_of_their_client(
    plans: list[CommandPlan], data: st.DataObject
) -> None:
    pipeline, written = Pipeline(), b""
    open_groups = list[list[tuple[int, PendingReply]]]()
    begun = 0
    coming = list(plans)
    while coming or pipeline:
        for _ in range(data.draw(st.integers(not pipeline, max(1, len(coming))))):
            if coming and pipeline.has_capacity:
                pipeline.add(coming.pop(0))
        while places := pipeline.start_next():
            assert [place.plan for place in places] == plans[begun : begun + len(places)]
            open_groups.append(list(enumerate(places, begun)))
            begun += len(places)
            assert len(open_groups) == 1
        assert 0 < len(pipeline) <= REQUESTS_MAX
        for number, place in open_groups.pop(data.draw(st.integers(0, len(open_groups) - 1))):
            pipeline.set_reply(place, bytes([number]))
        assert pipeline.is_idle == (not open_groups)
        replies, work = pipeline.pop_ready()
        written += replies
        assert work is None
    assert written == bytes(range(len(plans)))


def plan(word: str) -> CommandPlan:
    """A read of the key with this name, or with a capital letter a change."""
    key = word.lower().encode()
    step = KeyStep(key, lambda document, now_ms: KeyOutcome(document, None))
    return CommandPlan([step], may_run_concurrently=word.islower())


@pytest.mark.parametrize(
    ("requests", "together"),
    [
        ("A", 1),
        ("AaAab", 4),  # About one key.
        ("AB", 1),  # One after the other is as quick.
        ("AaABb", 3),
        ("ABC", 3),
        ("AbAbA", 5),
        ("ABCabc", 3),  # Reads need no commit.
        ("ABaCabc", 4),
        ("abC", 1),
        ("abcA", 3),
        ("a" * (READS_IN_FLIGHT_MAX + 1), READS_IN_FLIGHT_MAX),
    ],
)
def test_requests_that_would_wait_for_each_other_are_one(requests: str, together: int) -> None:
    pipeline = Pipeline()
    for word in requests:
        pipeline.add(plan(word))
    assert len(pipeline.start_next()) == together
    assert not pipeline.start_next()


def test_what_a_task_has_to_do_is_done_before_anything_else_begins() -> None:
    async def work() -> bytes:
        return b""

    pipeline = Pipeline()
    for word in "Ab":
        pipeline.add(plan(word))
    (place,) = pipeline.start_next()
    pipeline.set_reply(place, work)
    assert not pipeline.start_next()
    assert pipeline.pop_ready() == (b"", work)
    assert len(pipeline.start_next()) == 1


def test_a_client_has_so_many_requests_under_way_and_no_more() -> None:
    pipeline = Pipeline()
    while pipeline.has_capacity:
        pipeline.add(plan("ABC"[len(pipeline) % COMBINED_MIN]))
    assert len(pipeline) == len(pipeline.start_next()) == REQUESTS_MAX
