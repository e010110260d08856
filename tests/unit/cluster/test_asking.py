import trio
from trio.testing import wait_all_tasks_blocked

from meshlb.cluster.asking import Survey, Waiter


def test_answers_are_kept_only_while_their_question_is_open() -> None:
    survey = Survey[str]()
    survey.answers_to(1)["b"] = "early"
    with survey.collecting(1) as answers:
        survey.answers_to(1)["c"] = "in time"
    survey.answers_to(1)["d"] = "late"
    assert (answers, survey.pending) == ({"c": "in time"}, {})


async def test_a_pause_of_this_node_is_not_blamed_on_a_member(autojump_clock, nursery) -> None:
    waiter, answered = Waiter(), trio.Event()

    async def answer_after_the_pause() -> None:
        await wait_all_tasks_blocked()
        autojump_clock.jump(60)
        await trio.sleep(1)
        answered.set()
        waiter.wake()

    assert not await waiter.until(answered.is_set, timeout_s=5)
    nursery.start_soon(answer_after_the_pause)
    assert await waiter.until(answered.is_set, timeout_s=5)


async def test_a_wake_during_the_check_is_not_lost(autojump_clock) -> None:
    waiter, results = Waiter(), iter([False, True])
    with trio.fail_after(1):
        assert await waiter.until(lambda: waiter.wake() or next(results))
