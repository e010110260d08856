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


@dataclass(frozen=True, slots=True, eq=False)
class Rewrite(Filter):
    """Replaces the target by `rewrite`; `{1}`, `{2}`, … are captures of the pattern `place`."""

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
            return None
        parts = self.place.parts_of(target)
        path, mark, query = self.rewrite.partition(b"?")
        path = IN_TARGETS.fill(path, parts)
        path = without_double_dots(path if path.startswith(b"/") else b"/" + path)
        if not mark:
            return path + parts.query
        own = IN_TARGETS.fill(query.removesuffix(b"?"), parts, as_parameter)
        kept = b"" if self.rewrite.endswith(b"?") else parts.query[1:]
        query = b"&".join(filter(None, (own, kept)))
        return b"%b?%b" % (path, query) if query else path

    def plan(self, draft: PlanDraft) -> None:
        path = filled(_split_target(self.rewrite.decode()), self.place.star_facts())
        if path is None or b"?" in self.rewrite:
            draft.request.append(Step(Do.ASK))
        else:
            draft.request.append(Step(Do.SET_TARGET, (*path, Piece(Fact.QUERY))))

    def explain(self) -> str:
        return f"rewrites the path to {self.rewrite.decode().partition('?')[0]}"
