"""The routes that list, explain and delete pins, the stick table's entries.

The pins of forward proxies' clients are in the pseudo-pool `FORWARD_POOL`, whose backends are IP
addresses. A lockdown is the time while stolen cluster secrets are being replaced.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Literal
from urllib.parse import parse_qs

from meshlb.admin.call import LIMIT_DEFAULT, Call
from meshlb.admin.confirming import BY_ALL_NODES, ChangeQuery
from meshlb.admin.refusals import backend_named, bad_request, pool_named
from meshlb.admin.route import LIMIT_RANGE, READ, STEER, Parameter, route
from meshlb.core.affinity.pins.address_pins import FORWARD_POOL
from meshlb.errors import AdminError
from meshlb.model import BackendName, PoolName, SessionKey
from meshlb.net.sockets.tcp import is_ip
from meshlb.views import (
    Explanation,
    PinView,
)

KEY_CHARACTERS_MAX: Final = 4_096
"""The longest session key that a request may name."""


SESSION_PARAMETERS: Final = (
    Parameter("pool", str, "The pool of the session.", is_required=True),
    Parameter(
        "key",
        str,
        "The session key as the client sends it, a cookie or URL that has it, or the key's hash.",
        is_required=True,
    ),
)


@route(
    "GET",
    "/v1/pins",
    role=READ,
    query=[
        Parameter("pool", str, "Only the pins of this pool."),
        Parameter("backend", str, "Only those of this backend of the pool."),
        Parameter("limit", LIMIT_RANGE, "The most pins to list; 100 by default."),
    ],
    errors={404: "unknown_pool unknown_backend"},
    allowed_in_lockdown=True,
)
async def _pins(call: Call) -> dict[Literal["pins"], Sequence[PinView]]:
    """List live pins."""
    pool = call.query.get("pool")
    backend = call.query.get("backend")
    if backend is not None and pool is None:
        raise bad_request("`backend` requires `pool`")
    limit = call.limit() or LIMIT_DEFAULT
    if pool == FORWARD_POOL and backend is not None and not is_ip(backend):
        raise bad_request(f"in the pool {FORWARD_POOL}, `backend` must be an IP address")

    pools = [None if pool is None else PoolName(pool)]  # None stands for all pools.
    if pool is not None and pool != FORWARD_POOL:
        configured_pool = pool_named(call.serving, pool)
        # Its partners are the pools that share its sessions, so their pins are listed too.
        pools += [partner.name for partner in configured_pool.partners]
        if backend is not None:
            backend_named(configured_pool, backend)  # This raises for an unknown backend.

    await call.mesh.table.catch_up()
    pins: list[PinView] = []
    backend_name = None if backend is None else BackendName(backend)
    for pool_name in pools:
        pins += await call.parts.pins.search(pool_name, backend_name, limit - len(pins))
    return {"pins": pins}


@route(
    "DELETE",
    "/v1/pins",
    role=STEER,
    confirm=BY_ALL_NODES,
    query=SESSION_PARAMETERS,
    errors={404: "no_pin unknown_pool", 503: "not_saved"},
    allowed_in_lockdown=True,
)
async def _unpin(call: Call) -> dict[Literal["unpinned"], bool]:
    """Remove the pin of a session.

    The error `not_saved` means that the disk has refused the change.
    """
    pool, key = _pool_and_key(call)
    await call.mesh.table.catch_up()
    # Note which pin is removed, so that the other nodes can confirm that theirs is gone. The epoch
    # is its version, which tells it from a later pin of the same key.
    if (pin := call.parts.pins.explain(pool, key)) is not None:
        unpinned = (SessionKey(bytes.fromhex(pin.key)),)
        call.change_query = ChangeQuery(unpinned=unpinned, epoch=pin.epoch)
    if not await call.parts.pins.unpin(pool, key):
        raise _no_pin_error(call, pool)
    return {"unpinned": True}


@route(
    "GET",
    "/v1/explain",
    role=READ,
    query=SESSION_PARAMETERS,
    errors={404: "no_pin unknown_pool"},
    allowed_in_lockdown=True,
)
async def _explain(call: Call) -> Explanation:
    """Explain the pin of a session, from this node's replica.

    The other nodes are asked for the reasons of moves that this node has missed, and for a shared
    key, where its connections are.
    """
    pool, key = _pool_and_key(call)
    await call.mesh.table.catch_up()
    explanation = call.parts.pins.explain(pool, key)
    if explanation is None:
        raise _no_pin_error(call, pool)
    session_key = SessionKey(bytes.fromhex(explanation.key))
    if await call.parts.move_reports.fetch_missing(session_key, explanation.epoch):
        explanation = call.parts.pins.explain(pool, key) or explanation

    session_pool = call.serving.plane.pools.get(PoolName(explanation.pool))
    if session_pool is not None and session_pool.has_rooms:
        room = await call.parts.monitor.rooms.view(session_key)
        # If the pool also has ordinary sticky rules, the key may not be that of a room. Only the
        # connections of rooms are counted, so it is one if it has any.
        if all(rule.is_shared for rule in session_pool.rules) or any(room.connections.values()):
            return replace(explanation, room=room)
    return explanation


def _pool_and_key(call: Call) -> tuple[PoolName, str]:
    """Return the pool and the session key that the query names, after checking them."""
    pool = call.query.get("pool")
    # Clients may send keys that are not UTF-8. So parse the query again, in a way that keeps such
    # bytes as surrogates.
    raw_query = parse_qs(call.request.url.query, errors="surrogateescape")
    key = raw_query.get("key", [""])[-1]
    if not pool or not key:
        raise bad_request("`pool` and `key` are required")
    if len(key) > KEY_CHARACTERS_MAX:
        raise bad_request(f"`key` must have at most {KEY_CHARACTERS_MAX} characters")
    if pool != FORWARD_POOL:
        pool_named(call.serving, pool)  # This raises for an unknown pool.
    return PoolName(pool), key


def _no_pin_error(call: Call, pool: str) -> AdminError:
    if pool == FORWARD_POOL:
        form = "'CLIENT HOST:PORT', with an address or a user as CLIENT, and a name as HOST"
        return AdminError(404, "no_pin", f"the key has no pin; a forward proxy's keys are {form}")
    rules = pool_named(call.serving, pool).rules
    if keys := " or ".join(dict.fromkeys(rule.key_description for rule in rules)):
        hint = f"the pool recognises sessions by {keys}, and a pin expires when it is not used"
    else:
        hint = "the pool has no `sticky` rule"
    message = f"the key has no pin in the pool {pool!r} on this node; {hint}"
    return AdminError(404, "no_pin", message)
