"""The admin API as an ASGI application, made of the functions in `meshlb.admin.routes`.

Around each route, this module checks the token's role, writes a change to the `audit_log`,
has the nodes confirm it (`confirming`), and encodes the response as JSON.

docs/admin-api.md and docs/openapi.json describe the API for its users.
"""

import dataclasses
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
from meshlb.admin.confirming import Change, ChangeQuery
from meshlb.admin.guard import error_response, token_of
from meshlb.admin.parts import AdminParts
from meshlb.admin.route import EVERYTHING, AdminRoute
from meshlb.admin.routes import (
    backends,
    backup,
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
from meshlb.errors import AdminError
from meshlb.logs.bugs import report_bug
from meshlb.model import BackendState

SUBJECTS: Final = (
    backends,
    backup,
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
    each for subject in SUBJECTS for each in vars(subject).values() if isinstance(each, AdminRoute)
)

PIECES_PER_TURN: Final = 200
"""Parts of a response to encode before other tasks of the node get their turn."""

CLIENT_GONE: Final = 499
"""The status for a client that has disconnected, as in nginx's log. No client receives it."""

CODES: Final = {404: "not_found", 405: "method_not_allowed"}

PLAIN: Final = frozenset((str, int, float, bool, type(None), BackendState))

_encode: Final = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode

log = structlog.get_logger(__name__)


def build_app(parts: AdminParts) -> Starlette:
    """Return the API of a node as an ASGI application."""
    paths: dict[str, dict[str, AdminRoute]] = {}
    for each in ROUTES:
        paths.setdefault(each.path, {})[each.method] = each
    return Starlette(
        routes=[
            Route(path, partial(_respond, parts, methods), methods=list(methods), name=path)
            for path, methods in paths.items()
        ],
        exception_handlers={
            AdminError: _on_admin_error,
            HTTPException: _on_http_error,
            Exception: _on_our_error,
        },
    )


async def _respond(
    parts: AdminParts, methods: Mapping[str, AdminRoute], request: Request
) -> Response:
    route = methods["GET" if request.method == "HEAD" else request.method]
    if (token := token_of(request.scope)) is not None:
        route.check_role(token)
    if not route.in_lockdown and parts.mesh.keys is not None:
        parts.mesh.keys.refuse_in_lockdown()
    answer = partial(_answer, route, Call(parts, request))
    response = await (_while_wanted(request, answer) if request.method == "GET" else answer())
    if token is not None:
        response.headers["Meshlb-Role"] = token.role
    return response


async def _answer(route: AdminRoute, call: Call) -> Response:
    if route.confirm is None:
        answer = await route.handler(call)
    elif route.confirm.exempt:
        answer = await _logged(route, call)
    else:
        answer = await _confirmed(route, call, route.confirm)
    return answer if isinstance(answer, Response) else await _json(answer, status=call.status)


async def _logged(route: AdminRoute, call: Call) -> object:
    """Carry out a command, and log who has given it."""
    token = token_of(call.request.scope)  # The caller may be gone afterwards.
    by = f"token {token.name} ({caller()})" if token and token.name else caller()
    answer = await route.handler(call)
    if not route.is_step:
        call.parts.audit_log.note(call.request, call.parsed_body, by)
    elif route.role is EVERYTHING or route.stands_alone:  # These need no earlier request.
        call.parts.audit_log.note_page(call.request, token.name if token else "", by)
    return answer


async def _confirmed(route: AdminRoute, call: Call, change: Change) -> dict[str, object]:
    """Carry out a command; add to its response the nodes that have applied it, and warnings."""
    confirmations = call.parts.confirmations
    before = confirmations.before_change()
    answer = _fields(await _logged(route, call))
    named = call.path.get("pool", call.path.get("split", ""))
    scope = consequences.EVERYTHING if change.affects_all_pools else named
    change_query = call.change_query or ChangeQuery(scope)
    return {**answer, **await confirmations.of_change(change_query, before, answer, change)}


async def _while_wanted(request: Request, answer: Callable[[], Awaitable[Response]]) -> Response:
    """Return the response to a GET request; stop computing it when the client disconnects."""
    made: Response | None = None
    failure: Exception | None = None

    async def watch() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        try:
            made = await answer()
        except (
            Exception
        ) as error:  # Raised below, outside of the nursery, which would put it in a group.
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
    return made or Response(status_code=CLIENT_GONE)


async def _json(answer: Any, *, status: int) -> Response:
    pieces = []
    for count, piece in enumerate(_pieces(answer), 1):
        pieces.append(piece)
        if count % PIECES_PER_TURN == 0:
            await trio.lowlevel.checkpoint()
    return Response(
        "".join(pieces),
        status_code=status,
        headers={"Cache-Control": "no-store"},
        media_type="application/json",
    )


def _fields(value: Any) -> Any:
    """Return the fields of a view by name, and any other value as it is."""
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    return value


def _pieces(value: Any) -> Iterator[str]:
    """Yield the JSON of a view, dict or list in pieces, each with at most one level of nesting."""
    if isinstance(value, tuple | list):
        between = "["
        for item in value:
            yield between
            yield from _pieces(item)
            between = ","
        yield "]" if value else "[]"
        return
    named = _fields(value)
    if not isinstance(named, dict) or all(type(item) in PLAIN for item in named.values()):
        yield _encode(named)
        return
    between = "{"
    for name, item in named.items():
        yield f"{between}{_encode(name)}:"
        yield from _pieces(item)
        between = ","
    yield "}"


async def _on_admin_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, AdminError)
    return error_response(error.status, error.code, str(error), faults=error.faults)


async def _on_http_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    code = CODES.get(error.status_code, "error")
    headers = dict(error.headers or {})
    return error_response(error.status_code, code, error.detail.lower(), headers)


async def _on_our_error(request: Request, error: Exception) -> Response:
    if isinstance(error, ClientDisconnect):
        return Response(status_code=CLIENT_GONE)
    path = request.scope["path"]
    report_bug("admin API", "internal error while handling an admin API request", path=path)
    return error_response(500, "internal", "internal error; see the node's log")
