"""Who is next in a queue, and what that does for an overloaded server."""

from collections import deque

import pytest

from meshlb.core.load.adaptive_queue import (
    LIFO_PICKS_MAX,
    LIFO_PICKS_PER_LOSS,
    LONG_WAIT_S,
    AdaptiveQueue,
)


def queue_of(count: int) -> AdaptiveQueue[int]:
    queue: AdaptiveQueue[int] = AdaptiveQueue()
    for client in range(count):
        queue.join(client, 0.0)
    return queue


def take(queue: AdaptiveQueue[int], count: int, now: float) -> list[int]:
    taken = []
    for _ in range(count):
        taken.append(queue.choose(now))
        queue.leave(taken[-1])
    return taken


def test_a_short_queue_is_served_in_the_order_of_arrival_even_if_clients_leave() -> None:
    queue = queue_of(4)
    queue.note_loss()
    assert take(queue, 4, LONG_WAIT_S / 2) == [0, 1, 2, 3]


def test_a_long_queue_takes_the_newest_and_the_oldest_in_turn() -> None:
    assert take(queue_of(5), 5, LONG_WAIT_S) == [4, 0, 3, 1, 2]


@pytest.mark.parametrize(("losses", "turns"), [(1, LIFO_PICKS_PER_LOSS), (1_000, LIFO_PICKS_MAX)])
def test_clients_that_give_up_turn_a_limited_number_of_turns_over_to_the_newest(
    losses: int, turns: int
) -> None:
    queue = queue_of(100)
    for _ in range(losses):
        queue.note_loss()
    assert take(queue, turns + 1, LONG_WAIT_S) == [*range(99, 99 - turns, -1), 0]


def test_preferred_clients_get_most_turns_but_not_all() -> None:
    queue = queue_of(3)
    for client in range(10, 16):
        queue.join(client, 0.0, is_preferred=True)
    assert take(queue, 9, 0.0) == [10, 11, 12, 0, 13, 14, 15, 1, 2]


def test_no_client_is_hopeless_until_several_have_given_up() -> None:
    """A client is hopeless if it has waited so long that the queue sheds it."""
    queue = queue_of(3)
    queue.note_loss()
    assert queue.next_to_shed(1.0, 3_600.0) is None
    for _ in range(3):
        queue.note_loss()
    assert (queue.next_to_shed(1.0, 0.5), queue.next_to_shed(1.0, 1.0)) == (None, 0)


@pytest.mark.parametrize("factor", [1.1, 1.5, 3, 10])
@pytest.mark.parametrize("patience_s", [0.5, 3.0])
def test_an_overloaded_server_spends_most_turns_on_clients_that_stay(
    factor: float, patience_s: float
) -> None:
    turns_per_s, needed_s, seconds = 100, 0.1, 60
    queue: AdaptiveQueue[float] = AdaptiveQueue()
    arrivals: deque[float] = deque()
    arrived = served = 0
    for turn in range(seconds * turns_per_s):
        now = turn / turns_per_s
        while (at := arrived / (factor * turns_per_s)) <= now:
            arrived += 1
            arrivals.append(at)
            queue.join(at, now)
        while arrivals[0] + patience_s <= now:
            if queue.leave(arrivals.popleft()) is not None:
                queue.note_loss()
        client = queue.choose(now)
        queue.leave(client)
        if now + needed_s < client + patience_s:
            served += 1
        else:
            queue.note_loss()
    assert served >= 0.85 * seconds * turns_per_s
