"""Bounds the work that regular expressions may do for one request.

RE2 takes linear time, but a tenant chooses the expressions and a client the text. So before an
expression runs, its size times the length of its text is charged to the request. Routes that a
request does not reach cost it nothing. Must not know the order of routes.
"""

from typing import Final

from meshlb.core.expressions import Expression
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.proxy.routing.route import Route

WORK_MAX: Final = 2_000_000
"""The most instructions times bytes in the search for one route; each takes up to 8 ns.

That is a path of 8 KiB for 25 usual expressions with the same beginning. A request that needs more
gets 414 or 431.
"""


class TooCostlyError(Exception):
    """A request is beyond `WORK_MAX`; it is refused with `status`."""

    def __init__(self, status: int) -> None:
        self.status = status


class WorkBudget:
    """The work that is left for one request. Its methods raise `TooCostlyError`."""

    __slots__ = ("_left",)

    def __init__(self) -> None:
        self._left = WORK_MAX

    def charge_path(self, expression: Expression, path: bytes) -> None:
        """Charge for an expression that is about to read `path`."""
        if expression.may_match(path):
            self._charge(expression.size * len(path), 414)

    def charge_conditions(
        self, conditions: RouteConditions, request: RequestHead, path: bytes
    ) -> None:
        """Charge for the conditions of a route, which are about to be checked."""
        for expression in conditions.path_expressions:
            self.charge_path(expression, path)
        for name, expression in conditions.field_expressions:
            text = request.field(name) if name else request.target.partition(b"?")[2]
            self._charge(expression.size * len(text or b""), 431)

    def _charge(self, work: int, status: int) -> None:
        self._left -= work
        if self._left < 0:
            raise TooCostlyError(status)


def sizes_of(route: Route) -> tuple[int, int]:
    """Return the most work of `route` for each byte of a path, and of the whole head."""
    of_path, conditions = 0 if route.expression is None else route.expression.size, route.conditions
    if conditions is None:
        return of_path, 0
    return (
        of_path + sum(each.size for each in conditions.path_expressions),
        sum(each.size for _, each in conditions.field_expressions),
    )
