"""The routes about the node that gets the request: its status, metrics, drain, upgrade and exit.

A lockdown is the time while stolen cluster secrets are being replaced.
"""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Annotated, Final, Literal

import structlog
from prometheus_client import CONTENT_TYPE_LATEST
from starlette.responses import HTMLResponse, Response

from meshlb.admin import dashboard
from meshlb.admin.call import LIMIT_DEFAULT, Call
from meshlb.admin.confirming import ConfirmPolicy
from meshlb.admin.guard import error_response
from meshlb.admin.refusals import bad_request
from meshlb.admin.route import (
    EVERYTHING,
    LIMIT_RANGE,
    MATCH_PARAMETER,
    READ,
    STEER,
    Parameter,
    route,
)
from meshlb.cluster.membership.member_changes import cost_of_leaving
from meshlb.cluster.membership.retirements import RETIRING
from meshlb.errors import AdminError, UpgradeError
from meshlb.monitoring.events import EventFilter
from meshlb.monitoring.prometheus.exposition import render_metrics
from meshlb.proxy.actions.status_page import READ_ONLY_FIELD
from meshlb.views import (
    ClusterTrafficView,
    EventsView,
    NextProcess,
    StatusView,
    TrafficView,
)

SETTABLE_NODE_STATES: Final = ("up", "draining")
"""The states that an operator can set for the node itself."""

SCOPES: Final = ("node", "cluster")
"""The values of the parameter `scope`."""

log = structlog.get_logger()


@route("GET", "/", role=None, allowed_in_lockdown=True)
async def _dashboard(call: Call) -> Annotated[Response, "text/html"]:
    """Serve the dashboard."""
    # A listener's `status_page` route adds this header field when it forwards the request.
    page = dashboard.page(is_read_only=READ_ONLY_FIELD in call.request.headers)
    headers = {
        "Content-Security-Policy": dashboard.CONTENT_SECURITY_POLICY,
        "X-Content-Type-Options": "nosniff",
        # A site that has opened the page must not keep a handle by which it could replace it later.
        "Cross-Origin-Opener-Policy": "same-origin",
    }
    return HTMLResponse(page, headers=headers)


@route("GET", "/healthz", role=None, allowed_in_lockdown=True)
async def _healthz(call: Call) -> dict[Literal["status"], str]:
    """Respond with 200 while the process is alive."""
    return {"status": "ok"}


@route("GET", "/readyz", role=None, errors={503: "not_ready unfit"}, allowed_in_lockdown=True)
async def _readyz(call: Call) -> dict[Literal["status"], str] | Response:
    """Respond with 200 if the node is ready for clients, and otherwise with 503 and the reason.

    A node is ready once it accepts clients and its table is in sync, unless it leaves its clients
    to fitter nodes.
    """
    if reason := call.parts.readiness.explain():  # An empty reason means that it is ready.
        return error_response(503, "not_ready", reason)
    # A node that is ready may still be degraded, and leave its clients to healthy nodes.
    if reason := call.parts.readiness.why_unfit():
        return error_response(503, "unfit", reason)
    return {"status": "ready"}


@route("GET", "/metrics", role=READ, allowed_in_lockdown=True)
async def _metrics(call: Call) -> Annotated[Response, "text/plain"]:
    """Serve the metrics for Prometheus."""
    return Response(await render_metrics(call.parts.metrics), media_type=CONTENT_TYPE_LATEST)


@route(
    "GET",
    "/v1/status",
    role=READ,
    query=[Parameter("grouped", bool, "Whether to group the findings that have one cause.")],
    allowed_in_lockdown=True,
)
async def _status(call: Call) -> StatusView:
    """Show the state of this node, and what is wrong in the cluster.

    With `grouped`, one entry replaces the findings that have one cause. It counts them in
    `stands_for`, and lists them in the additional field `findings`. Its own `id` cannot be muted.
    """
    return call.monitor.grouped_status() if call.flag("grouped") else call.monitor.status()


@route(
    "GET",
    "/v1/events",
    role=READ,
    query=[
        MATCH_PARAMETER,
        Parameter("limit", LIMIT_RANGE, "How many of the latest to list; 100 by default."),
        Parameter("subject", str, "Only the events with this subject."),
        Parameter("since", str, "Only events from this time on, in ISO 8601; UTC by default."),
        Parameter("until", str, "Only events up to this time."),
        Parameter("scope", SCOPES, "Whose events to list; `node` by default."),
    ],
    allowed_in_lockdown=True,
)
async def _events(call: Call) -> EventsView:
    """List the recent events of this node or of all, oldest first.

    They include those of workers at any `--log-level`, and none about single clients. A node's list
    survives an upgrade and a restart. A kill loses its last second, or some more
    during a long flood of events. Beyond 1,000 events, the oldest of the most frequent kind is
    forgotten, so a flapping backend does not displace a push. Moves of sessions are kept apart, as
    5,000 sums of a minute each.
    """
    wanted = EventFilter(
        match=call.filter_text(),
        limit=call.limit() or LIMIT_DEFAULT,
        since=_time_in_query(call, "since"),
        until=_time_in_query(call, "until"),
        subject=call.query.get("subject", ""),
    )
    if _is_for_cluster(call):
        return await call.monitor.cluster_events(wanted)
    return call.monitor.events(wanted)


def _time_in_query(call: Call, name: str) -> float | None:
    """Return a parameter in seconds of the wall clock; None if the query does not have it."""
    if (text := call.query.get(name)) is None:
        return None
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        raise bad_request(f"`{name}` must be a time such as 2027-01-04T03:10:00Z") from None
    return at.replace(tzinfo=at.tzinfo or UTC).timestamp()


def _is_for_cluster(call: Call) -> bool:
    """Return whether the parameter `scope` asks about all nodes."""
    scope = call.query.get("scope", "node")
    if scope not in SCOPES:
        raise bad_request('`scope` must be one of "node", "cluster"')
    return scope == "cluster"


@route(
    "GET",
    "/v1/traffic",
    role=READ,
    query=[Parameter("scope", SCOPES, "Whose traffic to show; `node` by default.")],
    allowed_in_lockdown=True,
)
async def _traffic(
    call: Call,
) -> ClusterTrafficView | dict[Literal["traffic"], Sequence[TrafficView]]:
    """Show the traffic of the last 15 minutes, oldest first.

    For the cluster, the node asks the others at most every 5 s.
    """
    if _is_for_cluster(call):
        return await call.monitor.cluster_traffic.view()
    return {"traffic": call.monitor.traffic.points()}


@route(
    "PUT",
    "/v1/state",
    role=STEER,
    confirm=ConfirmPolicy(drains_node=True),
    body=[Parameter("state", SETTABLE_NODE_STATES, "The state of this node.", is_required=True)],
    errors={409: "busy"},
    allowed_in_lockdown=True,
)
async def _set_own_state(call: Call) -> dict[Literal["state"], str]:
    """Stop or resume directing new clients to this node.

    When this returns after draining, the floating addresses have moved to other nodes. The node
    stays a member, and still serves clients that connect to it.
    """
    requested = (await call.json_body()).get("state")
    if requested not in SETTABLE_NODE_STATES:
        raise bad_request('`state` must be one of "up", "draining"')

    was_drained = call.parts.addresses.is_away
    call.has_changed = was_drained != (requested == "draining")

    # A drained node gives its floating addresses to other nodes. Its readiness and the name server
    # follow the same flag, `is_away`.
    if requested == "draining":
        if call.parts.addresses.is_upgrading:
            raise AdminError(409, "busy", "the node is being upgraded; repeat this in a moment")
        log.info(
            "this node is draining by an operator's command: it releases its floating"
            " addresses, but keeps running"
        )
        await call.parts.addresses.stay_away()
    else:
        await call.parts.addresses.wait_for_drain()
        if call.parts.addresses.is_away:
            log.info("this node is no longer draining, by an operator's command")
            call.parts.addresses.come_back()
    return {"state": requested}


@route(
    "POST",
    "/v1/upgrade",
    role=EVERYTHING,
    confirm=ConfirmPolicy(skip_because="it only begins; the new process' status shows the result"),
    errors={409: "not_upgraded"},
    allowed_in_lockdown=True,
)
async def _upgrade(call: Call) -> Annotated[NextProcess, 202]:
    """Start the installed program, which takes this node over a moment later."""
    try:
        successor = await call.parts.upgrade()
    except UpgradeError as error:
        raise AdminError(409, "not_upgraded", str(error), faults=error.faults) from None
    call.status = 202
    return NextProcess(pid=successor.pid, admin=successor.admin)


@route(
    "POST",
    "/v1/leave",
    role=EVERYTHING,
    confirm=ConfirmPolicy(skip_because="it only begins; `cost_of_leaving` warns beforehand"),
    allowed_in_lockdown=True,
)
async def _leave(call: Call) -> Annotated[dict[Literal["leaving"], bool], 202]:
    """Make this node drain, leave its cluster and exit."""
    call.parts.leave()
    call.status = 202
    return {"leaving": True}


@route(
    "POST",
    "/v1/retire",
    role=EVERYTHING,
    confirm=ConfirmPolicy(
        skip_because="it only begins; the response names the members that have agreed"
    ),
    errors={409: "no_majority last_node not_confirmed"},
    allowed_in_lockdown=True,
)
async def _retire(call: Call) -> Annotated[dict[Literal["forgotten_by"], tuple[str, ...]], 202]:
    """Make this node leave, and the other members end its vote afterwards."""
    mesh = call.mesh
    # Voters are the members that count towards the majority.
    absent_voters = mesh.membership.voters - {mesh.name, *mesh.live_peers()}
    # `cost_of_leaving` is a warning if the other live voters have no majority without this node.
    if not mesh.is_quorate or (absent_voters and cost_of_leaving(mesh.membership)):
        message = "the others would have no majority; start or forget the missing members first"
        raise AdminError(409, "no_majority", message)
    # `proxies` are the members that serve clients; `synced` ones have the whole stick table.
    if not any(member.name in mesh.live_peers() and member.synced for member in mesh.proxies()):
        message = "no other node has the sessions; to stop this one anyway, use `meshlb leave`"
        raise AdminError(409, "last_node", message)

    # A member that acknowledges this will remove this node from the voters once it has left.
    receipt = await mesh.broadcasts.broadcast(RETIRING, b"")
    if not receipt.acknowledged:
        raise AdminError(
            409,
            "not_confirmed",
            "no member has agreed; run `meshlb leave` here, and"
            f" then `meshlb forget {mesh.name}` on another node",
        )
    call.parts.leave()
    call.status = 202
    return {"forgotten_by": receipt.acknowledged}
