"""Authorities, and clients that present their certificates to a rig."""

import ssl
from pathlib import Path

import trio

from tests.fakes.certificates import Authority, Files
from tests.runtime.proxy.rig import Rig
from tests.runtime.proxy.tls import NAME, TlsEnd, TlsSite, pair
from tests.runtime.proxy.wire import Wire


class Pki(TlsSite):
    """A listener's certificate, and two authorities of clients."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.files = self.authority.sign(NAME, names=(NAME, "a.test", "b.test", "open.test"))
        self.one, self.other = Authority(folder, "one"), Authority(folder, "other")
        self.ann, self.bob, self.eve = (
            self.one.sign("ann"),
            self.one.sign("bob"),
            self.other.sign("eve"),
        )

    def tls(self, more: str = "") -> str:
        return f'tls = {{ {pair(self.files)}, client_ca = "{self.one.ca}"{more} }}\n'

    @property
    def optional(self) -> str:
        return self.tls(', client_verify = "optional"')

    def showing(self, files: Files | None, version: ssl.TLSVersion | None = None) -> ssl.SSLContext:
        context = self.trust(version=version)
        if files is not None:
            context.load_cert_chain(files.cert, files.key)
        return context


async def connect(
    rig: Rig, context: ssl.SSLContext, name: str = NAME, resuming: Wire | None = None
) -> Wire:
    tls = trio.SSLStream((await rig.client()).stream, context, server_hostname=name)
    if resuming is not None:
        tls.session = tls_of(resuming).session
    return Wire(TlsEnd(tls))


def tls_of(client: Wire):
    assert isinstance(client.stream, TlsEnd)
    return client.stream.tls


def request(path: str = "/", host: str = NAME, *lines: str) -> bytes:
    return "\r\n".join((f"GET {path} HTTP/1.1", f"Host: {host}", *lines, "\r\n")).encode()
