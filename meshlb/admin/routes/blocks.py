"""The routes that block addresses at all nodes, list the blocks, and lift them.

A lockdown is the time while stolen cluster secrets are being replaced.
"""

from typing import Final

from meshlb.admin.call import Call
from meshlb.admin.commands.blocking import BlockList, LiftedBlocks, NewBlocks
from meshlb.admin.confirming import BY_ALL_NODES
from meshlb.admin.route import READ, STEER, Parameter, route
from meshlb.core.access.blocks import BLOCK_S_MAX, BLOCKS_MAX

BODY_BYTES_MAX: Final = 64 * BLOCKS_MAX
"""The size limit of a body, which has room for the longest IPv6 networks."""

_ADDRESSES: Final = Parameter(
    "addresses", list[str], f"Up to {BLOCKS_MAX:,} IP addresses or networks.", is_required=True
)


@route("GET", "/v1/blocks", role=READ, allowed_in_lockdown=True)
async def _blocks(call: Call) -> BlockList:
    """List the blocks."""
    return await call.parts.blocks.all()


@route(
    "POST",
    "/v1/blocks",
    role=STEER,
    confirm=BY_ALL_NODES,
    body=[
        _ADDRESSES,
        Parameter("for_s", range(1, BLOCK_S_MAX + 1), "How long they last.", is_required=True),
    ],
    errors={409: "too_many trusted_proxy"},
    allowed_in_lockdown=True,
)
async def _block(call: Call) -> NewBlocks:
    """Block addresses at all nodes, for a time."""
    body = await call.json_body(BODY_BYTES_MAX)
    return await call.parts.blocks.block(body.get("addresses"), body.get("for_s"))


@route(
    "POST",
    "/v1/blocks/lift",
    role=STEER,
    confirm=BY_ALL_NODES,
    body=[_ADDRESSES],
    errors={404: "not_blocked"},
    allowed_in_lockdown=True,
)
async def _lift_blocks(call: Call) -> LiftedBlocks:
    """Lift the blocks of addresses at all nodes."""
    return await call.parts.blocks.lift((await call.json_body(BODY_BYTES_MAX)).get("addresses"))
