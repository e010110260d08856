"""Bounds the work that the regular expressions of routes may do for one request.

RE2 takes linear time, but a tenant may write large expressions, and a client may send long texts.
Each search is first charged its worst-case cost, and most requests stay within `WORK_MAX`. Beyond
that, searches are charged their measured CPU time, usually a hundredth of the worst case. A request
over budget gets 414 or 431. Only the routes that are tried for a request are charged to it.

The spellings of a path with several readings are charged too, as each rule reads each of them.
"""

from collections.abc import Callable, Iterable
from time import thread_time
from typing import Final

from meshlb.core.expressions import Expression
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.routing.conditions import RouteConditions
from meshlb.proxy.routing.route import Route

WORK_MAX: Final = 2_000_000
"""The most RE2 instructions, in the worst case, for one request; further searches are timed.

A search cannot be interrupted, so a single one that may need more than this is not started.
"""

WORK_PER_EXTRA_VALUE: Final = 250
"""The cost, in instructions, of one more call of RE2. A head may repeat a name very often."""

WORK_PER_RESPELLED_BYTE: Final = 8
"""The cost, in instructions, of comparing one byte of a reading with the spellings of one rule."""

INSTRUCTION_S: Final = 8e-9
"""The most time that is charged per instruction, so that a GC pause causes no refusal."""

UNCHARGED_S: Final = 50e-6
"""The time of each search that is not charged, so that many cheap routes cause no refusal."""

TIMED_S_MAX: Final = 0.02
"""The most CPU time for the timed searches of one request."""


class TooCostlyError(Exception):
    """A request is beyond `WORK_MAX` or `TIMED_S_MAX`; it is refused with `status`."""

    def __init__(self, status: int) -> None:
        self.status = status


class RegexBudget:
    """The regex work that one request may still cause. Its methods raise `TooCostlyError`."""

    __slots__ = ("_spelling_work_left", "_time_left_s", "_work_left")

    def __init__(self) -> None:
        self._work_left = self._spelling_work_left = WORK_MAX
        self._time_left_s = TIMED_S_MAX

    def charge_path(self, expression: Expression, path: bytes) -> None:
        """Charge for an expression that is about to read `path`."""
        # A path without the expression's literal prefix is not searched.
        if expression.may_match(path):
            self._charge(expression.worst_case_work(len(path)), 414, expression.search_path, path)

    def charge_conditions(
        self, conditions: RouteConditions, request: RequestHead, path: bytes
    ) -> None:
        """Charge for the conditions of a route, which are about to be checked."""
        for expression in conditions.path_expressions:
            self.charge_path(expression, path)
        if conditions.field_expressions:
            for expression, texts in conditions.regex_inputs(request):
                work = sum(expression.worst_case_work(len(text)) for text in texts)
                work += WORK_PER_EXTRA_VALUE * max(0, len(texts) - 1)
                self._charge(work, 431, any, map(expression.matches, texts))

    def charge_spellings(self, rule_bytes: int, respelled: Iterable[bytes]) -> list[bytes]:
        """Return `respelled`, for which rules read `rule_bytes`; once over budget, time that."""
        work = rule_bytes * WORK_PER_RESPELLED_BYTE
        self._spelling_work_left -= work
        if self._spelling_work_left >= 0:
            return [*respelled]
        started_at = thread_time()
        spellings = [*respelled]
        self._time_left_s -= min(thread_time() - started_at, work * INSTRUCTION_S)
        if self._time_left_s < 0:
            raise TooCostlyError(414)
        return spellings

    def _charge[T](self, work: int, status: int, search: Callable[[T], object], text: T) -> None:
        """Charge a search its worst-case `work`; once over budget, run it and charge its time.

        Args:
            status: the status with which the request is refused if the search is too costly.
            search, text: `search(text)` runs the search. Its result is not used.
        """
        self._work_left -= work
        worst_case_s = work * INSTRUCTION_S
        if self._work_left >= 0 or worst_case_s <= UNCHARGED_S:
            return
        if work > WORK_MAX:
            raise TooCostlyError(status)

        started_at = thread_time()
        search(text)
        elapsed_s = min(thread_time() - started_at, worst_case_s)
        self._time_left_s -= max(0.0, elapsed_s - UNCHARGED_S)
        if self._time_left_s < 0:
            raise TooCostlyError(status)


def regex_work_per_byte(route: Route) -> tuple[int, int]:
    """Return the worst-case regex work of `route` per byte of the path, and of the head."""
    expression = route.host_path.expression
    conditions = route.conditions
    # An expression's `size` is its number of RE2 instructions, the most that one byte can cost.
    own_path_work = 0 if expression is None else expression.size
    if conditions is None:
        return own_path_work, 0
    return (
        own_path_work + sum(regex.size for regex in conditions.path_expressions),
        sum(regex.size for regex in conditions.field_expressions),
    )
