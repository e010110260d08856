"""An HTTP/2 client whose requests take the fast path."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from meshlb.core.protocols.http2.session import Http2Session
from meshlb.proxy.http2.connection import SPARE_WINDOW_BYTES, STREAMS_MAX
from tests.runtime.proxy.http2_client import Http2Client
from tests.runtime.proxy.known import Known, known
from tests.runtime.proxy.messages import ok
from tests.runtime.proxy.rig import eventually

UNUSUAL = ("proxy", "x")
"""A field that leaves a request to Python, and is not forwarded."""


class Browser:
    """A client of HTTP/2 whose session the data plane knows."""

    def __init__(self, known: Known, client: Http2Client) -> None:
        self.known, self.client = known, client
        self.rig, self.backend = known.rig, known.backend
        self.cookie = ("cookie", known.cookie.decode())

    @property
    def session(self) -> Http2Session:
        (session,) = [each.session for each in self.rig.downstreams if hasattr(each, "session")]
        return session

    async def ask(self, path: str = "/") -> int:
        """Send an ordinary request, and wait until the backend has it."""
        stream = await self.client.ask("GET", path, self.cookie)
        await self.backend.message()
        assert self.session.lent_streams == 1, "expected the request on the fast path"
        return stream

    async def begin_upload(self, size: int) -> int:
        length = ("content-length", str(size))
        stream = await self.client.ask("POST", "/", self.cookie, length, ends=False)
        await self.backend.head()
        assert self.session.lent_streams == 1, "expected the request on the fast path"
        return stream

    async def goes_on(self, *, reconnects: bool = False) -> None:
        """Check that nothing is left of earlier requests, and that another one is answered."""
        await eventually(lambda: self.session.is_idle)
        assert self.session._spare_window_bytes == SPARE_WINDOW_BYTES
        stream = await self.client.ask("GET", "/", self.cookie)
        backend = await self.rig.accept() if reconnects else self.backend
        await backend.message()
        await backend.say(ok(b"next"))
        assert (await self.client.answer(stream)).body == b"next"


@asynccontextmanager
async def browser_of(folder: Path, listener: str = "", **options: int) -> AsyncIterator[Browser]:
    async with known(folder, listener=f"http2 = true\n{listener}") as session:
        client = await Http2Client.at(session.rig, **options)
        await client.until(lambda: client.h2.remote_settings.max_concurrent_streams == STREAMS_MAX)
        yield Browser(session, client)
