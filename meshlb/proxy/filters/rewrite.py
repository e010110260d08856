"""Gives the backend another path and query than the client has asked for: the option `rewrite`."""

import re
from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.placeholders import URL_PLACEHOLDERS, escape_for_query
from meshlb.proxy.filters.filter import Filter
from meshlb.proxy.plans.facts import Fact, Piece
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.host_path import (
    ASTERISK_TARGET,
    HostPath,
    host_path_of,
    without_double_dots,
)
from meshlb.proxy.route_parts.plan_draft import PlanDraft, template_from_parts
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

_split_target = re.compile(f"({URL_PLACEHOLDERS.pattern})").split
"""Splits a target into its text (even indexes) and its placeholders (odd indexes)."""


@dataclass(frozen=True, slots=True, eq=False)
class Rewrite(Filter):
    """Replaces the request target by the template `rewrite`.

    `place` is the host and path that the route matches. In the template, `{1}`, `{2}`, … stand for
    the text that the stars or groups of that path have captured.
    """

    rewrite: bytes
    place: HostPath

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not settings.rewrite:
            return None
        rewrite = settings.rewrite.encode()
        paths = (settings.path, settings.path_regex)
        # Routes with the same template and paths share one instance.
        return source.shared((cls, rewrite, paths), lambda: cls(rewrite, host_path_of(settings)))

    def edit_target(self, target: bytes) -> bytes | None:
        if target == ASTERISK_TARGET:
            return None  # `OPTIONS *` has no path.
        parts = self.place.url_parts_of(target)
        path, question_mark, query = self.rewrite.partition(b"?")
        path = URL_PLACEHOLDERS.fill(path, parts)
        # Captured text must not form a `..` segment that leads out of the new path.
        path = without_double_dots(path if path.startswith(b"/") else b"/" + path)
        if not question_mark:
            return path + parts.query

        # The client's query follows that of the template, unless the template ends with `?`.
        template_query = URL_PLACEHOLDERS.fill(query.removesuffix(b"?"), parts, escape_for_query)
        client_query = b"" if self.rewrite.endswith(b"?") else parts.query[1:]
        query = b"&".join(filter(None, (template_query, client_query)))
        return b"%b?%b" % (path, query) if query else path

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code replace the path, if it can.

        It asks Python for the head if the template has a query, or a placeholder other than `{1}`
        to `{9}`.
        """
        path_template = template_from_parts(
            _split_target(self.rewrite.decode()), self.place.capture_facts()
        )
        if path_template is None or b"?" in self.rewrite:
            draft.request_steps.append(Step(Do.ASK))
        else:
            draft.request_steps.append(Step(Do.SET_TARGET, (*path_template, Piece(Fact.QUERY))))

    def explain(self) -> str:
        return f"rewrites the path to {self.rewrite.decode().partition('?')[0]}"
