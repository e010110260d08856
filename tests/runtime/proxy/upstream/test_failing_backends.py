"""Health by traffic: a backend that fails clients rests, whichever way they came."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import trio

from meshlb.model import BackendState
from tests.runtime.proxy.messages import get, head, ok, ok_chunked
from tests.runtime.proxy.rig import Rig, eventually, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.wire import Wire

QUIET = 'interval = "10m"\ntimeout = "1m"\n'
PATIENT = QUIET + 'failures = 3\nrest = "1s"'
BROKEN = head(b"HTTP/1.1 500 Internal Server Error", b"Content-Length: 0")
HALVES = [b"HTTP/1.1 200", b"nonsense\r\n\r\n", ok(b"half")[:-2]]


pytestmark = pytest.mark.usefixtures("either_way")


class Moody:
    """A backend that gives each request the `answer` of the moment; half of one is the last."""

    def __init__(self, rig: Rig, name: str) -> None:
        self.answer = ok()
        self.heard = 0
        self._rig = rig
        self._name = name
        rig.nursery.start_soon(self._run)

    async def _run(self) -> None:
        while True:
            try:
                wire = await self._rig.accept(self._name)
            except trio.ClosedResourceError:
                return
            self._rig.nursery.start_soon(self._serve, wire)

    async def _serve(self, wire: Wire) -> None:
        with suppress(AssertionError, trio.BrokenResourceError, trio.ClosedResourceError):
            while True:
                await wire.message()
                self.heard += 1
                await wire.say(self.answer)
                if self.answer in HALVES:
                    await wire.close()


class Client:
    """Comes back by its cookie; a new connection each time."""

    def __init__(self, rig: Rig) -> None:
        self._rig = rig
        self._cookie = b""

    async def ask(self) -> bytes:
        """What has come."""
        fields = [b"Connection: close", self._cookie]
        wire = await self._rig.exchange(get(b"/", *filter(None, fields)))
        answer = await wire.head()
        for line in answer.all("set-cookie"):
            self._cookie = b"Cookie: " + line.partition(b";")[0]
        await wire.gone()
        return answer.line


def state(rig: Rig, name: str = "s1") -> BackendState:
    return rig.backend(name).state


@asynccontextmanager
async def moody(
    directory: Path, health: str = PATIENT, **more: Mapping[str, str]
) -> AsyncIterator[tuple[Rig, list[Moody]]]:
    async with scripted(directory, "s1", "s2", sticky=BY_COOKIE, health=health, **more) as rig:
        yield rig, [Moody(rig, "s1"), Moody(rig, "s2")]


async def known(rig: Rig) -> Client:
    """A client whose session this process knows; backends get them in turn."""
    client = Client(rig)
    for _ in range(2):
        assert await client.ask() == b"HTTP/1.1 200 OK"
    return client


async def test_a_backend_that_fails_in_a_row_rests_and_then_has_its_sessions_again(tmp_path):
    async with moody(tmp_path) as (rig, (s1, s2)):
        first, _, other = await known(rig), await known(rig), await known(rig)
        s1.answer = BROKEN
        for _ in range(3):
            assert state(rig) is BackendState.UP
            assert await first.ask() == b"HTTP/1.1 500 Internal Server Error"
        assert state(rig) is BackendState.DOWN
        assert "3 failed requests in a row" in rig.backend().reason
        # Who comes meanwhile gets another backend, and stays there.
        assert await first.ask() == b"HTTP/1.1 200 OK"
        s1.answer = ok()
        await eventually(lambda: state(rig) is BackendState.UP)
        assert not rig.backend().reason
        before = s1.heard, s2.heard
        await first.ask()
        await other.ask()  # Nobody has moved this one.
        assert (s1.heard, s2.heard) == (before[0] + 1, before[1] + 1)


async def test_a_rest_ends_when_the_pool_has_no_other_backend(tmp_path):
    health = 'interval = "50ms"\ntimeout = "1m"\nfailures = 3\nrest = "1h"'
    async with moody(tmp_path, health) as (rig, (s1, _)):
        client = await known(rig)
        s1.answer = BROKEN
        while state(rig) is BackendState.UP:
            await client.ask()
        assert not rig.plane.backend_watch.prober.fails_probes(rig.backend())
        rig.origins["s2"].close()
        await eventually(lambda: state(rig) is BackendState.UP)


async def test_one_good_answer_ends_the_row(tmp_path):
    async with moody(tmp_path) as (rig, (s1, _)):
        client = await known(rig)
        for s1.answer in (BROKEN, BROKEN, ok(), BROKEN, BROKEN, ok_chunked(b"well"), BROKEN):
            await client.ask()
        await client.ask()
        assert state(rig) is BackendState.UP
        await client.ask()
        assert state(rig) is BackendState.DOWN


@pytest.mark.parametrize("status", [b"404 Not Found", b"501 Not Implemented", b"429 Too Many"])
async def test_who_refuses_a_request_can_serve(tmp_path, status):
    async with moody(tmp_path) as (rig, (s1, _)):
        client = await known(rig)
        s1.answer = head(b"HTTP/1.1 " + status, b"Content-Length: 0")
        for _ in range(5):
            await client.ask()
        assert state(rig) is BackendState.UP


async def test_half_of_the_backends_go_on_whatever_they_answer(tmp_path):
    async with moody(tmp_path) as (rig, backends):
        clients = [await known(rig), await known(rig)]
        for backend, client in zip(backends, clients, strict=True):
            backend.answer = BROKEN
            for _ in range(3):
                await client.ask()
        assert state(rig, "s1") is BackendState.DOWN
        assert state(rig, "s2") is BackendState.UP
        await eventually(lambda: state(rig) is BackendState.UP)
        for _ in range(3):
            await clients[1].ask()
        assert state(rig, "s2") is BackendState.DOWN


@pytest.mark.parametrize(("more", "expected"), [("", "down"), ("\nsticky = false", "up")])
async def test_a_backup_takes_over_from_one_that_fails_unless_it_only_says_sorry(
    tmp_path, more, expected
):
    async with moody(tmp_path, own={"s2": f"backup = true{more}"}) as (rig, (s1, _)):
        client = await known(rig)
        s1.answer = BROKEN
        for _ in range(3):
            await client.ask()
        assert state(rig) == expected


async def test_without_the_option_probes_alone_decide(tmp_path):
    async with moody(tmp_path, QUIET) as (rig, (s1, _)):
        client = await known(rig)
        s1.answer = BROKEN
        for _ in range(20):
            await client.ask()
        assert state(rig) is BackendState.UP


@pytest.mark.parametrize("answer", HALVES)
async def test_an_answer_that_is_not_whole_is_a_failure(tmp_path, answer):
    async with moody(tmp_path) as (rig, (s1, _)):
        client = await known(rig)
        s1.answer = answer
        for _ in range(3):
            await client.ask()
        assert state(rig) is BackendState.DOWN


async def test_a_failure_counts_though_its_client_has_heard_enough(tmp_path):
    async with scripted(tmp_path, "s1", "s2", health=PATIENT) as rig:
        for turn in range(5):
            client = await rig.exchange(get())
            backend = await rig.accept_request("s2" if turn % 2 else "s1")
            await backend.say(head(b"HTTP/1.1 500 Broken", b"Content-Length: 9") + b"half")
            await client.until(b"half")
            await client.close()
            await backend.gone()
        assert state(rig, "s1") is BackendState.DOWN


async def test_a_client_that_leaves_is_not_the_fault_of_its_backend(tmp_path):
    async with scripted(tmp_path, "s1", "s2", health=PATIENT) as rig:
        for turn in range(10):
            client = await rig.exchange(get())
            backend = await rig.accept_request("s2" if turn % 2 else "s1")
            await client.close()
            await backend.gone()
        assert state(rig, "s1") is state(rig, "s2") is BackendState.UP
