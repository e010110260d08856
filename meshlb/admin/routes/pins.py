"""The routes that list, explain and delete pins."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Literal
from urllib.parse import parse_qs

from meshlb.admin.call import LIMIT_DEFAULT, Call
from meshlb.admin.confirming import BY_ALL_NODES, ChangeQuery
from meshlb.admin.refusals import backend_named, bad_request, pool_named
from meshlb.admin.route import LIMITS, READ, STEER, Parameter, route
from meshlb.core.affinity.address_pins import FORWARD
from meshlb.errors import AdminError
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.net.sockets.tcp import is_ip
from meshlb.views import (
    Explanation,
    PinView,
)

KEY_CHARACTERS_MAX: Final = 4_096
"""The longest session key that a request may name."""


SESSION: Final = (
    Parameter("pool", str, "The pool of the session.", is_required=True),
    Parameter("key", str, "The session key as the client sends it, or its hash.", is_required=True),
)


@route(
    "GET",
    "/v1/pins",
    role=READ,
    query=[
        Parameter("pool", str, "Only the pins of this pool."),
        Parameter("backend", str, "Only those of this backend of the pool."),
        Parameter("limit", LIMITS, "The most pins to list; 100 by default."),
    ],
    errors={404: "unknown_pool unknown_backend"},
    in_lockdown=True,
)
async def _pins(call: Call) -> dict[Literal["pins"], Sequence[PinView]]:
    """List live pins."""
    pool = call.query.get("pool")
    backend = call.query.get("backend")
    if backend is not None and pool is None:
        raise bad_request("`backend` requires `pool`")
    limit = call.limit() or LIMIT_DEFAULT
    if pool == FORWARD and backend is not None and not is_ip(backend):
        raise bad_request(f"in the pool {FORWARD}, `backend` must be an IP address")
    pools = [None if pool is None else PoolName(pool)]
    if pool is not None and pool != FORWARD:
        found = pool_named(call.serving, pool)
        pools += [each.name for each in found.partners]
        if backend is not None:
            backend_named(found, backend)
    pins: list[PinView] = []
    name = None if backend is None else BackendName(backend)
    for each in pools:
        pins += await call.parts.pins.search(each, name, limit - len(pins))
    return {"pins": pins}


@route(
    "DELETE",
    "/v1/pins",
    role=STEER,
    confirm=BY_ALL_NODES,
    query=SESSION,
    errors={404: "no_pin unknown_pool", 503: "not_saved"},
    in_lockdown=True,
)
async def _unpin(call: Call) -> dict[Literal["unpinned"], bool]:
    """Remove the pin of a session.

    The error `not_saved` means that the disk has refused the change.
    """
    pool, key = _pool_and_key(call)
    if (pin := call.parts.pins.explain(pool, key)) is not None:
        unpinned = (SessionKey(bytes.fromhex(pin.key)),)
        call.change_query = ChangeQuery(unpinned=unpinned, epoch=pin.epoch)
    if not await call.parts.pins.unpin(pool, key):
        raise _no_pin(pool)
    return {"unpinned": True}


@route(
    "GET",
    "/v1/explain",
    role=READ,
    query=SESSION,
    errors={404: "no_pin unknown_pool"},
    in_lockdown=True,
)
async def _explain(call: Call) -> Explanation:
    """Explain the pin of a session, from this node's replica.

    For a shared key, all nodes are asked where its connections are.
    """
    pool, key = _pool_and_key(call)
    explanation = call.parts.pins.explain(pool, key)
    if explanation is None:
        raise _no_pin(pool)
    found = call.serving.plane.pools.get(PoolName(explanation.pool))
    if found is not None and found.has_rooms:
        room = await call.parts.monitor.rooms.view(SessionKey(bytes.fromhex(explanation.key)))
        # The key may be that of another rule, whose connections nobody counts.
        if all(rule.is_shared for rule in found.rules) or any(room.connections.values()):
            return replace(explanation, room=room)
    return explanation


def _pool_and_key(call: Call) -> tuple[PoolName, str]:
    pool = call.query.get("pool")
    # Clients may send keys that are not UTF-8: such bytes become surrogates.
    given = parse_qs(call.request.url.query, errors="surrogateescape")
    key = given.get("key", [""])[-1]
    if not pool or not key:
        raise bad_request("`pool` and `key` are required")
    if len(key) > KEY_CHARACTERS_MAX:
        raise bad_request(f"`key` must have at most {KEY_CHARACTERS_MAX} characters")
    if pool != FORWARD:
        pool_named(call.serving, pool)
    return PoolName(pool), key


def _no_pin(pool: str) -> AdminError:
    if pool == FORWARD:
        form = "'CLIENT HOST:PORT', with an address or a user as CLIENT, and a name as HOST"
        return AdminError(404, "no_pin", f"the key has no pin; a forward proxy's keys are {form}")
    return AdminError(404, "no_pin", f"the key has no pin in the pool {pool!r} on this node")
