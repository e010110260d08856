"""The routes that spread connections over the nodes."""

from typing import Annotated

from meshlb.admin.call import Call
from meshlb.admin.confirming import Change
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import READ, STEER, Parameter, route
from meshlb.core.load.rebalancing import RATE_MAX, ConnectionKind
from meshlb.views import (
    RebalanceView,
)


@route("GET", "/v1/rebalance", role=READ, in_lockdown=True)
async def _latest(call: Call) -> RebalanceView:
    """Show the running rebalance, or the last one."""
    return call.parts.rebalance.latest()


@route(
    "POST",
    "/v1/rebalance",
    role=STEER,
    confirm=Change(exempt="it only begins; each node reports its progress"),
    body=[
        Parameter("kind", ConnectionKind, "The connections to spread; `websockets` by default."),
        Parameter("rate", range(1, RATE_MAX + 1), "The most connections to close in a second."),
        Parameter("force", bool, "Like `meshlb rebalance --force`."),
        Parameter("dry_run", bool, "Only show the plan."),
    ],
    errors={409: "busy not_ready alone"},
    in_lockdown=True,
)
async def _begin(call: Call) -> Annotated[RebalanceView, 200, 202]:
    """Spread connections evenly over the nodes; the status is 202 while that runs."""
    body = await call.body()
    rate, force, dry_run = (
        body.pop("rate", None),
        body.pop("force", False),
        body.pop("dry_run", False),
    )
    try:
        kind = ConnectionKind(body.pop("kind", ConnectionKind.WEBSOCKETS))
    except ValueError:
        raise bad_request(f"`kind` must be one of {', '.join(ConnectionKind)}") from None
    if body:  # A misspelt `dry_run` must not close anything.
        raise bad_request("the body may only have `kind`, `rate`, `force` and `dry_run`")
    if rate is not None and not (type(rate) is int and 1 <= rate <= RATE_MAX):
        raise bad_request(f"`rate` must be a number from 1 to {RATE_MAX}")
    if not (isinstance(force, bool) and isinstance(dry_run, bool)):
        raise bad_request("`force` and `dry_run` must be `true` or `false`")
    begun = await call.parts.rebalance.begin(
        kind=kind, rate=rate, is_forced=force, is_dry_run=dry_run
    )
    call.status = 202 if begun.state == "running" else 200
    return begun


@route(
    "DELETE",
    "/v1/rebalance",
    role=STEER,
    confirm=Change(exempt="it returns the last state"),
    errors={409: "not_running unconfirmed"},
    in_lockdown=True,
)
async def _stop(call: Call) -> RebalanceView:
    """Stop the rebalance."""
    return await call.parts.rebalance.stop()
