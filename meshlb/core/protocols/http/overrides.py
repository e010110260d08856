"""Names the headers by which a client tells an application who it is, or what it has requested.

All names are `hyphenated`. A name that ends with a hyphen stands for all that begin with it.
"""

import re
from copy import copy
from itertools import product
from typing import Final

from meshlb.core.protocols.http.fields import hyphenated, split_list
from meshlb.core.protocols.http.request import RequestHead

USER_PREFIXES: Final = (
    b"remote-",
    b"x-auth-request-",
    b"x-authentik-",
    b"x-pomerium-",
    b"x-vouch-",
)
"""The headers of Authelia, oauth2-proxy and other login services."""

USUAL_USER_FIELDS: Final = frozenset(
    (
        *USER_PREFIXES,
        *(b"x-forwarded-" + name for name in (b"user", b"email", b"groups", b"preferred-username")),
        *(b"x-remote-user", b"x-remote-group", b"x-remote-groups", b"x-webauth-"),
    )
)
"""The headers in which applications usually expect the user who has logged in."""

URL_OVERRIDES: Final = frozenset((b"x-original-url", b"x-rewrite-url"))
"""The headers that frameworks written for IIS take for the request's path."""

METHOD_OVERRIDES: Final = frozenset(
    (b"x-http-method", b"x-http-method-override", b"x-method-override")
)
"""The headers that Rails, Symfony, OData and others take for the request's method."""

is_ordinary_field = re.compile(
    rb"accept(?:-.+)?|authorization|cache-control|connection|content-.+|cookie|date|expect|host"
    rb"|if-.+|keep-alive|origin|pragma|priority|range|referer|sec-(?:ch|fetch|websocket)-.+|te"
    rb"|trace(?:parent|state)|trailer|transfer-encoding|upgrade(?:-.+)?|user-agent|via"
    rb"|x-(?:correlation-id|csrf-token|request-id|requested-with|xsrf-token)"
    rb"|forwarded|x-forwarded-(?:for|host|method|port|prefix|proto(?:col)?|scheme|server|ssl|uri)"
).fullmatch
"""Matches headers that applications need from clients, even if a login service sends them too."""

_is_method = re.compile(rb"[A-Z_-]+").fullmatch

_match_url = re.compile(rb"https?://[\w\[][\w.:\]-]*(/[^\s#]*)").fullmatch


def is_login_subrequest(request: RequestHead) -> bool:
    """Return whether `request` has the headers with which a node asks a login service."""
    return all(map(request.field, (b"x-original-method", b"x-original-uri", b"x-original-url")))


def with_original_targets(request: RequestHead) -> list[RequestHead]:
    """Return what a backend may make of `request` by its `X-Original-URL`; none if that is unclear.

    It may keep the query of the request line, and take the method from another header.
    """
    url = _match_url(request.field(b"x-original-url") or b"")
    if url is None or (overridden := as_overridden(request)) is None:
        return []
    _, question_mark, query = request.target.partition(b"?")
    targets = {url[1], url[1].partition(b"?")[0] + question_mark + query}
    originals = []
    for method, target in product({request.method, overridden.method}, targets):
        originals.append(original := copy(request))
        original.method, original.target = method, target
    return originals


def as_overridden(request: RequestHead) -> RequestHead | None:
    """Return `request` with the method in its `METHOD_OVERRIDES`, or itself if it has none.

    Return None if they name several methods, or something else than a method.
    """
    methods: set[bytes] = set()
    if b"method" in request.lines_to_forward.lower():  # This spares most requests the search.
        for line in request.lines_to_forward.split(b"\r\n"):
            name, _, value = line.partition(b":")
            if hyphenated(name) in METHOD_OVERRIDES:
                methods.update(split_list(value.upper()))
    if methods <= {request.method}:
        return request
    overridden = copy(request)
    overridden.method = methods.pop()
    return overridden if not methods and _is_method(overridden.method) else None
