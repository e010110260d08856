"""Keeps a client from naming its user, certificate, path or method in a header.

`routing.guarded_fields` lists such headers for each pool. They are removed, except those that
override the method: without them, an application would take a DELETE for a POST. Such a request is
refused instead if the method that it names is closed.

Nor does a node's request to a login service lose `X-Original-URL`, or the service would judge its
own host. A client can imitate such a request, so it is refused unless that header opens nothing.
"""

from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.fields import filter_fields, hyphenated
from meshlb.core.protocols.http.overrides import (
    METHOD_OVERRIDES,
    as_overridden,
    is_login_subrequest,
)
from meshlb.core.protocols.http.request import RequestHead
from meshlb.errors import DownstreamError
from meshlb.proxy.filters.filter import AdmissionResult, Filter, FilteredRequest
from meshlb.proxy.plans.steps import Count, Do, Step
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

_ORIGINAL_URL: Final = b"x-original-url"

_URL_MAY_BE_CLOSED: Final = (
    "a request for a login service has an `X-Original-URL` that may name a closed path of its pool;"
    " list the asking node in `trusted_proxies`, and that header in `trusted_headers`"
)


@dataclass(frozen=True, slots=True)
class FieldGuard(Filter):
    """Removes the headers with these `names` or `prefixes`, and their lookalikes.

    A trusted proxy may send those in `trusted`, which are the listener's `trusted_headers`.
    """

    names: frozenset[bytes]
    prefixes: tuple[bytes, ...]
    trusted: tuple[bytes, ...]

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        guarded = source.guarded_fields_of(settings) - METHOD_OVERRIDES
        if not guarded:
            return None
        prefixes = tuple(sorted(name for name in guarded if name.endswith(b"-")))
        trusted = tuple(name.lower().encode() for name in source.listener.trusted_headers)
        return source.shared((cls, guarded), cls, guarded.difference(prefixes), prefixes, trusted)

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        if (
            _ORIGINAL_URL not in self.names
            or not is_login_subrequest(request)
            or _ORIGINAL_URL in self._kept_names(state, request)
        ):
            return None
        error = DownstreamError(403, _URL_MAY_BE_CLOSED)
        state.note_error(error)
        state.failure_log.log_failed_request(error, state.peer, "", now=state.now)
        return LocalResponse(403, keep_alive=False)

    def readmit(
        self, state: FilteredRequest, request: RequestHead, previous: Filter | None
    ) -> AdmissionResult:
        return self.admit(state, request)

    def edit_client_fields(
        self, state: FilteredRequest, request: RequestHead, lines: bytes
    ) -> bytes:
        kept = self._kept_names(state, request)
        return filter_fields(lines, lambda name: self.withholds(name) and name.lower() not in kept)

    def _kept_names(self, state: FilteredRequest, request: RequestHead) -> tuple[bytes, ...]:
        kept = self.trusted if state.client_of(request).is_via_trusted_proxy else ()
        if is_login_subrequest(request) and state.may_keep_original_url(request):
            return (*kept, _ORIGINAL_URL)
        return kept

    def withholds(self, name: bytes) -> bool:
        normalised = hyphenated(name)
        return normalised in self.names or normalised.startswith(self.prefixes)

    def plan(self, draft: PlanDraft) -> None:
        if _ORIGINAL_URL in self.names:
            names = (b"x-original-method",)
            draft.admission_steps.append(Step(Do.LEAVE_IF_FIELD, names, Count.OPTION))
        if kept := tuple(filter(self.withholds, self.trusted)):
            draft.request_steps.append(Step(Do.ASK_IF_FIELD, kept))
        draft.request_steps.append(
            Step(Do.REMOVE, tuple(sorted(self.names)), self.prefixes or None)
        )

    def explain(self) -> str:
        return "removes headers that name a user, a certificate or another path"


@dataclass(frozen=True, slots=True)
class MethodGuard(Filter):
    """Refuses a request that names, in a header, a method that is closed for it."""

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        return cls() if source.guarded_fields_of(settings) >= METHOD_OVERRIDES else None

    def admit(self, state: FilteredRequest, request: RequestHead) -> AdmissionResult:
        overridden = as_overridden(request)
        if overridden is request or (overridden and not state.has_stricter_route(overridden)):
            return None
        return LocalResponse(403, keep_alive=False)

    def withholds(self, name: bytes) -> bool:
        """Withhold a method in a trailer, which comes too late to be judged."""
        return hyphenated(name) in METHOD_OVERRIDES

    def plan(self, draft: PlanDraft) -> None:
        names = tuple(sorted(METHOD_OVERRIDES))
        draft.admission_steps.append(Step(Do.LEAVE_IF_FIELD, names, Count.OPTION))

    def explain(self) -> str:
        return "refuses a header that names a closed method"
