"""The routes that show pools, and those that `meshlb rollout` needs.

That command deploys a release backend by backend. It compares the backends' results, and keeps a
record of its progress in the cluster. A lockdown is the time while stolen cluster secrets are being
replaced.
"""

from collections.abc import Sequence
from typing import TypedDict

from meshlb.admin.call import Call
from meshlb.admin.commands.rollouts import PoolResults, RolloutView
from meshlb.admin.confirming import ConfirmPolicy
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import LIMIT_RANGE, MATCH_PARAMETER, READ, STEER, Parameter, route
from meshlb.views import (
    CountedNodesView,
    PoolView,
)


class PoolList(TypedDict):
    """Pools, and the nodes whose load is in their figures."""

    pools: Sequence[PoolView]
    matching: int
    """The number of pools without the limit."""
    nodes: CountedNodesView


@route(
    "GET",
    "/v1/pools",
    role=READ,
    query=[
        MATCH_PARAMETER,
        Parameter("limit", LIMIT_RANGE, "Beyond so many, pools with trouble come first."),
    ],
    allowed_in_lockdown=True,
)
async def _pools(call: Call) -> PoolList:
    """List the pools and their backends.

    `match` finds names, addresses and states.
    """
    pools, matching = call.monitor.pools.matching(call.filter_text(), call.limit())
    return {"pools": pools, "matching": matching, "nodes": call.monitor.pools.usage.counted_nodes()}


@route("GET", "/v1/pools/{pool}/results", role=READ, allowed_in_lockdown=True)
async def _results(call: Call) -> PoolResults:
    """Ask all nodes how many clients each backend has served and failed."""
    return await call.parts.rollouts.results(call.pool().name)


@route("GET", "/v1/pools/{pool}/rollout", role=READ, allowed_in_lockdown=True)
async def _rollout(call: Call) -> RolloutView:
    """Return the record of the pool's rollout."""
    return call.parts.rollouts.record(call.pool().name)


@route(
    "PUT",
    "/v1/pools/{pool}/rollout",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="it stores a note, which affects no client"),
    is_repeated_step=True,
    body=[
        Parameter("owner", str, "The command that runs the rollout.", is_required=True),
        Parameter("progress", str, "How far it has come.", is_required=True),
        Parameter("revision", str, "The revision that it has read.", is_required=True),
    ],
    errors={409: "rollout_running too_many"},
    allowed_in_lockdown=True,
)
async def _write_rollout(call: Call) -> RolloutView:
    """Replace the record, unless both `owner` and `revision` differ from the stored ones."""
    pool = call.pool().name
    body = await call.json_body()
    are_all_ascii = all(isinstance(value, str) and value.isascii() for value in body.values())
    if body.keys() != {"owner", "progress", "revision"} or not are_all_ascii or not body["owner"]:
        raise bad_request("the body must have `owner`, `progress` and `revision`, as ASCII texts")
    return await call.parts.rollouts.write(pool, **body)
