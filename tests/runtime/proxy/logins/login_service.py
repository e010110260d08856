"""A rig whose route asks a login service that the test plays."""

import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.runtime.proxy.rig import Rig, scripted
from tests.runtime.proxy.wire import Message, Origin, Wire

USERS = "ali:$apr1$meshlb$4bntcJsmdYlpfYassdZUb0\n"

ASKS = """http2 = true
headers = {{ remove_request = ["X-Secret"] }}
[[listener.routes]]
path = "/app"
pool = "app"
headers = {{ set_response = {{ "Cache-Control" = "max-age=60" }} }}
strip_prefix = "/app"
auth = {{ pool = "login", path = "/verify?a", fields = ["X-User=X-Name", "X-Groups"]{more} }}
"""
LOGIN = """interval = "10m"
timeout = "1m"
[pool.login]
{sticky}
[pool.login.health]
interval = "10m"
timeout = "1m"
[[pool.login.backend]]
name = "l1"
address = "127.0.0.1:{port}"
"""


def basic(credentials: str) -> bytes:
    return b"Authorization: Basic " + base64.b64encode(credentials.encode())


ALI = basic("ali:open sesame")


@asynccontextmanager
async def asking(folder, more: str = "", sticky: str = "", asks: str = ASKS) -> AsyncIterator[Rig]:
    service = Origin()
    health = LOGIN.format(port=service.port, sticky=sticky)
    async with scripted(folder, listener=asks.format(more=more), health=health) as rig:
        rig.origins["l1"] = service
        yield rig


async def asked(rig: Rig, request: bytes) -> tuple[Wire, Wire, Message]:
    """A client that has said `request`, and the service that has heard of it."""
    client = await rig.exchange(request)
    service = await rig.accept("l1")
    return client, service, await service.message()
