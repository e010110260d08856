"""The `@route` decorator, which declares an admin route with its role, parameters and errors."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

from meshlb.admin.call import LIMIT_MAX, Call
from meshlb.admin.confirming import ConfirmPolicy
from meshlb.config.admin_tokens import AdminRole, AdminToken
from meshlb.errors import AdminError

READ: Final = AdminRole.READ
STEER: Final = AdminRole.STEER
"""This role may also change where traffic goes, for example by draining a backend."""
EVERYTHING: Final = AdminRole.EVERYTHING
"""Only this role may see a secret, or make a node read files, start a program or change members."""

Handler = Callable[[Call], Awaitable[object]]
"""The function that answers a route.

It returns a dataclass or a dict to send as JSON. It may return a `Response` instead, unless the
route's change is confirmed, which adds fields to the JSON.
"""


class Parameter(NamedTuple):
    """Documents a parameter of a query, or a field of a JSON body, for OpenAPI.

    The handler has to check the value itself.
    """

    name: str
    value_type: object
    """A type, a range of whole numbers, or a tuple of the allowed values."""
    description: str
    is_required: bool = False


MATCH_PARAMETER: Final = Parameter(
    "match", str, "Only items that contain this text, in upper or lower case."
)
LIMIT_RANGE: Final = range(1, LIMIT_MAX + 1)
"""The allowed values of the parameter `limit`."""


class AdminRoute(NamedTuple):
    """One method of one path; the decorator `route` explains the fields."""

    method: str
    path: str
    handler: Handler
    role: AdminRole | None
    confirm: ConfirmPolicy | None
    is_repeated_step: bool
    has_no_logged_start: bool
    query: Sequence[Parameter]
    body: Sequence[Parameter] | str
    errors: Mapping[int, str]
    allowed_in_lockdown: bool

    def check_role(self, token: AdminToken) -> None:
        """Raise `AdminError` unless `token` may use this route."""
        # The access check passes no token for a path that is open to all. So if a route without a
        # role gets one, its path is not open, and it needs the highest role.
        needed = self.role or EVERYTHING
        if not token.role.includes(needed):
            message = (
                f'this needs the role "{needed}", but the token "{token.name}" has the role'
                f' "{token.role}"; use another token'
            )
            raise AdminError(403, "role_needed", message)


def route(
    method: str,
    path: str,
    *,
    role: AdminRole | None,
    confirm: ConfirmPolicy | None = None,
    is_repeated_step: bool = False,
    has_no_logged_start: bool = False,
    query: Sequence[Parameter] = (),
    body: Sequence[Parameter] | str = (),
    errors: Mapping[int, str] | None = None,
    allowed_in_lockdown: bool = False,
) -> Callable[[Handler], AdminRoute]:
    """Declare a function in a module of `meshlb.admin.routes` to be the handler of a route.

    `make reference` describes the route for users in docs/openapi.json, from these arguments, the
    handler's docstring and its return type. That type may be `Annotated` with a media type other
    than JSON, and with the statuses of success if they are not just 200.

    Args:
        role: the least role that may use the route; None for the guard's `OPEN_PATHS`, which need
            no token.
        confirm: whether and how the nodes confirm that they have applied the route's change;
            required for every method but GET.
        is_repeated_step: whether a long command sends the request many times, such as for each page
            of a backup. The audit log omits it, but with the role `EVERYTHING` logs it now and
            then.
        has_no_logged_start: whether no logged request precedes such steps. Then they too are logged
            now and then.
        query: the parameters of the query string.
        body: the fields of a JSON body, or the media type of another kind of body.
        errors: the route's error codes by status, separated by spaces. Leave out those that any
            route may give, and those for an unknown name in its path.
        allowed_in_lockdown: whether the route works during a lockdown, in which the cluster still
            accepts secrets that are known to be stolen. If not, it then gives the error `stolen`.
    """
    assert (confirm is None) == (method == "GET"), f"{method} {path}: changes need `confirm`"
    return lambda handler: AdminRoute(
        method,
        path,
        handler,
        role,
        confirm,
        is_repeated_step,
        has_no_logged_start,
        query,
        body,
        errors or {},
        allowed_in_lockdown,
    )
