import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx
import pytest
import trio
from trio_websocket import ConnectionClosed

from meshlb.demo.backend import HISTORY_MAX, OUTBOX_MAX, TEXT_CHARACTERS_MAX, VISITORS_MAX, ChatRoom
from meshlb.demo.client import open_chat
from meshlb.demo.shop import ShopSessions
from meshlb.testbed.clients import ClientSession
from tests.fakes.backends import NODES, SECURE_NODES, backends


class Visitor:
    """The client's end of a chat."""

    def __init__(self, socket: Any) -> None:
        self._socket = socket

    async def say(self, text: object) -> None:
        await self._socket.send_message(json.dumps({"text": text}))

    async def put(self, thing: str) -> None:
        await self._socket.send_message(json.dumps({"put": thing}))

    async def send(self, text: str) -> None:
        await self._socket.send_message(text)

    async def hear(self, kind: str) -> dict[str, Any]:
        """The next message of a type."""
        with trio.fail_after(60):
            while True:
                message: dict[str, Any] = json.loads(await self._socket.get_message())
                if message["type"] == kind:
                    return message


@asynccontextmanager
async def visit(address: str, name: str) -> AsyncIterator[Visitor]:
    async with open_chat(address, ClientSession({"visitor": name})) as socket:
        yield Visitor(socket)


async def test_the_page_names_its_visitor_and_needs_nothing_from_elsewhere() -> None:
    async with backends("s1") as found, httpx.AsyncClient(timeout=60) as client:
        response = await client.get(f"http://{found['s1']}/")
    assert response.cookies["visitor"].isalnum()
    assert "http://" not in response.text
    assert "https://" not in response.text


async def test_the_about_page_names_the_backend_and_the_node() -> None:
    async with backends("s1") as found, httpx.AsyncClient(timeout=60) as client:
        headers = {"x-forwarded-host": "localhost:8081"}
        about = (await client.get(f"http://{found['s1']}/about", headers=headers)).json()
        by_tls = {"x-forwarded-host": "localhost:8444", "x-forwarded-proto": "https"}
        secure = (await client.get(f"http://{found['s1']}/about", headers=by_tls)).json()
    assert (about["backend"], about["node"], about["nodes"]) == ("s1", "lb-2", NODES)
    assert (secure["node"], secure["nodes"]) == ("lb-2", SECURE_NODES)


async def test_a_returning_visitor_gets_its_message_history() -> None:
    async with backends("s1") as found:
        async with visit(found["s1"], "abc") as visitor:
            assert (await visitor.hear("welcome"))["remembered"] == 0
            for text in ("one", "two"):
                await visitor.say(text)
                await visitor.hear("message")
        async with visit(found["s1"], "abc") as visitor:
            welcome = await visitor.hear("welcome")
        async with visit(found["s1"], "somebody") as visitor:
            assert (await visitor.hear("welcome"))["remembered"] == 0
    assert welcome["remembered"] == 2
    assert [message["text"] for message in welcome["history"]] == ["one", "two"]


async def test_a_visitor_finds_its_basket_at_every_backend() -> None:
    async with backends("s1", "s2") as found:
        async with visit(found["s1"], "abc") as visitor:
            before = (await visitor.hear("welcome"))["session"]
            for thing in ("tea", "honey"):
                await visitor.put(thing)
                await visitor.hear("basket")
        async with visit(found["s2"], "abc") as visitor:
            after = (await visitor.hear("welcome"))["session"]
        async with visit(found["s2"], "somebody") as visitor:
            assert (await visitor.hear("welcome"))["session"]["basket"] == []
    assert before["basket"] == []
    assert after == {"name": before["name"], "basket": ["tea", "honey"]}


async def test_a_message_reaches_the_other_visitors() -> None:
    async with (
        backends("s1") as found,
        visit(found["s1"], "one") as one,
        visit(found["s1"], "two") as two,
    ):
        await two.hear("welcome")
        await one.say("hello")
        heard = await two.hear("message")
    assert (heard["who"], heard["text"]) == ("one", "hello")


async def test_a_long_text_is_cut() -> None:
    async with backends("s1") as found, visit(found["s1"], "one") as visitor:
        await visitor.say("x" * (TEXT_CHARACTERS_MAX + 1))
        assert len((await visitor.hear("message"))["text"]) == TEXT_CHARACTERS_MAX


@pytest.mark.parametrize("nonsense", ["", "{", "[]", "{}", '"text"', "3"])
async def test_a_malformed_message_closes_only_its_connection(nonsense: str) -> None:
    async with backends("s1") as found:
        async with visit(found["s1"], "one") as visitor:
            await visitor.send(nonsense)
            with pytest.raises(ConnectionClosed):
                await visitor.hear("message")
        async with visit(found["s1"], "one") as visitor:
            await visitor.hear("welcome")


def test_history_is_bounded() -> None:
    room = ChatRoom("s1", {}, ShopSessions([]))
    for number in range(HISTORY_MAX + 5):
        room.post("abc", str(number))
    assert len(room.history) == HISTORY_MAX
    assert room.message_counts == {"abc": HISTORY_MAX + 5}


def test_a_visitor_that_does_not_read_is_let_go() -> None:
    room = ChatRoom("s1", {}, ShopSessions([]))
    outbox, inbox = trio.open_memory_channel[dict[str, Any]](OUTBOX_MAX)
    room.outboxes.add(outbox)
    for number in range(OUTBOX_MAX):
        room.post("abc", str(number))
    assert room.outboxes == {outbox}
    room.post("abc", "one too many")
    assert room.outboxes == set()
    inbox.close()


def test_the_oldest_of_too_many_visitors_is_forgotten() -> None:
    room = ChatRoom("s1", {}, ShopSessions([]), {})
    for number in range(VISITORS_MAX + 1):
        room.post(str(number), "hello")
    assert ("0" in room.message_counts, "1" in room.message_counts) == (False, True)
