"""Changes the headers of requests: `headers.set_request` and the options next to it.

`rewriting.headers` has the edits.
"""

from typing import Final, Self

from meshlb.config.schema import HeaderSettings, RouteSettings
from meshlb.core.protocols.http.placeholders import USER
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.filters.filter import Filter, FilteredRequest
from meshlb.proxy.logins.login_settings import EditsForService, edits_with_login
from meshlb.proxy.rewriting.headers import HeaderEdits
from meshlb.proxy.route_parts.header_steps import header_steps
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource, has_backends
from meshlb.records import dataclass

_REQUEST_ID: Final = ("X-Request-ID", "{request_id}")


@dataclass(frozen=True, slots=True, eq=False)
class RequestHeaders(Filter):
    """Applies `edits` to requests. `backend_host` is the fixed `Host` that they set, or empty.

    `settings` and `listener_headers` have the rules from which the edits are made.
    """

    edits: HeaderEdits
    backend_host: bytes
    settings: RouteSettings
    listener_headers: HeaderSettings

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        if not has_backends(settings):
            return None
        # The route may lead to the pages of a login service, which relies on the client's address.
        is_service = bool(source.login_pools) and not source.login_pools.isdisjoint(settings.pools)
        if settings.files and not settings.pools and source.error_pages_of(settings):
            # The error pages for static files show the request's `X-Request-ID`. Overwrite that
            # field, so that clients cannot choose the text.
            with_request_id = (_REQUEST_ID, *settings.headers.set_request)
            headers = settings.headers.model_copy(update={"set_request": with_request_id})
            settings = settings.model_copy(update={"headers": headers})

        listener_headers = source.listener.headers
        if settings.headers.model_fields_set or settings.auth or settings.users_file:
            return cls._make(settings, listener_headers, is_service)
        # Routes with no header rules or login of their own share one instance.
        shared_filter = source.shared(
            (cls, is_service), cls._make, settings, listener_headers, is_service
        )
        return shared_filter

    @classmethod
    def _make(
        cls, settings: RouteSettings, listener_headers: HeaderSettings, is_service: bool
    ) -> Self | None:
        """Return the filter, or None if there is nothing to edit.

        `is_service` says whether the route's backends are a login service.
        """
        edits = edits_with_login(settings, listener_headers, is_service=is_service)
        if edits is None:
            return None
        backend_host = backend_host_in(settings.headers, listener_headers)
        return cls(edits, backend_host, settings, listener_headers)

    def joined_to(self, own: Self | None) -> Self | None:
        """Return the filter for a route with `own` that gets the login of this filter's route.

        The rules of both apply. `own` decides on `Host`, and on each header that both set, unless
        the login fills it.
        """
        own_rules = HeaderSettings() if own is None else own.settings.headers
        rules = self.settings.headers
        joined: dict[str, object] = {
            "remove_request": (*own_rules.remove_request, *rules.remove_request)
        }
        added = {
            action: [rule for rule in getattr(rules, action) if rule[0].lower() != "host"]
            for action in ("set_request", "add_request", "default_request")
        }
        filled = {name.lower() for each in added.values() for name, text in each if USER in text}
        for action, first in added.items():
            # The last rule for a name applies.
            kept = [rule for rule in getattr(own_rules, action) if rule[0].lower() not in filled]
            joined[action] = (*(rule for rule in first if rule not in kept), *kept)
        settings = self.settings.model_copy(update={"headers": own_rules.model_copy(update=joined)})
        is_service = own is not None and isinstance(own.edits, EditsForService)
        return self._make(settings, self.listener_headers, is_service)

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        return self.edits.edit_request(lines, state.variables())

    def withholds(self, name: bytes) -> bool:
        """Return whether a client's field with the lower-case `name` is kept from the backend."""
        return self.edits.removes_field(name)

    def plan(self, draft: PlanDraft) -> None:
        draft.request_steps.extend(header_steps(self.edits, is_request=True))

    def explain(self) -> str:
        return "changes header fields of requests"


def backend_host_in(*levels: HeaderSettings) -> bytes:
    """Return the `Host` that the first of `levels` with such a rule sets for backends.

    Return b"" if none has one, or if the value has a placeholder and so differs between requests.
    """
    hosts = (
        value for level in levels for name, value in level.set_request if name.lower() == "host"
    )
    host = next(hosts, "")
    return b"" if "{" in host else host.encode()
