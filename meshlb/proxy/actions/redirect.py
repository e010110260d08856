"""Redirects the clients of a route: the options `redirect` and `redirect_status`.

The `Location` may contain parts of the request, so the code guards against three dangers:

- An open redirect: `/{1}` becomes `//other.example`. Leading slashes are merged.
- Path traversal: a capture contains `..`. The dots of such segments are removed.
- A redirect loop: the `Location` is the request's own URL. `skip_reason` reports this, and the
  request goes to the next route.
"""

import re
from copy import copy
from typing import Final, Self

from meshlb.config.schema import RouteSettings
from meshlb.core.protocols.http.placeholders import HOST, QUERY, UrlPlaceholder, redirect_parts
from meshlb.core.protocols.http.request import RequestHead
from meshlb.proxy.actions.acme_challenge import CHALLENGES_PATH
from meshlb.proxy.actions.action import Action
from meshlb.proxy.plans.facts import Escape, Fact, Piece, Template, template
from meshlb.proxy.plans.steps import Count, Do, Step
from meshlb.proxy.route_parts.host_path import (
    ANY_HOST_PATH,
    ASTERISK_TARGET,
    HostPath,
    host_of,
    host_path_of,
    without_double_dots,
)
from meshlb.proxy.route_parts.local_response import LocalResponse
from meshlb.proxy.route_parts.plan_draft import PlanDraft
from meshlb.proxy.route_parts.route_source import RouteSource

DOUBLE_DOTS: Final = (b"..", b"%2e", b"%2E")
"""Any target that contains `..`, plain or percent-encoded, contains one of these strings."""

_has_path = re.compile(rb"/(?!/)|https?://[^/]+/").match

_extra_leading_slashes = re.compile(rb"\A/[/\\]+")
"""Matches the slashes by which a client's path could turn `/{1}` into another site's URL."""

_split_at_query = re.compile(rb"(?=[?#])").split


class Redirect(Action):
    """Redirects to `url`. If `url` has no path, the request's path and query are appended."""

    __slots__ = ("_host_path", "_reading", "_url_parts", "status", "url")

    never_skips = False  # A request that would loop skips this route.

    def __init__(self, url: bytes, status: int, host_path: HostPath = ANY_HOST_PATH) -> None:
        """In `url`, `{1}`, `{2}`, … stand for what the path pattern of `host_path` has captured."""
        self.url = url
        self.status = status
        self._host_path = host_path
        self._reading = b""
        """The path from which the captures are taken; empty: that of the request."""
        self._url_parts = redirect_parts(url.decode()) if b"{" in url else ()
        """`url` split into literal text and placeholders; empty if it has no placeholders."""

    @classmethod
    def of(cls, settings: RouteSettings, source: RouteSource) -> Redirect | None:
        if settings.redirect is None:
            return None
        host_path = (
            host_path_of(settings) if settings.path or settings.path_regex else ANY_HOST_PATH
        )
        redirect_class = UnconditionalRedirect if settings.redirect_always else cls
        return redirect_class(settings.redirect.encode(), settings.redirect_status, host_path)

    def capturing_from(self, reading: bytes) -> Self:
        """Return a copy for a request whose path matches the route only as this `reading`."""
        redirect = copy(self)
        redirect._reading = reading
        return redirect

    def answer(self, request: RequestHead) -> LocalResponse:
        return LocalResponse(self.status, self.location(request))

    def location(self, request: RequestHead) -> bytes:
        """Return the URL to which `request` is redirected."""
        location = self.url  # So far it has a scheme and an authority, a path, or both.
        if parts := self._url_parts:
            target = request.target
            if self._reading:
                target = self._reading + b"".join(target.partition(b"?")[1:])
            request_url = self._host_path.url_parts_of(target, request.host)
            location = b"".join(
                [part if isinstance(part, bytes) else part.value(request_url) for part in parts]
            )
            # Prevent path traversal by the captures of the route's path pattern.
            captures = request_url.captures
            if captures and any(b".." in capture for capture in captures) and self.has_captures:
                path, *query_and_fragment = _split_at_query(location, 1)
                location = b"".join((without_double_dots(path), *query_and_fragment))

        if not self._appends_target:
            return _extra_leading_slashes.sub(b"/", location)  # Prevent an open redirect.
        return location if request.target == ASTERISK_TARGET else location + request.target

    @property
    def _appends_target(self) -> bool:
        """Whether `url` has no path, so that the client's path and query are appended to it."""
        return _has_path(self.url) is None

    @property
    def has_captures(self) -> bool:
        """Whether `url` includes a capture from the client's path, which could contain `..`."""
        # A capture is a placeholder with a digit after its brace, such as `{1}`.
        return any(
            isinstance(part, UrlPlaceholder) and part.name[1].isdigit() for part in self._url_parts
        )

    def skip_reason(self, request: RequestHead, *, secure: bool) -> str:
        """Return why `request` has to skip this route: "redirect" for a loop, else empty."""
        return "redirect" if self.would_loop(request, secure=secure) else ""

    def skip_facts(self) -> list[Piece]:
        """Return the parts of a request that `skip_reason` reads, as a cache key for its result."""
        facts = [Piece(Fact.SCHEME), Piece(Fact.FIELD, b"host")]
        return facts if self._is_origin_only else [*facts, Piece(Fact.TARGET)]

    def would_loop(self, request: RequestHead, *, secure: bool) -> bool:
        """Return whether `request` would be redirected to its own URL.

        Args:
            secure: the client uses TLS, with this node or with the proxy in front.
        """
        location = self.location(request).partition(b"#")[0]  # Clients do not send a fragment.
        if location.startswith(b"/"):
            return location == request.target
        scheme, _, after_scheme = location.partition(b"://")
        authority, slash, path = after_scheme.partition(b"/")
        return (
            scheme == (b"https" if secure else b"http")
            and _host_and_port(authority, scheme) == _host_and_port(request.host, scheme)
            and request.target in (slash + path, ASTERISK_TARGET)
        )

    @property
    def _is_origin_only(self) -> bool:
        """Whether `url` is only a scheme and a host, so that the loop check ignores the target."""
        return self._appends_target and b"{" not in self.url.replace(HOST.encode(), b"")

    @property
    def _may_be_open_redirect(self) -> bool:
        """Whether the filled-in `url` could start with `//`, which would name another site."""
        return self.url.startswith((b"/{", b"/\\"))

    def plan(self, draft: PlanDraft) -> None:
        """Add the steps by which the C fast path sends this redirect.

        A `LEAVE` step hands the request to Python instead. That is needed for ACME challenges,
        for a possible path traversal or open redirect, and for URLs that C cannot build.
        """
        suspicious_texts = CHALLENGES_PATH, *(DOUBLE_DOTS if self.has_captures else ())
        draft.admission_steps.append(Step(Do.LEAVE_IF_LINE_HAS, suspicious_texts, Count.OWN_ANSWER))
        if self._may_be_open_redirect or self._reading or (location := self._template()) is None:
            draft.admission_steps.append(Step(Do.LEAVE, Count.OWN_ANSWER))
        else:
            draft.respond_with(LocalResponse(self.status), location)

    def _template(self) -> Template | None:
        """Return the fast path's template for `location`; None if only Python can build it."""
        facts = {
            HOST: Piece(Fact.HOST),
            QUERY: Piece(Fact.QUERY),
            **self._host_path.capture_facts(),
        }
        pieces: list[Piece | bytes] = []
        for part in self._url_parts or (self.url,):
            if isinstance(part, bytes):
                pieces.append(part)
            elif part.name in facts:
                pieces.append(facts[part.name]._replace(escape=part.escape or Escape.NONE))
            else:
                return None
        return template(*pieces, Piece(Fact.TARGET) if self._appends_target else b"")

    def explain(self) -> str:
        return f"redirects to {self.url.decode()} with {self.status}"


class UnconditionalRedirect(Redirect):
    """Also redirects a client to the URL which it has asked for: the option `redirect_always`."""

    __slots__ = ()

    never_skips = True

    def would_loop(self, request: RequestHead, *, secure: bool) -> bool:
        return False

    def skip_facts(self) -> list[Piece]:
        return []


def _host_and_port(authority: bytes, scheme: bytes) -> tuple[bytes, bytes]:
    """Return the host and the port of `authority`; the port defaults to that of `scheme`."""
    # Skip an IPv6 address in brackets, which has colons of its own.
    port = authority.rpartition(b"]")[2].partition(b":")[2]
    return host_of(authority), port or (b"443" if scheme == b"https" else b"80")
