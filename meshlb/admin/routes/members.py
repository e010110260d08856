"""The routes that list, forget and invite members of the cluster, and show healed partitions.

A lockdown is the time while stolen cluster secrets are being replaced.
"""

import sys
from base64 import b64encode
from collections.abc import Sequence
from typing import Literal

import trio

from meshlb.admin.call import Call
from meshlb.admin.confirming import BY_ALL_NODES, ChangeQuery
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import EVERYTHING, READ, Parameter, route
from meshlb.errors import AdminError
from meshlb.model import NodeName
from meshlb.text.digits import whole_number
from meshlb.views import (
    HealedPartitionView,
    MemberView,
    MoveView,
    iso_time,
)


@route(
    "GET",
    "/v1/members",
    role=READ,
    query=[Parameter("details", bool, "Also ask each member for its load; takes up to 1 s.")],
    allowed_in_lockdown=True,
)
async def _members(call: Call) -> dict[Literal["members"], Sequence[MemberView]]:
    """List the members as this node sees them."""
    if call.flag("details"):
        return {"members": await call.monitor.member_details.with_details(call.monitor.members())}
    return {"members": call.monitor.members()}


@route(
    "DELETE",
    "/v1/members/{member}",
    role=EVERYTHING,
    confirm=BY_ALL_NODES,
    errors={409: "not_dead"},
    allowed_in_lockdown=True,
)
async def _forget(call: Call) -> dict[Literal["forgotten"], str]:
    """Treat a dead member as having left, cluster-wide; it loses its vote."""
    mesh = call.mesh
    name = NodeName(call.path["member"])
    states = {member.name: member.state for member in mesh.members()}
    # A voter is remembered across restarts, so it may be missing from the members.
    if name not in states and name not in mesh.membership.voters:
        raise AdminError(404, "unknown_member", f"there is no member {name!r}")
    if not mesh.forget(name):
        state = states[name].name.lower()
        raise AdminError(409, "not_dead", f"{name} is {state}; only a dead member can be forgotten")
    # The response is to say which nodes have learned that the member has left.
    call.change_query = ChangeQuery(forgotten=name)
    return {"forgotten": name}


@route("GET", "/v1/heals", role=READ, allowed_in_lockdown=True)
async def _healed_partitions(call: Call) -> dict[Literal["heals"], Sequence[HealedPartitionView]]:
    """Return the latest healed partitions, oldest first, and which pins moved then."""
    heals = tuple(
        HealedPartitionView(
            at=iso_time(partition.began_at),
            members=tuple(sorted(partition.members)),
            over=partition.is_over,
            pins_moved=partition.moved_count,
            moves=tuple(
                MoveView(
                    key=move.key.hex(),
                    pool=move.pool,
                    moved_from=move.moved_from,
                    moved_to=move.moved_to,
                )
                for move in partition.moves
            ),
        )
        for partition in call.mesh.pins.healed_partitions.all()
    )
    return {"heals": heals}


@route(
    "GET",
    "/v1/invitation",
    role=None,  # Anybody may ask, since the files are encrypted.
    query=[
        Parameter("until", int, "The token's expiry, in seconds since 1970.", is_required=True),
        Parameter("proof", str, "A proof of the token, for the log."),
    ],
    errors={409: "no_cluster not_in_file", 410: "expired", 500: "unreadable"},
)
async def _invitation(call: Call) -> dict[Literal["sealed"], str]:
    """Return the node's files, encrypted for the holder of a token of `meshlb join`."""
    until = whole_number(call.query.get("until", ""), at_most=sys.maxsize)
    if until is None:
        raise bad_request("`until` must be a time in seconds since 1970")
    proof = call.query.get("proof", "")
    inviter = call.parts.inviter
    sealed = await trio.to_thread.run_sync(
        inviter.encrypted_files, until, proof, limiter=inviter.thread_limiter
    )
    return {"sealed": b64encode(sealed).decode()}
