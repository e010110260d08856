"""Changes the headers of requests: `headers.set_request` and the options next to it.

It also removes login and certificate fields that a client has forged. See `rewriting.headers`.
"""

from typing import Final, Self

from meshlb.config.schema import HeaderSettings, RouteSettings
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import Filter, FilteredRequest
from meshlb.proxy.logins.login_settings import edits_with_login
from meshlb.proxy.rewriting.certificate_fields import withholding
from meshlb.proxy.rewriting.headers import HeaderEdits
from meshlb.proxy.route_parts.header_steps import header_steps
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource, has_backends
from meshlb.records import dataclass

_REQUEST_ID: Final = ("X-Request-ID", "{request_id}")


@dataclass(frozen=True, slots=True, eq=False)
class RequestHeaders(Filter):
    """Applies `edits`. `backend_host` is the `Host` that they set; see `backend_host_in`."""

    edits: HeaderEdits
    backend_host: bytes

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not has_backends(settings):
            return None
        is_service = bool(source.login_pools) and not source.login_pools.isdisjoint(settings.pools)
        if source.identity_fields:
            settings = withholding(settings, source.identity_fields)
        if settings.files and not settings.pools and source.error_pages_of(settings):
            # Error pages show the request id, so clients must not be able to choose it.
            numbered = (_REQUEST_ID, *settings.headers.set_request)
            headers = settings.headers.model_copy(update={"set_request": numbered})
            settings = settings.model_copy(update={"headers": headers})
        common = source.listener.headers
        if settings.headers.model_fields_set or settings.auth or settings.users_file:
            return cls._make(settings, common, is_service)
        of_listener = source.shared((cls, is_service), cls._make, settings, common, is_service)
        return of_listener

    @classmethod
    def _make(
        cls, settings: RouteSettings, common: HeaderSettings, is_service: bool
    ) -> Self | None:
        edits = edits_with_login(settings, common, is_service=is_service)
        return None if edits is None else cls(edits, backend_host_in(settings.headers, common))

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        return self.edits.edit(lines, state.variables())

    def withholds(self, name: bytes) -> bool:
        return self.edits.concerns(name)

    def plan(self, draft: PlanDraft) -> None:
        draft.request.extend(header_steps(self.edits, is_request=True))

    def explain(self) -> str:
        return "changes header fields of requests"


def backend_host_in(*levels: HeaderSettings) -> bytes:
    """Return the `Host` for backends, if the configuration sets the same for all clients."""
    named = (value for each in levels for name, value in each.set_request if name.lower() == "host")
    host = next(named, "")
    return b"" if "{" in host else host.encode()
