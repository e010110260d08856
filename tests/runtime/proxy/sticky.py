"""Sticky rules for a rig, and requests that carry their session keys."""

import time

from meshlb.core.affinity.cookies.cookie import CookieSealer, LbCookie
from meshlb.model import BackendName, KeySource, PoolName, SessionKey
from tests.runtime.proxy.messages import get
from tests.runtime.proxy.rig import COOKIE_SECRET, Rig, eventually
from tests.runtime.proxy.wire import Message, Wire

BY_COOKIE_20M = '[[pool.app.sticky]]\nby = "cookie"\nttl = "20m"'
BY_HEADER = '[[pool.app.sticky]]\nby = "header"\nname = "X-Key"'
BY_ADDRESS = '[[pool.app.sticky]]\nby = "source-ip"'
KEY = SessionKey(b"0123456789abcdef")
KEYED = b"X-Key: k"
BY_COOKIE = '[[pool.app.sticky]]\nby = "cookie"'


async def served(rig: Rig, name: str, *fields: bytes) -> tuple[Message, Message]:
    """A client's request goes to the backend `name`; what that one heard, and the response."""
    client = await rig.exchange(get(b"/", *fields, b"Connection: close"))
    backend = await rig.accept(name)
    request = await backend.message()
    response = await backend.answer(client, name.encode(), b"Connection: close")
    await client.ended()
    return request, response


def with_cookie(cookie: bytes) -> bytes:
    return b"Cookie: " + cookie


def sealed(
    *,
    backend: str = "s2",
    secret: bytes = COOKIE_SECRET,
    key: SessionKey = KEY,
    epoch: int = 0,
    made_s_ago: float = 0,
    used_s_ago: float = 0,
    pool: str = "app",
) -> bytes:
    """`MESHLB=` and what a node that knows `secret` would have sealed."""
    sealer = CookieSealer([secret], pool=PoolName(pool), name="MESHLB")
    now = time.time()
    cookie = LbCookie(
        key=key,
        backend=BackendName(backend),
        epoch=epoch,
        made_at=now - made_s_ago,
        refreshed_at=now - used_s_ago,
    )
    return b"MESHLB=" + sealer.seal(cookie, bytes(12))


async def stranded_client(rig: Rig, key: bytes = b"k") -> Wire:
    """A client whose session has begun at s1, which has stopped since."""
    client = await rig.exchange(get(b"/", b"X-Key: " + key))
    await (await rig.accept_request("s1")).answer(client)
    rig.origins["s1"].close()
    await rig.settled(clients=1, descriptors=1)
    return client


async def request_waits(rig: Rig, name: str = "s1") -> None:
    """Return once a request waits for a backend that refuses connections."""
    await eventually(lambda: rig.backend(name).outage.since < float("inf"))
    await eventually(lambda: rig.plane.stats.counters.connect_failures > 3)


def issued(rig: Rig) -> list[SessionKey]:
    return [key for key, pin in rig.table.pins.items() if pin.by is not KeySource.COOKIE]
