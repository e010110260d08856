"""The routes of `meshlb rebalance`.

`/v1/rebalance` spreads long-lived connections over the nodes, `/v1/addresses/rebalance` the
floating addresses, and `/v1/pools/{pool}/rebalance` a pool's sessions over its backends. A lockdown
is the time while stolen cluster secrets are being replaced.
"""

import re
from typing import Annotated, Final

from meshlb.admin.call import Call
from meshlb.admin.confirming import ConfirmPolicy
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import READ, STEER, Parameter, route
from meshlb.config.schema.cluster import RebalanceSettings
from meshlb.core.load.rebalancing import RATE_MAX, ConnectionKind
from meshlb.model import SessionKey
from meshlb.node.sessions.moved_sessions import KEYS_MAX
from meshlb.views import (
    AddressSpreadView,
    PoolBalanceView,
    PoolStepView,
    RebalanceView,
)

STEP_BYTES_MAX: Final = 1 << 20
"""The size limit of a step of a pool's rebalance, which names every backend of the pool. It has
room for 10,000 backends with the longest names.
"""

ADDRESS_MOVE_MARGIN_S: Final = 45.0
"""How much longer than `shutdown_timeout` a move may take. Releases up to 0.10.0 ignore the
request, and move an address after up to 40 s anyway.
"""


@route("GET", "/v1/addresses/rebalance", role=READ, allowed_in_lockdown=True)
async def _show_address_spread(call: Call) -> AddressSpreadView:
    """Show whether the floating addresses are spread evenly."""
    return _address_spread(call)


def _address_spread(call: Call) -> AddressSpreadView:
    addresses = call.parts.addresses
    shutdown_timeout_s = call.parts.config.reloader.settings.node.shutdown_timeout_s
    return AddressSpreadView(
        holders={**addresses.holders()},
        giver=addresses.next_giver(),
        move_s_max=shutdown_timeout_s + ADDRESS_MOVE_MARGIN_S,
    )


@route(
    "POST",
    "/v1/addresses/rebalance",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="it only begins; the next response shows the result"),
    allowed_in_lockdown=True,
)
async def _rebalance_addresses(call: Call) -> AddressSpreadView:
    """Let the nodes even out the floating addresses for three seconds.

    Repeat this each second until `giver` is null. A move that no client has noticed yet is called
    off without that.
    """
    call.parts.addresses.request_rebalance()
    return _address_spread(call)


@route("GET", "/v1/rebalance", role=READ, allowed_in_lockdown=True)
async def _show_node_rebalance(call: Call) -> RebalanceView:
    """Show the running rebalance, or the last one."""
    return call.parts.rebalance.latest()


@route(
    "POST",
    "/v1/rebalance",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="it only begins; each node reports its progress"),
    body=[
        Parameter("kind", ConnectionKind, "The connections to spread; `websockets` by default."),
        Parameter("rate", range(1, RATE_MAX + 1), "The most connections to close in a second."),
        Parameter("force", bool, "Like `meshlb rebalance --force`."),
        Parameter("dry_run", bool, "Only show the plan."),
    ],
    errors={409: "busy not_ready alone"},
    allowed_in_lockdown=True,
)
async def _begin_node_rebalance(call: Call) -> Annotated[RebalanceView, 200, 202]:
    """Spread connections evenly over the nodes; the status is 202 while that runs."""
    body = await call.json_body()
    rate = body.pop("rate", None)
    force = body.pop("force", False)
    dry_run = body.pop("dry_run", False)
    try:
        kind = ConnectionKind(body.pop("kind", ConnectionKind.WEBSOCKETS))
    except ValueError:
        raise bad_request(f"`kind` must be one of {', '.join(ConnectionKind)}") from None
    if body:  # Refuse unknown fields, since a misspelt `dry_run` must not close anything.
        raise bad_request("the body may only have `kind`, `rate`, `force` and `dry_run`")
    if rate is not None and not (type(rate) is int and 1 <= rate <= RATE_MAX):
        raise bad_request(f"`rate` must be a number from 1 to {RATE_MAX}")
    if not (isinstance(force, bool) and isinstance(dry_run, bool)):
        raise bad_request("`force` and `dry_run` must be `true` or `false`")

    view = await call.parts.rebalance.begin(
        kind=kind, rate=rate, is_forced=force, is_dry_run=dry_run
    )
    call.has_changed = view.state == "running"
    call.status = 202 if view.state == "running" else 200
    return view


@route(
    "DELETE",
    "/v1/rebalance",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="it returns the last state"),
    errors={409: "not_running unconfirmed"},
    allowed_in_lockdown=True,
)
async def _stop_node_rebalance(call: Call) -> RebalanceView:
    """Stop the rebalance."""
    return await call.parts.rebalance.stop()


@route(
    "GET",
    "/v1/pools/{pool}/rebalance",
    role=READ,
    errors={409: "no_rule old_proxy slow_start no_backend"},
    allowed_in_lockdown=True,
)
async def _plan_pool_rebalance(call: Call) -> PoolBalanceView:
    """Show how many sessions have to move to spread a pool's sessions by weight."""
    cluster = call.parts.config.reloader.settings.cluster
    settings = RebalanceSettings() if cluster is None else cluster.rebalance
    await call.mesh.table.catch_up()
    return await call.parts.pool_rebalance.plan(call.pool(), settings.rate)


@route(
    "POST",
    "/v1/pools/{pool}/rebalance",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="all nodes confirm a step before it moves a pin"),
    is_repeated_step=True,
    has_no_logged_start=True,
    body=[
        Parameter("changes", dict[str, int], "What is left of the plan.", is_required=True),
        Parameter("after", str, "The value that the last step has returned; empty at first."),
        Parameter("limit", range(1, KEYS_MAX + 1), "The most sessions to move.", is_required=True),
    ],
    errors={409: "no_rule old_proxy slow_start no_backend no_majority unconfirmed"},
    allowed_in_lockdown=True,
)
async def _step_pool_rebalance(call: Call) -> PoolStepView:
    """Move some sessions of that plan, with their connections and flows."""
    body = await call.json_body(STEP_BYTES_MAX)
    changes = body.pop("changes", None)
    after = body.pop("after", "")
    limit = body.pop("limit", None)

    if body:
        raise bad_request("the body may only have `changes`, `after` and `limit`")
    if not isinstance(changes, dict) or not all(
        name.isprintable() and type(change) is int for name, change in changes.items()
    ):
        raise bad_request("`changes` must map backends to whole numbers, as in the plan")
    if not (isinstance(after, str) and re.fullmatch("|[0-9a-f]{32}", after)):
        raise bad_request("`after` must be empty, or the value that the last step has returned")
    if not (type(limit) is int and 1 <= limit <= KEYS_MAX):
        raise bad_request(f"`limit` must be a number from 1 to {KEYS_MAX}")

    after_key = SessionKey(bytes.fromhex(after)) or None  # None starts at the table's beginning.
    return await call.parts.pool_rebalance.step(call.pool(), changes, after_key, limit)
