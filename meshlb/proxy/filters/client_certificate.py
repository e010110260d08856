"""Refuses clients without a certificate: the option `require_certificate`.

Unlike other filters, this one is applied by the `RouteTable` during route matching. The refusal has
to hold for every interpretation of an ambiguous path, and for open tunnels after a reload.
"""

from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.tls.client_identity import has_certificate
from meshlb.proxy.actions.fixed_answer import FixedAnswer
from meshlb.proxy.filters.filter import Filter, Responder
from meshlb.proxy.plans.facts import VERIFIED
from meshlb.proxy.plans.steps import Count, Do, Step
from meshlb.proxy.route_parts.plan_draft import ALWAYS, Decided, PlanDraft, PlanRequest, question
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class ClientCertificate(Filter):
    """Requires that the listener has verified a certificate of the client."""

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        return source.shared(cls, cls) if settings.require_certificate else None

    def for_responder(self, responder: Responder) -> Filter | None:
        return self

    def refusal_of(self, client: bytes) -> FixedAnswer | None:
        """Return the action that replaces the route's own for `client`; None: it is admitted."""
        return None if has_certificate(client) else FixedAnswer(403, refuses=True)

    def plan(self, draft: PlanDraft) -> None:
        draft.admit.append(Step(Do.LEAVE_UNLESS, _IS_CERTIFIED, Count.LOGIN))

    def explain(self) -> str:
        return "requires a client certificate"


def _is_certified(asked: PlanRequest) -> Decided:
    return ALWAYS, has_certificate(asked.client.address)


_IS_CERTIFIED: Final = question([VERIFIED], _is_certified)
