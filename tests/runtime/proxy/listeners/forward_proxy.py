"""A rig that is a forward proxy, with its name servers, destinations and parents."""

import base64
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from tests.runtime.proxy.messages import head
from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.wire import Origin, Wire

ESTABLISHED = b"HTTP/1.1 200 Connection established\r\n\r\n"
ONE, TWO = "127.0.0.2", "127.0.0.3"
SAME_CODE_AS_ONE = "127.1.0.2"
"""An address whose short name in pins (`code_of`) collides with that of `ONE`."""
ALLOW = '["*.test:PORT", "127.0.0.0/8:PORT"]'


class Names(trio.abc.HostnameResolver):
    """The name servers of a test. A name has one answer after the other; the last one stays."""

    def __init__(self) -> None:
        self.answers: dict[str, list[list[str]]] = {}
        self.asked: list[str] = []

    async def getaddrinfo(self, host: Any, port: Any, *_: object, **__: object) -> Any:
        name = host if isinstance(host, str) else host.decode()
        self.asked.append(name)
        answers = self.answers.get(name)
        if not answers:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        answer = answers.pop(0) if len(answers) > 1 else answers[0]
        return [
            (
                socket.AF_INET6 if ":" in ip else socket.AF_INET,
                socket.SOCK_STREAM,
                socket.IPPROTO_TCP,
                "",
                (ip, port),
            )
            for ip in answer
        ]

    async def getnameinfo(self, *_: object) -> Any:
        raise AssertionError("nobody asks for names")


@asynccontextmanager
async def forwarding(folder, names: Names, allow: str, *, options: str = "") -> AsyncIterator[Rig]:
    """A forward proxy with `allow`, in which `PORT` is that of the destination."""
    trio.socket.set_custom_hostname_resolver(names)
    destination = Origin()
    allow = allow.replace("PORT", str(destination.port))
    listener = f'allow = {allow}\naccess_log = "access.log"\n{options}'
    async with scripted(folder, protocol="forward", listener=listener) as rig:
        rig.origins["there"] = destination
        yield rig


def port_of(rig: Rig) -> int:
    return rig.origins["there"].port


def connect(rig: Rig, host: str, *fields: bytes) -> bytes:
    return head(b"CONNECT %b:%d HTTP/1.1" % (host.encode(), port_of(rig)), *fields)


async def refused(rig: Rig, request: bytes) -> int:
    """The status with which the proxy refuses `request`; nobody else has heard of it."""
    answer = await rig.response_to(request)
    await rig.origins["there"].nobody()
    return answer.status


async def tunnel(rig: Rig, request: bytes) -> tuple[Wire, Wire]:
    client = await rig.exchange(request)
    await client.hear(ESTABLISHED)
    return client, await rig.accept("there", talks=False)


def basic(credentials: bytes) -> bytes:
    return b"Proxy-Authorization: Basic " + base64.b64encode(credentials)


class Service:
    """`a.test`, at which a client is pinned to `ONE`."""

    def __init__(self, rig: Rig, names: Names) -> None:
        self.rig, self.names = rig, names

    async def expect(self, ip: str, *, dns: list[str]) -> None:
        self.names.answers["a.test"] = [dns] if dns else []
        client = await self.rig.exchange(connect(self.rig, "a.test"))
        await client.hear(ESTABLISHED)
        await (await self.rig.accept(ip, talks=False)).close()
        await client.close()

    def skip(self, seconds: float) -> None:
        self.rig.table._ahead_s += seconds


@asynccontextmanager
async def pinned(folder):
    names = Names()
    async with forwarding(folder, names, ALLOW) as rig:
        rig.origins |= {ip: Origin(ip, port_of(rig)) for ip in (ONE, TWO, SAME_CODE_AS_ONE)}
        service = Service(rig, names)
        await service.expect(ONE, dns=[ONE])
        yield service


@asynccontextmanager
async def with_parents(folder, *, host="127.0.0.1", of_first="", options=""):
    names, first, second = Names(), Origin(), Origin()
    names.answers = {name: [["127.0.0.1"]] for name in ("a.test", "near.test")}
    (folder / "login").write_text("node:word\n")
    options += f"""
    parents = [
        {{ url = "http://{host}:{first.port}", credentials_file = "login" {of_first} }},
        {{ url = "http://127.0.0.1:{second.port}" }},
    ]"""
    async with forwarding(folder, names, ALLOW, options=options) as rig:
        rig.origins |= {"first": first, "second": second}
        yield rig
