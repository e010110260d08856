"""A rig whose backend speaks TLS."""

import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import trio

from tests.fakes.certificates import Files
from tests.runtime.proxy.known import Known
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.sticky import BY_COOKIE
from tests.runtime.proxy.tls import NAME, TlsEnd, TlsSite
from tests.runtime.proxy.wire import Wire
from tests.tasks import running_tasks


def pool(site: TlsSite, **options: str) -> str:
    shown = {"ca": f'"{site.authority.ca}"', "server_name": f'"{NAME}"', **options}
    return f"tls = {{ {', '.join(f'{name} = {value}' for name, value in shown.items() if value)} }}"


def backend_context(files: Files, version: ssl.TLSVersion | None = None) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(files.cert, files.key)
    if version is not None:
        context.minimum_version = context.maximum_version = version
    return context


class Farm:
    """The backend of a rig: shakes hands with everybody, and hands over whoever asks."""

    def __init__(self, rig: Rig, context: ssl.SSLContext) -> None:
        self.rig = rig
        self.context = context
        self.resumed: list[bool] = []
        self._asking, self.asked = trio.open_memory_channel[Wire](100)

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                raw = await self.rig.accept()
                nursery.start_soon(self.greet, raw)

    async def greet(self, raw: Wire) -> None:
        tls = trio.SSLStream(raw.stream, self.context, server_side=True)
        try:
            await tls.do_handshake()
            self.resumed.append(bool(tls._ssl_object.session_reused))
            wire = Wire(TlsEnd(tls))
            wire._heard += await tls.receive_some()
        except trio.BrokenResourceError:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await raw.stream.send_all(tls._outgoing.read())  # trio drops the alert.
            return
        if wire._heard:
            await self._asking.send(wire)

    async def accept(self) -> Wire:
        return await self.asked.receive()

    async def accept_request(self) -> Wire:
        """Return the next connection, after reading a request from it."""
        backend = await self.accept()
        await backend.message()
        return backend


@asynccontextmanager
async def farm(
    directory: Path, site: TlsSite, *, context: ssl.SSLContext | None = None, **settings: str
) -> AsyncIterator[tuple[Rig, Farm]]:
    """A rig whose backend speaks TLS, and has been probed."""
    settings.setdefault("pool", pool(site))
    async with scripted(directory, may_listen=False, **settings) as rig:
        made = Farm(rig, context or backend_context(site.files))
        async with running_tasks(made.run):
            rig.may_listen.set()
            await rig.plane.accepting.wait()
            yield rig, made


@asynccontextmanager
async def known_over_tls(
    directory: Path, version: ssl.TLSVersion | None = None, more: str = ""
) -> AsyncIterator[tuple[Known, Farm]]:
    site = TlsSite(directory)
    context = backend_context(site.files, version)
    settings = {"sticky": BY_COOKIE, "pool": f"{pool(site)}\n{more}"}
    async with farm(directory, site, context=context, **settings) as (rig, backends):
        client = await rig.exchange(get())
        backend = await backends.accept_request()
        session = Known(rig, client, backend, (await backend.answer(client)).cookie)
        await client.ask(backend, session.asks())
        await session.answered()
        yield session, backends
