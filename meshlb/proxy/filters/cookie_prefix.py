"""Strips a server's name from a cookie, so that `web1~abc` becomes `abc`.

HAProxy's `cookie ... prefix` adds such names. After a migration (a pool's option `old_proxy`),
clients still send them, but the backends expect the values that they have set.
"""

from typing import Self

from meshlb.config.schema import RouteSettings
from meshlb.core.affinity.migration.old_proxy import without_prefix
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import Filter, FilteredRequest
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class CookiePrefix(Filter):
    """Restores the cookies with these `names` to the values that the backends have set."""

    names: tuple[bytes, ...]

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        old_proxies = (source.pools[name].settings.old_proxy for name in settings.pools)
        names = {
            old_proxy.cookie.encode()
            for old_proxy in old_proxies
            if old_proxy and old_proxy.cookie and old_proxy.part == "prefix"
        }
        return cls(tuple(sorted(names))) if names else None

    def edit_client_fields(
        self, state: FilteredRequest, request: RequestHead, lines: bytes
    ) -> bytes:
        for name in self.names:
            lines = without_prefix(lines, name)
        return lines

    def plan(self, draft: PlanDraft) -> None:
        """Have the C fast path cut the same prefixes."""
        draft.request_steps.extend(Step(Do.CUT_COOKIE_PREFIX, name) for name in self.names)

    def explain(self) -> str:
        return f"removes the server's name from the cookie {b', '.join(self.names).decode()}"
