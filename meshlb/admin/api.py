"""The admin API as an ASGI application, made of the handlers in `meshlb.admin.routes`.

This module does what all routes have in common. It checks the role of the request's token, calls
the handler, and encodes its result as JSON. If the request changes something, it also writes that
to the audit log (`audit_log`), and asks the nodes whether they have applied it (`confirming`).

A view is a dataclass from `meshlb.views`, whose fields are those of a JSON object in a response.
docs/admin-api.md and docs/openapi.json describe the API for its users.
"""

import json
from collections.abc import Awaitable, Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import structlog
import trio
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route

from meshlb.admin.call import Call
from meshlb.admin.callers import caller
from meshlb.admin.commands import consequences
from meshlb.admin.confirming import ChangeQuery, ConfirmPolicy
from meshlb.admin.guard import error_response, token_of
from meshlb.admin.parts import AdminParts
from meshlb.admin.route import EVERYTHING, AdminRoute
from meshlb.admin.routes import (
    backends,
    backup,
    blocks,
    configuration,
    findings,
    keys,
    listeners,
    members,
    own_node,
    pins,
    pools,
    rebalance,
    splits,
    upgrades,
)
from meshlb.errors import AdminError, UnsendableError
from meshlb.logs.bugs import report_bug

ROUTE_MODULES: Final = (
    backends,
    backup,
    blocks,
    configuration,
    findings,
    keys,
    listeners,
    members,
    own_node,
    pins,
    pools,
    rebalance,
    splits,
    upgrades,
)

ROUTES: Final = tuple(
    attribute
    for module in ROUTE_MODULES
    for attribute in vars(module).values()
    if isinstance(attribute, AdminRoute)
)

JSON_PIECES_PER_TIME_SLICE: Final = 200
"""How many pieces of a response are encoded before other tasks of the node may run."""

VALUES_PER_PIECE_MAX: Final = 200
"""The most values that are encoded as one piece, which takes some 50 µs."""

SCALAR_TYPES: Final = frozenset((str, int, float, bool, type(None)))

CLIENT_GONE: Final = 499
"""The status for a client that has disconnected, as in nginx's log. No client receives it."""

ERROR_CODES_BY_STATUS: Final = {404: "not_found", 405: "method_not_allowed"}
"""The API's `code` for each error that Starlette's router raises."""


log = structlog.get_logger(__name__)


def build_app(parts: AdminParts) -> Starlette:
    """Return the API of a node as an ASGI application."""
    routes_by_path: dict[str, dict[str, AdminRoute]] = {}
    for route in ROUTES:
        routes_by_path.setdefault(route.path, {})[route.method] = route
    return Starlette(
        routes=[
            Route(
                path,
                partial(_respond, parts, routes_by_method),
                methods=list(routes_by_method),
                name=path,
            )
            for path, routes_by_method in routes_by_path.items()
        ],
        exception_handlers={
            AdminError: _on_admin_error,
            HTTPException: _on_http_error,
            Exception: _on_unexpected_error,
        },
    )


async def _respond(
    parts: AdminParts, routes_by_method: Mapping[str, AdminRoute], request: Request
) -> Response:
    """Answer a request; `routes_by_method` has the routes of its path."""
    route = routes_by_method["GET" if request.method == "HEAD" else request.method]
    if (token := token_of(request.scope)) is not None:
        route.check_role(token)
    # During a lockdown, the cluster still accepts secrets that are known to be stolen. A node
    # without a cluster has no `keys`.
    if not route.allowed_in_lockdown and parts.mesh.keys is not None:
        parts.mesh.keys.refuse_in_lockdown()

    call = Call(parts, request)
    make_response = partial(_run_route, route, call)
    if request.method == "GET":
        response = await _cancel_on_disconnect(request, make_response)
    else:
        response = await make_response()
    if route.confirm is not None:
        response.headers.update(
            _changed_header(has_changed=call.has_changed and not route.confirm.is_read_only)
        )
    if token is not None:
        # The dashboard hides its buttons if the token may only read.
        response.headers["Meshlb-Role"] = token.role
    return response


def _changed_header(*, has_changed: bool) -> dict[str, str]:
    """Return the header that says whether a request has, or may have, changed anything."""
    return {"Meshlb-Changed": "true" if has_changed else "false"}


async def _run_route(route: AdminRoute, call: Call) -> Response:
    """Call the route's handler, with the audit entry and the confirmation that it declares."""
    try:
        if route.confirm is None:  # A GET, which changes nothing.
            result = await route.handler(call)
        # `skip_because` is the reason why this route's change needs no confirmation.
        elif route.confirm.skip_because:
            result = await _run_and_audit(route, call)
        else:
            result = await _run_and_confirm(route, call, route.confirm)
    except UnsendableError as error:
        raise AdminError(413, "too_large", str(error)) from None
    return (
        result if isinstance(result, Response) else await _json_response(result, status=call.status)
    )


async def _run_and_audit(route: AdminRoute, call: Call) -> object:
    """Call the route's handler, and return its result; log the request and who has sent it."""
    # Identify the caller first, because it may disconnect while the handler runs.
    token = token_of(call.request.scope)
    verified_caller = f"token {token.name} ({caller()})" if token and token.name else caller()

    def audit() -> None:
        # A long command sends many requests as its steps, which would flood the log. Steps that
        # need no earlier, logged request are still logged now and then, so that they leave a trace.
        # So are those that need the highest role, `EVERYTHING`.
        audit_log = call.parts.audit_log
        if not route.is_repeated_step:
            audit_log.log_request(call.request, call.parsed_body, verified_caller)
        elif route.role is EVERYTHING or route.has_no_logged_start:
            audit_log.log_step(call.request, token.name if token else "", verified_caller)

    try:
        result = await route.handler(call)
    except AdminError as error:
        # `has_changed` says that the request may have changed something before it failed.
        if error.has_changed:
            audit()
        raise
    audit()
    return result


async def _run_and_confirm(
    route: AdminRoute, call: Call, policy: ConfirmPolicy
) -> dict[str, object]:
    """Make a change; add to the handler's result the nodes that have applied it, and warnings."""
    confirmations = call.parts.confirmations
    before = confirmations.snapshot()
    result = _view_to_dict(await _run_and_audit(route, call))

    # Unless the handler has set its own query, the nodes check which pools have no backend left.
    pool_or_split = call.path.get("pool", call.path.get("split", ""))
    scope = consequences.ALL_POOLS if policy.affects_all_pools else pool_or_split
    change_query = call.change_query or ChangeQuery(scope)
    return {**result, **await confirmations.confirm_change(change_query, before, result, policy)}


async def _cancel_on_disconnect(
    request: Request, make_response: Callable[[], Awaitable[Response]]
) -> Response:
    """Return the response to a GET request; stop computing it when the client disconnects."""
    response: Response | None = None
    failure: Exception | None = None

    async def watch_for_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch_for_disconnect)
        try:
            response = await make_response()
        except Exception as error:
            # Raise it only after the nursery, which would wrap it in an exception group.
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return response or Response(status_code=CLIENT_GONE)


async def _json_response(result: Any, *, status: int) -> Response:
    """Encode `result` as a JSON response, and let other tasks run while a large one is encoded."""
    pieces = []
    for count, piece in enumerate(_json_pieces(result), 1):
        pieces.append(piece)
        if count % JSON_PIECES_PER_TIME_SLICE == 0:
            await trio.lowlevel.checkpoint()
    return Response(
        "".join(pieces),
        status_code=status,
        headers={"Cache-Control": "no-store"},
        media_type="application/json",
    )


def _view_to_dict(value: Any) -> Any:
    """Return the fields of a view as a dict, without copying them, and any other value as it is."""
    names = getattr(value, "__dataclass_fields__", None)
    return value if names is None else {name: getattr(value, name) for name in names}


_encode_json: Final = json.JSONEncoder(
    ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_view_to_dict
).encode


def _json_pieces(value: Any) -> Iterator[str]:
    """Yield the JSON of a view, dict or list; each item of a large one is a piece of its own."""
    value = _view_to_dict(value)
    if not _is_large(value):
        yield _encode_json(value)
    elif isinstance(value, dict):
        for index, (name, item) in enumerate(value.items()):
            yield f"{',' if index else '{'}{_encode_json(name)}:"
            yield from _json_pieces(item)
        yield "}"
    else:
        for index, item in enumerate(value):
            yield "," if index else "["
            yield from _json_pieces(item)
        yield "]"


def _is_large(value: object) -> bool:
    """Return whether `value` has more than `VALUES_PER_PIECE_MAX` values, at any depth."""
    count = 0
    pending = [value]
    while pending:
        items = _view_to_dict(pending.pop())
        if isinstance(items, dict | tuple | list):
            count += len(items)
            if count > VALUES_PER_PIECE_MAX:
                return True
            members = items.values() if isinstance(items, dict) else items
            pending += [item for item in members if type(item) not in SCALAR_TYPES]
    return False


async def _on_admin_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, AdminError)
    headers = _changed_header(has_changed=error.has_changed)
    return error_response(error.status, error.code, str(error), headers, faults=error.faults)


async def _on_http_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    code = ERROR_CODES_BY_STATUS.get(error.status_code, "error")
    headers = dict(error.headers or {})
    return error_response(error.status_code, code, error.detail.lower(), headers)


async def _on_unexpected_error(request: Request, error: Exception) -> Response:
    if isinstance(error, ClientDisconnect):
        return Response(status_code=CLIENT_GONE)
    path = request.scope["path"]
    report_bug("admin API", "internal error while handling an admin API request", path=path)
    return error_response(500, "internal", "internal error; see the node's log")
