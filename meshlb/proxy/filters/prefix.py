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
from meshlb.proxy.rewriting.body_changes import ChangedBody
from meshlb.proxy.rewriting.cookie_paths import cookies_below, with_own_cookies
from meshlb.proxy.rewriting.url_mapping import SiteMap, destined, stated_prefix
from meshlb.proxy.rewriting.webdav_urls import METHODS, PlacedAnswer, WebdavUrls
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource
from meshlb.records import dataclass

_USUAL: Final = frozenset((b"GET", b"HEAD", b"POST"))
"""Methods whose requests have no URLs in other fields, unlike WebDAV's with `Destination`."""

_WITH_URLS: Final = (b"location", b"content-location", b"link", b"refresh")
"""The fields of a response that `SiteMap.map_lines` changes."""

_PREFIX_LINE: Final = b"X-Forwarded-Prefix: %b\r\n"

_is_html = re.compile(rb"(?i)(?:text/html|application/xhtml\+xml)\b").match


@dataclass(frozen=True, slots=True, eq=False)
class Prefix(Filter):
    """Translates between the paths of the site and those of the backend.

    Attributes:
        strip: the prefix that is removed from the path; empty: none.
        maps_locations: URLs from the backend are mapped to the site.
        maps_only_own: only URLs in which the backend names itself, not the site, are mapped.
        maps_cookies: the backend's cookies are limited to `strip`; see `rewriting.cookie_paths`.
        backend_host: the `Host` that backends get from the route; empty: the client's.
        clears_site: no other backend of the listener sets cookies for the whole site.
        completes: the route matches the bare prefix (`/app`, not `/app/`); see `_completed`.
    """

    strip: bytes
    maps_locations: bool = False
    maps_only_own: bool = False
    maps_cookies: bool = False
    backend_host: bytes = b""
    clears_site: bool = False
    completes: bool = False

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Self | None:
        strips = settings.strip_prefix is not None
        maps = strips if settings.map_locations is None else settings.map_locations
        if not (strips or maps):
            return None
        has_own_cookies = strips and maps is True
        strip = plain_path((settings.strip_prefix or "").encode()).rstrip(b"/")
        maps_cookies = has_own_cookies if settings.map_cookies is None else settings.map_cookies
        host = backend_host_in(settings.headers, source.listener.headers)
        fields = strip, maps is not False, maps == OWN_PLACES, maps_cookies, host
        return source.shared((cls, fields), cls, *fields)

    def for_responder(self, responder: Responder) -> Filter | None:
        return self if responder is Responder.FILES else None

    # The request

    def edit_target(self, target: bytes) -> bytes | None:
        return target_below(self.strip, target) if self.strip else None

    def edit_client_fields(self, request: RequestHead, lines: bytes) -> bytes:
        return with_own_cookies(lines, request) if self.maps_cookies and self.strip else lines

    def edit_request(self, state: FilteredRequest, request: RequestHead, lines: bytes) -> bytes:
        if not self.strip:
            return lines
        lines += _PREFIX_LINE % self.strip
        if request.method not in _USUAL:
            lines = destined(lines, host=request.host, within=self.within)
            if request.method in METHODS and self._maps_bodies:
                lines = without_fields(lines, {b"accept-encoding"})
        return lines

    def within(self, path: bytes) -> bytes | None:
        """Return `path` without the prefix `strip`, or None if it is outside that prefix."""
        plain = compared_path(path)
        if not (plain + b"/").startswith(self.strip + b"/"):
            return None
        return plain[len(self.strip) :] or b"/"

    # The response

    @property
    def _maps_bodies(self) -> bool:
        """Whether URLs are mapped in the responses to the `METHODS` of WebDAV."""
        return bool(self.strip) and self.maps_locations and not self.maps_only_own

    def change_body(
        self, request: RequestHead, origin: Address, then: ChangedBody | None
    ) -> ChangedBody | None:
        if request.method not in METHODS or not self._maps_bodies:
            return then
        site = SiteMap(self.strip, request.host, self._names_of(origin))
        hrefs = WebdavUrls(request.target, site.map_reference)
        return PlacedAnswer(hrefs, accepts_chunked=request.minor == 1, then=then)

    def edit_response(
        self, state: FilteredRequest, request: RequestHead, response: FilteredResponse
    ) -> None:
        if self.completes:
            response.head = self._completed(response.head, response.body, request)
        response.head = self._below_prefix(response.head, request, response.origin)

    def edit_switch(
        self, request: RequestHead, response: ResponseHead, origin: Address
    ) -> ResponseHead:
        return self._below_prefix(response, request, origin)

    def _completed(self, response: ResponseHead, body: bytes, request: RequestHead) -> ResponseHead:
        """Redirect browsers from a bare prefix to the URL with a slash, if `response` is a page.

        Relative links on the page would otherwise miss the backend. A client that does not ask for
        a page, or accepts anything, gets the backend's response, because such clients may not
        follow redirects.

        Args:
            response: the response to a request for the bare prefix.
            body: the first part of its body.
        """
        if response.status != 200 or request.method not in (b"GET", b"HEAD"):
            return response
        kind = response.field(b"content-type")
        if not (body.startswith(b"<") if kind is None else _is_html(kind)):
            return response
        varying = response.carrying(b"Vary: Accept\r\n" + response.forward)
        accepted = request.field(b"accept")
        if accepted is not None and b"text/html" not in accepted.lower():
            return varying
        _, mark, query = request.target.partition(b"?")
        # The URL is relative, because a proxy in front may have removed another prefix.
        return varying.leading_to(b"./%b/%b%b" % (self.strip.rpartition(b"/")[2], mark, query))

    def _below_prefix(
        self, response: ResponseHead, request: RequestHead, own: Address
    ) -> ResponseHead:
        """Return `response` of the backend at `own` with its URLs and cookies mapped for clients.

        Any client may state which prefix a proxy in front has removed: it only affects its own
        response.
        """
        if not (self.maps_locations or self.maps_cookies):
            return response
        lines = response.forward
        prefix = self.strip
        outer = stated_prefix(dict(request.forwarded).get(b"x-forwarded-prefix", b""))
        if self.maps_locations:
            there = prefix + b"/", outer + prefix + b"/"
            own_names = self._names_of(own)
            site = SiteMap(prefix, request.host, own_names, there, only_own=self.maps_only_own)
            lines = site.map_lines(lines)
        if self.maps_cookies:
            clears_site = self.clears_site
            lines = cookies_below(prefix, lines, request, outer=outer, clears_site=clears_site)
        return response if lines is response.forward else response.carrying(lines)

    def _names_of(self, own: Address) -> tuple[bytes, ...]:
        """Return the names that the backend at `own` may use for itself."""
        address = str(own).encode()
        return (address, self.backend_host) if self.backend_host else (address,)

    def plan(self, draft: PlanDraft) -> None:
        if self._maps_bodies:
            lines = tuple(b"%b /" % each for each in METHODS)
            draft.request.append(Step(Do.LEAVE_IF_LINE_HAS, lines, Count.RESPONSE))
        if self.strip:
            if self.maps_cookies:
                draft.request.append(Step(Do.ASK_IF_COOKIES_REPEAT))
            below = Piece(Fact.PATH_BELOW, len(self.strip)), Piece(Fact.QUERY)
            draft.request.append(Step(Do.SET_TARGET, below))
            draft.request.append(Step(Do.ASK_IF_FIELD, (b"destination", b"if")))
            draft.request.append(Step(Do.ADD, template(_PREFIX_LINE % self.strip)))
        if self.completes:
            draft.inspect.append(Step(Do.ASK))
        if self.maps_locations or self.maps_cookies:
            names = *(_WITH_URLS if self.maps_locations else ()), b"set-cookie"
            draft.inspect.append(Step(Do.ASK_IF_FIELD, names))
            draft.switch.append(Step(Do.ASK_IF_FIELD, names))

    def explain(self) -> str:
        does = {
            f"strips the prefix {self.strip.decode(errors='replace')}": bool(self.strip),
            "maps the URLs in responses": self.maps_locations,
            "limits cookies to the prefix": self.maps_cookies,
        }
        return ", ".join(text for text, applies in does.items() if applies) or "keeps the path"


def target_below(prefix: bytes, target: bytes) -> bytes:
    """Return `target` without `prefix`, and with its path in the form that routes compare."""
    path, mark, query = target.partition(b"?")
    plain = plain_path(path)
    if not plain.startswith(prefix):
        plain = compared_path(path)
    rest = plain[len(prefix) :]
    return (rest if rest.startswith(b"/") else b"/" + rest) + mark + query
