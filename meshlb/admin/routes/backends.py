"""The routes that set the states and weights of backends, move their sessions, and probe them.

A state or weight that is set here is an override, which takes precedence over the configuration;
the API calls it an order. Pools that share their sessions (the option `sessions_of`) are partners,
and get the same overrides. A lockdown is the time while stolen cluster secrets are being replaced.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from meshlb.admin.call import Call
from meshlb.admin.commands.consequences import warn_before_taking_out
from meshlb.admin.commands.overriding import (
    ReceiptView,
    override_pool_states,
    override_setting,
    override_states,
    receipt_view,
)
from meshlb.admin.confirming import BY_ALL_NODES, ConfirmPolicy, ProbeResults, Warnings
from meshlb.admin.refusals import after_change, backend_named, bad_request
from meshlb.admin.route import READ, STEER, Parameter, route
from meshlb.cluster.backends.overrides import WEIGHT
from meshlb.cluster.transport.broadcasts import Receipt, merge_receipts
from meshlb.model import WEIGHT_MAX, BackendState, StreamAction
from meshlb.upstream.pool import Pool
from meshlb.views import (
    MovedView,
    RemainderView,
)

BACKEND_PATH: Final = "/v1/pools/{pool}/backends/{backend}"

OUT_OF_SERVICE: Final = (BackendState.DRAINING, BackendState.MAINTENANCE)
SETTABLE_STATES: Final = (BackendState.UP, *OUT_OF_SERVICE)
"""The states that an operator can set. `down` is missing, as only health checks set it."""


STATE_PARAMETER: Final = Parameter(
    "state", SETTABLE_STATES, "`up` leaves it to the health checks.", is_required=True
)
IGNORE_PARAMETER: Final = Parameter(
    "ignore", str, "Nodes not to wait for, with commas between their names."
)


class PoolOrder(ReceiptView):
    """The state that has been set for all backends of a pool."""

    pool: str
    state: BackendState


class BackendOrder(PoolOrder):
    """The state that has been set for a backend."""

    backend: str


class WeightOrder(ReceiptView):
    """The weight that a backend now has."""

    pool: str
    backend: str
    weight: int
    configured_weight: int


@route(
    "PUT",
    f"{BACKEND_PATH}/state",
    role=STEER,
    confirm=BY_ALL_NODES,
    body=[STATE_PARAMETER],
    errors={409: "too_many"},
    allowed_in_lockdown=True,
)
async def _set_state(call: Call) -> BackendOrder:
    """Set the state of a backend."""
    call.backend()  # Refuse an unknown backend before waiting for the body.
    state = await _requested_state(call)
    pool, backend = call.backend()  # Look it up again, as a reload may have replaced it meanwhile.
    receipt = await _override_in_each(
        call,
        pool.pools_sharing_backend(backend.name),
        lambda partner: override_states(call.mesh, partner.name, [backend.name], state),
    )
    return {"pool": pool.name, "backend": backend.name, "state": state, **receipt_view(receipt)}


@route(
    "PUT",
    "/v1/pools/{pool}/state",
    role=STEER,
    confirm=BY_ALL_NODES,
    body=[STATE_PARAMETER],
    errors={409: "too_many"},
    allowed_in_lockdown=True,
)
async def _set_all_states(call: Call) -> PoolOrder:
    """Set the state of all backends of a pool."""
    call.pool()  # Refuse an unknown pool before waiting for the body.
    state = await _requested_state(call)
    pool = call.pool()  # Look it up again, as a reload may have replaced it meanwhile.
    receipt = await _override_in_each(
        call,
        (pool, *pool.partners),
        lambda partner: override_pool_states(call.mesh, partner, state),
    )
    return {"pool": pool.name, "state": state, **receipt_view(receipt)}


@route(
    "GET",
    "/v1/pools/{pool}/impact",
    role=READ,
    query=[
        Parameter("backends", str, "Their names, with commas between them.", is_required=True),
        Parameter("state", OUT_OF_SERVICE, "The state that they would get.", is_required=True),
    ],
    errors={404: "unknown_backend"},
    allowed_in_lockdown=True,
)
async def _impact(call: Call) -> Warnings:
    """Say whether this node would refuse clients if some backends were taken out of service."""
    pool = call.pool()
    state = call.query.get("state")
    names = call.query.get("backends")
    if not names or state is None or state not in OUT_OF_SERVICE:
        raise bad_request('`backends` is required, and `state` must be "draining" or "maintenance"')
    leaving = {backend_named(pool, name).name for name in names.split(",")}
    warnings = warn_before_taking_out(call.serving.plane, pool, leaving, BackendState(state))
    return {"warnings": list(warnings)}


async def _override_in_each(
    call: Call, pools: Iterable[Pool], override: Callable[[Pool], Awaitable[Receipt]]
) -> Receipt:
    """Call `override` for each pool; only members that acknowledge all count as acknowledged."""
    first_pool, *other_pools = pools
    with call.changing_overrides():
        receipts = [await override(first_pool)]
        # If a further pool fails, the request still goes into the audit log.
        with after_change():
            receipts += [await override(pool) for pool in other_pools]
    return merge_receipts(receipts)


async def _requested_state(call: Call) -> BackendState:
    requested = (await call.json_body()).get("state")
    if requested not in SETTABLE_STATES:
        choices = ", ".join(f'"{state}"' for state in SETTABLE_STATES)
        raise bad_request(f"`state` must be one of {choices}")
    return BackendState(requested)


@route(
    "PUT",
    f"{BACKEND_PATH}/weight",
    role=STEER,
    confirm=BY_ALL_NODES,
    body=[
        Parameter("weight", range(WEIGHT_MAX + 1), "Its share of new sessions.", is_required=True)
    ],
    errors={409: "too_many"},
    allowed_in_lockdown=True,
)
async def _set_weight(call: Call) -> WeightOrder:
    """Override the weight of a backend."""
    requested = (await call.json_body()).get("weight")
    if type(requested) is not int or not 0 <= requested <= WEIGHT_MAX:
        raise bad_request(f"`weight` must be a whole number from 0 to {WEIGHT_MAX}")
    return await _override_weight(call, requested)


@route(
    "DELETE",
    f"{BACKEND_PATH}/weight",
    role=STEER,
    confirm=BY_ALL_NODES,
    errors={409: "too_many"},
    allowed_in_lockdown=True,
)
async def _reset_weight(call: Call) -> WeightOrder:
    """Return to the configured weight of a backend."""
    return await _override_weight(call, None)


async def _override_weight(call: Call, weight: int | None) -> WeightOrder:
    """Override the weight of the backend in the path; None returns to the configured weight."""
    pool, backend = call.backend()
    configured = backend.configured_weight
    receipt = await _override_in_each(
        call,
        pool.pools_sharing_backend(backend.name),
        lambda partner: override_setting(call.mesh, WEIGHT, partner.name, backend.name, weight),
    )
    return {
        "pool": pool.name,
        "backend": backend.name,
        "weight": configured if weight is None else weight,
        "configured_weight": configured,
        **receipt_view(receipt),
    }


@route(
    "GET",
    f"{BACKEND_PATH}/remainder",
    role=READ,
    query=[IGNORE_PARAMETER],
    allowed_in_lockdown=True,
)
async def _remaining_use(call: Call) -> RemainderView:
    """Ask all nodes what is left at a backend."""
    ignored = call.query.get("ignore", "").split(",")
    await call.mesh.table.catch_up()
    return await call.parts.draining.remaining_use(*call.backend(), ignored=ignored)


@route(
    "POST",
    f"{BACKEND_PATH}/move",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="`remainder` shows the result"),
    is_repeated_step=True,
    body=[
        Parameter("from", float, "The start of a part of all session keys; 0 by default."),
        Parameter("to", float, "The end of that part, at most 1.", is_required=True),
        Parameter("onto", dict[str, int], "The backends that get the sessions, with weights."),
        Parameter(
            "streams",
            tuple(action.value for action in StreamAction),
            "`end` ends event streams (the default), `keep` does not, and `cut` cuts all requests.",
        ),
    ],
    errors={409: "not_draining no_backend no_majority"},
    allowed_in_lockdown=True,
)
async def _move_sessions(call: Call) -> MovedView:
    """Move a part of a draining backend's sessions to other backends or versions.

    All nodes also close its tunnels, up to the end of that part.
    """
    body = await call.json_body()
    start = body.pop("from", 0)
    end = body.pop("to", None)
    onto = body.pop("onto", {})
    if not isinstance(onto, dict) or not all(
        type(weight) is int and 0 <= weight <= WEIGHT_MAX for weight in onto.values()
    ):
        raise bad_request(f"`onto` must map backends to whole numbers from 0 to {WEIGHT_MAX}")
    streams = body.pop("streams", StreamAction.END)
    if streams not in list(StreamAction):
        raise bad_request('`streams` must be "end", "keep" or "cut"')
    # Any field that is left in `body` is unknown.
    if body or not ({type(start), type(end)} <= {int, float} and 0 <= start <= end <= 1):
        raise bad_request('the body must be {"from": A, "to": B}, with 0 ≤ A ≤ B ≤ 1')

    # If no other backend takes them, the sessions go to the other pools between which a route
    # splits its traffic.
    splits = call.serving.plane.route_splits.values()
    await call.mesh.table.catch_up()
    return await call.parts.draining.move(
        *call.backend(), splits, start=start, end=end, onto=onto, streams=StreamAction(streams)
    )


@route(
    "POST",
    f"{BACKEND_PATH}/probe",
    role=STEER,
    confirm=ConfirmPolicy(skip_because="it changes no state", is_read_only=True),
    is_repeated_step=True,
    query=[IGNORE_PARAMETER],
    allowed_in_lockdown=True,
)
async def _probe(call: Call) -> ProbeResults:
    """Have every node send one health check now, which changes no state."""
    pool, backend = call.backend()
    ignored = call.query.get("ignore", "").split(",")
    return await call.parts.confirmations.probe_from_all_nodes((pool.name, backend.name), ignored)
