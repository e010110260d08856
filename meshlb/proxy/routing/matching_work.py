"""Bounds the work that the regular expressions of one host may do for one request.

RE2 takes linear time, but a tenant chooses the expressions and a client the text. So the sizes of
the expressions are multiplied by the lengths of their texts before any of them runs. Must not know
the order of routes.
"""

from collections.abc import Sequence
from typing import Final

from meshlb.core.expressions import Expression
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.routing.route import FIELDS_TOO_COSTLY, PATH_TOO_COSTLY, Route

WORK_MAX: Final = 2_000_000
"""The most instructions times bytes for one request; each takes up to 8 ns.

That is a path of 8 KiB for 25 usual expressions with the same beginning. A request that needs more
gets 414 or 431.
"""


class MatchingWork:
    """The expressions of some routes.

    Attributes:
        per_path_byte, per_head_byte: the sizes of those that read the path, and of all others. The
            C code carries a request if these prove that it is within the limit.
    """

    __slots__ = ("_of_fields", "_of_paths", "per_head_byte", "per_path_byte")

    def __init__(self) -> None:
        self._of_paths: list[Expression] = []
        self._of_fields: list[tuple[bytes, Expression]] = []
        self.per_path_byte = self.per_head_byte = 0

    def add(self, route: Route) -> None:
        """Count the expressions of `route`."""
        of_paths, says = [route.expression], []
        if route.conditions is not None:
            of_paths += [each.place.expression for each in route.conditions.unless]
            says = [route.conditions.says, *(each.says for each in route.conditions.unless)]
        for expression in filter(None, of_paths):
            self._of_paths.append(expression)
            self.per_path_byte += expression.size
        for name, expression in (found for each in says for found in each.expressions()):
            self._of_fields.append((name, expression))
            self.per_head_byte += expression.size

    def for_path(self, path: bytes) -> int:
        """Return the most work for one reading of a path."""
        return len(path) * sum(each.size for each in self._of_paths if each.may_match(path))

    def for_fields(self, request: RequestHead) -> int:
        """Return the most work for the header fields, the cookies and the query of `request`."""
        query = request.target.partition(b"?")[2]
        return sum(
            expression.size * len((request.field(name) or b"") if name else query)
            for name, expression in self._of_fields
        )


def refusal(
    works: Sequence[MatchingWork], paths: Sequence[bytes], request: RequestHead | None
) -> Route | None:
    """Return the route that refuses a request beyond `WORK_MAX`, or None if it is within.

    Args:
        paths: the forms of its path that will be matched.
        request: None if the conditions of routes will not be checked.
    """
    of_fields = 0 if request is None else sum(work.for_fields(request) for work in works)
    sizes = sum(work.per_path_byte for work in works)
    if of_fields + sizes * sum(map(len, paths)) <= WORK_MAX:
        return None
    of_path = sum(work.for_path(path) for work in works for path in paths)
    if of_fields + of_path <= WORK_MAX:
        return None
    return PATH_TOO_COSTLY if of_path > of_fields else FIELDS_TOO_COSTLY
