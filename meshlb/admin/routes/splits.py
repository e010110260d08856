"""The routes that show splits and set their weights.

A split divides the new sessions of a listener's route between pools, for example for a canary
release. The API calls an operator's override of the weights an order. A lockdown is the time while
stolen cluster secrets are being replaced.
"""

from collections.abc import Sequence
from typing import Literal

from meshlb.admin.call import Call
from meshlb.admin.commands.overriding import ReceiptView, receipt_view
from meshlb.admin.confirming import BY_ALL_NODES
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import READ, STEER, Parameter, route
from meshlb.cluster.transport.broadcasts import Receipt
from meshlb.views import (
    SplitView,
)


class SplitOrder(ReceiptView):
    """The name of a split whose weights were changed, and its state now."""

    split: str
    splits: Sequence[SplitView]


@route("GET", "/v1/splits", role=READ, allowed_in_lockdown=True)
async def _splits(call: Call) -> dict[Literal["splits"], Sequence[SplitView]]:
    """List the splits.

    Routes with the same pools and different configured weights are listed separately.
    """
    return {"splits": call.parts.splits.all()}


@route(
    "PUT",
    "/v1/splits/{split}",
    role=STEER,
    confirm=BY_ALL_NODES,
    body=[
        Parameter("weights", dict[str, int], "A weight for each of its pools.", is_required=True),
        Parameter("move", bool, "Like `meshlb split --move`."),
    ],
    errors={409: "too_many"},
    allowed_in_lockdown=True,
)
async def _set_split(call: Call) -> SplitOrder:
    """Override the weights of a split."""
    body = await call.json_body()
    weights = body.pop("weights", None)
    move = body.pop("move", False)
    # Refuse unknown fields, or a request with a misspelt `move` would succeed and move no session.
    if body or not isinstance(move, bool):
        raise bad_request("the body may only have `weights`, and `move` as `true` or `false`")
    with call.changing_overrides():
        receipt = await call.parts.splits.set(call.path["split"], weights, moves_sessions=move)
    call.has_changed |= move
    return _response_after_change(call, receipt)


@route(
    "DELETE",
    "/v1/splits/{split}",
    role=STEER,
    confirm=BY_ALL_NODES,
    errors={409: "too_many"},
    allowed_in_lockdown=True,
)
async def _reset_split(call: Call) -> SplitOrder:
    """Return to the configured weights of a split."""
    with call.changing_overrides():
        receipt = await call.parts.splits.reset(call.path["split"])
    return _response_after_change(call, receipt)


def _response_after_change(call: Call, receipt: Receipt) -> SplitOrder:
    """Return the state of the split in the path, and the members that have got its change."""
    name = call.path["split"]
    splits = tuple(split for split in call.parts.splits.all() if split.name == name)
    return {"split": name, "splits": splits, **receipt_view(receipt)}
