"""Serves an application below a prefix: `strip_prefix`, `map_locations` and `map_cookies`.

With `strip_prefix = "/app"`, a request for `/app/cart` reaches the backend as `/cart`, and the
backend's `Location: /login` becomes `/app/login`. `proxy.rewriting` edits the URLs and cookies.
"""

import re
from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.route import OWN_PLACES
from meshlb.core.protocols.http.fields import without_fields
from meshlb.core.protocols.http.paths import compared_path, plain_path
from meshlb.core.protocols.http.request import RequestHead
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.model import Address
from meshlb.proxy.filters.filter import Filter, FilteredRequest, FilteredResponse, Responder
from meshlb.proxy.filters.request_headers import backend_host_in
from meshlb.proxy.plans.facts import Fact, Piece, template
from meshlb.proxy.plans.steps import Count, Do, Step
from meshlb.proxy.rewriting.body_changes import BodyEditor
from meshlb.proxy.rewriting.cookie_paths import scope_cookies_to_prefix, without_duplicate_cookies
from meshlb.proxy.rewriting.url_mapping import (
    UrlMapper,
    map_webdav_request_urls,
    parse_forwarded_prefix,
)
from meshlb.proxy.rewriting.webdav_urls import WEBDAV_METHODS, WebdavBodyEditor, WebdavUrls
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

_COMMON_METHODS: Final = frozenset((b"GET", b"HEAD", b"POST"))
"""Methods whose requests have no URLs in other fields, unlike WebDAV's with `Destination`."""

_URL_FIELDS: Final = (b"location", b"content-location", b"link", b"refresh")
"""The fields of a response that `UrlMapper.map_lines` changes."""

_PREFIX_LINE: Final = b"X-Forwarded-Prefix: %b\r\n"

_begins_with_tag = re.compile(rb"(?:[0-9A-Fa-f]+\r\n)?\s*<").match
"""Matches the start of a body with markup, which may follow the size of its first chunk."""

_is_html = re.compile(rb"(?i)(?:text/html|application/xhtml\+xml)\b").match


@dataclass(frozen=True, slots=True, eq=False)
class Prefix(Filter):
    """Translates between the paths that clients use and those that the backend uses.

    Attributes:
        strip_prefix: the prefix that is removed from the path; empty if none is.
        maps_locations: whether URLs in responses are rewritten so that clients can use them.
        maps_only_own: whether that is limited to URLs with the backend's own address or name.
        maps_cookies: whether the backend's cookies are limited to the path `strip_prefix`.
        backend_host: the `Host` that the route sends to backends; empty if it is the client's.
        deletes_root_cookies: whether a cookie that the backend deletes is also deleted for
            `Path=/`. That is safe if no other backend of the listener sets cookies for the whole
            site.
        redirects_to_slash: whether the route is for the bare prefix (`/app`, not `/app/`), from
            which browsers are redirected; see `_redirect_to_slash`.
    """

    strip_prefix: bytes
    maps_locations: bool = False
    maps_only_own: bool = False
    maps_cookies: bool = False
    backend_host: bytes = b""
    deletes_root_cookies: bool = False
    redirects_to_slash: bool = False

    @classmethod
    def for_route(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        strips_prefix = settings.strip_prefix is not None
        # This is True, False or `OWN_PLACES`, which maps only the backend's own address.
        map_locations = strips_prefix if settings.map_locations is None else settings.map_locations
        if not (strips_prefix or map_locations):
            return None

        maps_cookies_by_default = strips_prefix and map_locations is True
        strip = plain_path((settings.strip_prefix or "").encode()).rstrip(b"/")
        maps_cookies = (
            maps_cookies_by_default if settings.map_cookies is None else settings.map_cookies
        )
        backend_host = backend_host_in(settings.headers, source.listener.headers)
        maps_locations = map_locations is not False
        maps_only_own = map_locations == OWN_PLACES
        fields = strip, maps_locations, maps_only_own, maps_cookies, backend_host
        # Routes with the same fields share one instance.
        return source.shared((cls, fields), cls, *fields)

    def for_responder(self, responder: Responder) -> Filter | None:
        """Of the responses that are not from the route's pool, apply only to static files."""
        return self if responder is Responder.FILES else None

    # The request

    def edit_target(self, target: bytes) -> bytes | None:
        return target_without_prefix(self.strip_prefix, target) if self.strip_prefix else None

    def edit_client_fields(
        self, state: FilteredRequest, request: RequestHead, lines: bytes
    ) -> bytes:
        """Of several cookies with the same name, keep the first: it is the one for the prefix."""
        return (
            without_duplicate_cookies(lines, request)
            if self.maps_cookies and self.strip_prefix
            else lines
        )

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        if not self.strip_prefix:
            return lines
        lines += _PREFIX_LINE % self.strip_prefix
        if request.method not in _COMMON_METHODS:
            # Strip the prefix from the URLs in WebDAV's `Destination` and `If` as well.
            lines = map_webdav_request_urls(
                lines, host=request.host, to_backend_path=self.backend_path
            )
            if request.method in WEBDAV_METHODS and self._maps_bodies:
                # The URLs in the response's body can be rewritten only if it is not compressed.
                lines = without_fields(lines, {b"accept-encoding"})
        return lines

    def backend_path(self, path: bytes) -> bytes | None:
        """Return `path` without the prefix `strip_prefix`, or None if it is outside that prefix."""
        normalised = compared_path(path)
        if not (normalised + b"/").startswith(self.strip_prefix + b"/"):
            return None
        return normalised[len(self.strip_prefix) :] or b"/"

    # The response

    @property
    def _maps_bodies(self) -> bool:
        """Whether URLs are also rewritten in the bodies of responses to WebDAV requests."""
        return bool(self.strip_prefix) and self.maps_locations and not self.maps_only_own

    def change_body(
        self, request: RequestHead, origin: Address, then: BodyEditor | None
    ) -> BodyEditor | None:
        if request.method not in WEBDAV_METHODS or not self._maps_bodies:
            return then
        site_map = UrlMapper(self.strip_prefix, request.host, self._backend_names(origin))
        hrefs = WebdavUrls(request.target, site_map.map_reference)
        # Of the protocol versions, only HTTP/1.1 (`minor` 1) has chunked encoding.
        return WebdavBodyEditor(hrefs, accepts_chunked=request.minor == 1, next_editor=then)

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: FilteredResponse
    ) -> None:
        if self.redirects_to_slash:
            response.head = self._redirect_to_slash(response.head, response.body, request)
        response.head = self._map_response(response.head, request, response.origin)

    def edit_upgrade_response(
        self, request: RequestHead, response: ResponseHead, origin: Address
    ) -> ResponseHead:
        return self._map_response(response, request, origin)

    def _redirect_to_slash(
        self, response: ResponseHead, body: bytes, request: RequestHead
    ) -> ResponseHead:
        """Redirect browsers from a bare prefix to the URL with a slash, if `response` is a page.

        Relative links on the page would otherwise miss the backend. A client that does not ask for
        a page, or accepts anything, gets the backend's response, because such clients may not
        follow redirects. A browser may take any response without a `Content-Type` for a page. For a
        client that sends no `Accept`, the start of the `body` has to look like HTML.
        """
        if response.status != 200 or request.method not in (b"GET", b"HEAD"):
            return response
        content_type = response.field(b"content-type")
        if content_type is not None and not _is_html(content_type):
            return response
        # From here on the response depends on `Accept`, which caches have to know.
        with_vary = response.with_fields(b"Vary: Accept\r\n" + response.lines_to_forward)
        accept = request.field(b"accept")
        if accept is None:
            wants_page = content_type is not None or _begins_with_tag(body) is not None
        else:
            wants_page = b"text/html" in accept.lower()
        if not wants_page:
            return with_vary
        _, question_mark, query = request.target.partition(b"?")
        # The URL is relative, because a proxy in front may have removed another prefix.
        return with_vary.redirect_to(
            b"./%b/%b%b" % (self.strip_prefix.rpartition(b"/")[2], question_mark, query)
        )

    def _map_response(
        self, response: ResponseHead, request: RequestHead, origin: Address
    ) -> ResponseHead:
        """Return `response` with its URLs and cookie paths rewritten for the client.

        `origin` is the backend's address. `X-Forwarded-Prefix` says which further prefix a proxy in
        front has removed. That field is accepted from any client, since it affects only the
        client's own response.
        """
        if not (self.maps_locations or self.maps_cookies):
            return response
        lines = response.lines_to_forward
        prefix = self.strip_prefix
        outer_prefix = parse_forwarded_prefix(
            dict(request.forwarding_headers).get(b"x-forwarded-prefix", b"")
        )
        if self.maps_locations:
            # A URL that already begins with one of these needs no further prefix.
            known_prefixes = prefix + b"/", outer_prefix + prefix + b"/"
            own_names = self._backend_names(origin)
            site_map = UrlMapper(
                prefix,
                request.host,
                own_names,
                known_prefixes,
                maps_only_backend_names=self.maps_only_own,
            )
            lines = site_map.map_lines(lines)
        if self.maps_cookies:
            deletes_root_cookies = self.deletes_root_cookies
            lines = scope_cookies_to_prefix(
                prefix, lines, request, outer_prefix=outer_prefix, clears_site=deletes_root_cookies
            )
        return response if lines is response.lines_to_forward else response.with_fields(lines)

    def _backend_names(self, origin: Address) -> tuple[bytes, ...]:
        """Return the names that the backend at `origin` may use for itself."""
        address = str(origin).encode()
        return (address, self.backend_host) if self.backend_host else (address,)

    def plan(self, draft: PlanDraft) -> None:
        """Have the C code strip the prefix, and use Python for whatever else needs rewriting."""
        if self._maps_bodies:
            # WebDAV requests are handed over to Python entirely.
            request_line_starts = tuple(b"%b /" % method for method in WEBDAV_METHODS)
            draft.request_steps.append(
                Step(Do.LEAVE_IF_LINE_HAS, request_line_starts, Count.RESPONSE)
            )

        # With the `ASK` steps, Python edits the head, and the C code then continues.
        if self.strip_prefix:
            if self.maps_cookies:
                draft.request_steps.append(Step(Do.ASK_IF_COOKIES_REPEAT))
            stripped_target = Piece(Fact.PATH_BELOW, len(self.strip_prefix)), Piece(Fact.QUERY)
            draft.request_steps.append(Step(Do.SET_TARGET, stripped_target))
            draft.request_steps.append(Step(Do.ASK_IF_FIELD, (b"destination", b"if")))
            draft.request_steps.append(Step(Do.ADD, template(_PREFIX_LINE % self.strip_prefix)))

        if self.redirects_to_slash:
            draft.inspection_steps.append(Step(Do.ASK))
        if self.maps_locations or self.maps_cookies:
            names = *(_URL_FIELDS if self.maps_locations else ()), b"set-cookie"
            draft.inspection_steps.append(Step(Do.ASK_IF_FIELD, names))
            draft.upgrade_steps.append(Step(Do.ASK_IF_FIELD, names))

    def explain(self) -> str:
        actions = {
            f"strips the prefix {self.strip_prefix.decode(errors='replace')}": bool(
                self.strip_prefix
            ),
            "maps the URLs in responses": self.maps_locations,
            "limits cookies to the prefix": self.maps_cookies,
        }
        return ", ".join(text for text, applies in actions.items() if applies) or "keeps the path"


def target_without_prefix(prefix: bytes, target: bytes) -> bytes:
    """Return `target` without `prefix`, and with its path normalised as for route matching."""
    path, question_mark, query = target.partition(b"?")
    normalised = plain_path(path)
    if not (normalised + b"/").startswith(prefix + b"/"):
        # The route may have matched the path with repeated slashes merged, as in `//app/cart`.
        normalised = compared_path(path)
    rest = normalised[len(prefix) :]
    return (rest if rest.startswith(b"/") else b"/" + rest) + question_mark + query
