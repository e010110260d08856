"""A client whose session a data plane knows, so that its requests go by the fast path."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from meshlb.counters import QueueCounters
from meshlb.proxy.http1.connection import ConnectionPhase
from meshlb.proxy.plans.steps import Count
from tests.runtime.proxy.messages import get, ok, post
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.wire import Wire


def counted(rig: Rig, what: Count) -> int:
    """What the C code has counted at the first listener, since the counters were last read."""
    return rig.plane.stream_listeners[0].context.cache.decisions.counts[what]


class Known:
    """A client whose session this process knows, and the backend's end of its connection."""

    def __init__(self, rig: Rig, client: Wire, backend: Wire, cookie: bytes) -> None:
        self.rig = rig
        self.client = client
        self.backend = backend
        self.cookie = cookie

    def asks(self, path: bytes = b"/", *fields: bytes) -> bytes:
        return get(path, b"Cookie: " + self.cookie, *fields)

    async def ask(self, path: bytes = b"/", *fields: bytes) -> None:
        """A usual request, until the backend has it."""
        before = self.followed
        await self.client.say(self.asks(path, *fields))
        assert (await self.backend.message()).line == b"GET %b HTTP/1.1" % path
        assert self.followed == before + 1

    async def begin_upload(self, begun: bytes) -> None:
        """A request with a body of five bytes, until the backend has its head and `begun`."""
        request = post(b"hello", b"Cookie: " + self.cookie)
        await self.client.say(request.removesuffix(b"hello") + begun)
        assert (await self.backend.head())["content-length"] == b"5"
        await self.backend.hear(begun)
        assert self.phase is ConnectionPhase.FAST

    async def answered(self, body: bytes = b"ok") -> None:
        """The backend answers, and all is as before."""
        await self.backend.answer(self.client, body)

    async def exchange(self, path: bytes = b"/", *fields: bytes) -> None:
        """A usual request, and its answer."""
        await self.ask(path, *fields)
        await self.answered()

    @property
    def followed(self) -> int:
        return counted(self.rig, Count.PINS_HIT)

    @property
    def queue(self) -> QueueCounters:
        capacity = self.rig.backend().capacity
        assert capacity is not None
        return capacity.counters

    @property
    def phase(self) -> ConnectionPhase:
        return self.rig.downstreams[0].phase


@asynccontextmanager
async def known(
    directory: Path, *names: str, sticky: str = BY_COOKIE, **settings: str
) -> AsyncIterator[Known]:
    async with scripted(directory, *names, sticky=sticky, **settings) as rig:
        client, backend = await rig.asked(get())
        await backend.say(ok())
        lines = (await client.message()).all("set-cookie")
        session = Known(rig, client, backend, b"; ".join(line.partition(b";")[0] for line in lines))
        await client.ask(backend, session.asks())
        await session.answered()
        yield session
