"""Refuses clients without a certificate: the option `require_certificate`.

Unlike other filters, this one is applied by the `RouteTable` during route matching. The refusal has
to hold for every interpretation of an ambiguous path, and for open tunnels after a reload.
"""

from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.tls.client_identity import has_certificate
from meshlb.proxy.actions.fixed_answer import FixedAnswer
from meshlb.proxy.filters.filter import Filter, Responder
from meshlb.proxy.plans.facts import CERTIFICATE_VERIFIED
from meshlb.proxy.plans.steps import Count, Do, Step
from meshlb.proxy.route_parts.plan_draft import (
    ALWAYS_VALID,
    CallbackResult,
    PlanDraft,
    PlanRequest,
    plan_callback,
)
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass


@dataclass(frozen=True, slots=True, eq=False)
class ClientCertificate(Filter):
    """Requires that the listener has verified a certificate of the client."""

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        # The filter has no settings, so all routes of the listener share one instance.
        return source.shared(cls, cls) if settings.require_certificate else None

    def for_responder(self, responder: Responder) -> Filter | None:
        """Return this filter, which applies to responses from any source."""
        return self

    def refusal_of(self, client: bytes) -> FixedAnswer | None:
        """Return a 403 to send instead of the route's action, or None if `client` is admitted.

        `client` is its address, as a `bytes` subclass that also has any TLS details.
        """
        return None if has_certificate(client) else FixedAnswer(403, refuses=True)

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code hand clients without a certificate over to Python."""
        # `Count.LOGIN` is the reason under which the metrics count such a hand-over.
        draft.admission_steps.append(Step(Do.LEAVE_UNLESS, _HAS_CERTIFICATE, Count.LOGIN))

    def explain(self) -> str:
        return "requires a client certificate"


def _decide_has_certificate(plan_request: PlanRequest) -> CallbackResult:
    """Tell the C code whether the client has a certificate; the result does not expire."""
    return ALWAYS_VALID, has_certificate(plan_request.client.address)


_HAS_CERTIFICATE: Final = plan_callback([CERTIFICATE_VERIFIED], _decide_has_certificate)
"""The callback for the C code, whose result is cached by the certificate's verification status."""
