import pytest
import trio

from meshlb.demo.shop import BASKET_MAX, ShopSessions
from tests.fakes.values import ValuesInMemory
from tests.peers.harness.ports import free_port
from tests.runtime.redis.kit import serving


async def test_a_session_keeps_its_name_and_what_was_put_into_the_basket() -> None:
    async with serving(values=ValuesInMemory()) as node:
        opened = await ShopSessions([str(node)]).open("abc")
        assert opened is not None
        await ShopSessions([str(node)]).put("abc", "tea")
        found = await ShopSessions([str(node)]).open("abc")
    assert found is not None
    assert (found.name, found.basket) == (opened.name, ("tea",))


async def test_things_that_are_put_at_the_same_time_all_arrive() -> None:
    async with serving(values=ValuesInMemory()) as node:
        sessions = ShopSessions([str(node)])
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(sessions.put, "abc", "tea")
        found = await sessions.open("abc")
    assert found is not None
    assert len(found.basket) == 8


@pytest.mark.parametrize("is_dead_first", [True, False])
async def test_a_dead_node_is_passed_over(is_dead_first: bool) -> None:
    async with serving(values=ValuesInMemory()) as node:
        nodes = [f"127.0.0.1:{free_port()}", str(node)]
        sessions = ShopSessions(nodes if is_dead_first else nodes[::-1])
        assert await sessions.put("abc", "tea") is not None


async def test_without_any_node_there_is_no_session_and_no_error() -> None:
    sessions = ShopSessions([f"127.0.0.1:{free_port()}"])
    assert await sessions.open("abc") is None
    assert await sessions.put("abc", "tea") is None


async def test_a_full_basket_makes_room() -> None:
    async with serving(values=ValuesInMemory()) as node:
        sessions = ShopSessions([str(node)])
        for _ in range(BASKET_MAX):
            await sessions.put("abc", "tea")
        last = await sessions.put("abc", "honey")
    assert last is not None
    assert (len(last.basket), last.basket[-1]) == (BASKET_MAX, "honey")
