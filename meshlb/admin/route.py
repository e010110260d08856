"""The `@route` decorator, which declares an admin route with its role, parameters and errors."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final, NamedTuple

from meshlb.admin.call import LIMIT_MAX, Call
from meshlb.admin.confirming import Change
from meshlb.config.admin_tokens import AdminRole, AdminToken
from meshlb.errors import AdminError

READ: Final = AdminRole.READ
STEER: Final = AdminRole.STEER
EVERYTHING: Final = AdminRole.EVERYTHING
"""Only this role may see a secret, or make a node read files, start a program or change members."""

Handler = Callable[[Call], Awaitable[object]]
"""Returns a view or a dict to send as JSON, or a `Response` if no confirmation is added."""


class Parameter(NamedTuple):
    """A parameter of a query, or a field of a JSON body. The route itself checks its value."""

    name: str
    kind: object
    """A type, a range of whole numbers, or a tuple of the allowed values."""
    meaning: str
    is_required: bool = False


MATCH: Final = Parameter("match", str, "Only items that contain this text, in upper or lower case.")
LIMITS: Final = range(1, LIMIT_MAX + 1)


class AdminRoute(NamedTuple):
    """One method of one path; see `route`."""

    method: str
    path: str
    handler: Handler
    role: AdminRole | None
    confirm: Change | None
    is_step: bool
    stands_alone: bool
    query: Sequence[Parameter]
    body: Sequence[Parameter] | str
    errors: Mapping[int, str]
    in_lockdown: bool

    def check_role(self, token: AdminToken) -> None:
        """Raise `AdminError` unless `token` may use this route."""
        needed = self.role or EVERYTHING  # Only the guard can open a path.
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
    confirm: Change | None = None,
    is_step: bool = False,
    stands_alone: bool = False,
    query: Sequence[Parameter] = (),
    body: Sequence[Parameter] | str = (),
    errors: Mapping[int, str] | None = None,
    in_lockdown: bool = False,
) -> Callable[[Handler], AdminRoute]:
    """Make a function in a module of `meshlb.admin.routes` a route.

    `make reference` describes it for users in docs/openapi.json, by these arguments, its docstring
    and its return type. That type may be `Annotated` with a media type other than JSON, and with
    the statuses of success if they are not just 200.

    Args:
        role: the least role that may use it; None for the guard's `OPEN_PATHS`.
        confirm: how its change is confirmed; required for every method but GET.
        is_step: whether a waiting command repeats it, so that the audit log omits it. With
            the role `EVERYTHING` it is logged now and then.
        stands_alone: whether no logged change precedes such a step, so that it is logged likewise.
        body: the fields of a JSON body, or the media type of another one.
        errors: its error codes by status, separated by spaces. Leave out those that any route may
            give, and those for an unknown name in its path.
        in_lockdown: whether it works while stolen secrets are accepted (see the error `stolen`).
    """
    assert (confirm is None) == (method == "GET"), f"{method} {path}: changes need `confirm`"
    return lambda handler: AdminRoute(
        method,
        path,
        handler,
        role,
        confirm,
        is_step,
        stands_alone,
        query,
        body,
        errors or {},
        in_lockdown,
    )
