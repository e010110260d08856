import trio
from trio.testing import MockClock

from meshlb.testbed.clients import ClientSession, RequestPacer, pick_other_node


def test_a_session_can_be_keyed_by_a_header() -> None:
    session = ClientSession(fields={"X-Session": "7"})
    assert session.header_fields == {"X-Session": "7"}


def test_a_session_is_keyed_by_the_cookie_that_it_was_given() -> None:
    session = ClientSession()
    assert session.header_fields == {}
    session.jar.update(["SID=7; Path=/", "theme=dark"], now=0)
    assert session.header_fields == {"Cookie": "SID=7; theme=dark"}


def test_a_client_that_was_cut_off_tries_another_node_if_there_is_one() -> None:
    assert {pick_other_node(["lb-1", "lb-2"], "lb-1") for _ in range(20)} == {"lb-2"}
    assert pick_other_node(["lb-1"], "lb-1") == "lb-1"


async def test_turns_are_evenly_spaced_and_none_is_made_up_for(autojump_clock: MockClock) -> None:
    pace = RequestPacer(rate=10)
    began_at = trio.current_time()
    turns = []

    async def take() -> None:
        await pace.acquire()
        turns.append(round(trio.current_time() - began_at, 3))

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(take)
    await trio.sleep(4.8)
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            nursery.start_soon(take)
    assert turns == [0.0, 0.1, 0.2, 5.0, 5.1]
