"""Gives the backend another path and query than the client has asked for: the option `rewrite`."""

import re
from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.placeholders import IN_TARGETS, as_parameter
from meshlb.proxy.filters.filter import Filter
from meshlb.proxy.plans.facts import Fact, Piece
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.place import WHOLE_SITE, RoutePlace, place_in, without_double_dots
from meshlb.proxy.route_parts.plan_draft import PlanDraft, filled
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

_split_target = re.compile(f"({IN_TARGETS.pattern})").split
"""Splits a target into its text (even indexes) and its placeholders (odd indexes)."""


@dataclass(frozen=True, slots=True, eq=False)
class Rewrite(Filter):
    """Replaces the request target by the template `rewrite`.

    `place` is the host and path that the route matches. In the template, `{1}`, `{2}`, … stand for
    the text that the stars or groups of that path have captured.
    """

    rewrite: bytes
    place: RoutePlace

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not settings.rewrite:
            return None
        rewrite = settings.rewrite.encode()
        paths = (settings.path, settings.path_regex)
        return source.shared((cls, rewrite, paths), lambda: cls(rewrite, place_in(settings)))

    def edit_target(self, target: bytes) -> bytes | None:
        if target == WHOLE_SITE:
            return None  # `OPTIONS *` has no path.
        parts = self.place.parts_of(target)
        path, question_mark, query = self.rewrite.partition(b"?")
        path = IN_TARGETS.fill(path, parts)
        # Captured text must not form a `..` segment that leads out of the new path.
        path = without_double_dots(path if path.startswith(b"/") else b"/" + path)
        if not question_mark:
            return path + parts.query

        # The client's query follows that of the template, unless the template ends with `?`.
        template_query = IN_TARGETS.fill(query.removesuffix(b"?"), parts, as_parameter)
        client_query = b"" if self.rewrite.endswith(b"?") else parts.query[1:]
        query = b"&".join(filter(None, (template_query, client_query)))
        return b"%b?%b" % (path, query) if query else path

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code replace the path, if it can.

        It asks Python for the head if the template has a query, or a placeholder other than `{1}`
        to `{9}`.
        """
        path_template = filled(_split_target(self.rewrite.decode()), self.place.star_facts())
        if path_template is None or b"?" in self.rewrite:
            draft.request.append(Step(Do.ASK))
        else:
            draft.request.append(Step(Do.SET_TARGET, (*path_template, Piece(Fact.QUERY))))

    def explain(self) -> str:
        return f"rewrites the path to {self.rewrite.decode().partition('?')[0]}"
