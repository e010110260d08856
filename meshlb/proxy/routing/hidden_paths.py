"""Keeps a request from reaching a backend by escaping a path that the node answers itself.

With a redirect for `/internal/`, no request for that folder should reach a backend, but most
backends read `/internal%2Fx` as `/internal/x`. So the decoded path is routed too, as nginx does. If
the node answers that path itself, the request is not forwarded.

Such a route is not an access rule, so the other readings and spellings of `closed_paths` do not
count: a redirect from `/About` to `/about` has to leave the latter alone.

Spec: protocol/security.md, "Spellings of a closed path".
"""

import re
from collections.abc import Iterable, Iterator
from typing import Final
from urllib.parse import quote_from_bytes, unquote_to_bytes

from meshlb.core.protocols.http.paths import compared_path
from meshlb.proxy.actions.files import Files
from meshlb.proxy.actions.fixed_answer import NOT_FOUND
from meshlb.proxy.route_parts.host_path import HostPath
from meshlb.proxy.routing.route import Route

COMMON_DISGUISES: Final = (b"%2F", b"%0A")
"""The escapes that can disguise any path; the C fast path looks for the same."""

_PLAIN_PUNCTUATION: Final = b"/!\"$&'()+,:;<=>@[\\]^`{|}"
"""The characters that a decoded path has unescaped, as do routes that were imported from nginx."""

_find_reserved = re.compile(rb"[^\w/.~%-]").findall


def hides_path(route: Route) -> bool:
    """Return whether `route` keeps its requests from all backends without refusing them."""
    action = route.action
    is_local = not route.pools or type(action) is Files
    return is_local and not action.refuses and action is not NOT_FOUND


def decoded_paths(path: bytes) -> list[bytes]:
    """Return `path` with only the escapes that a route cannot do without, and normalised.

    A path with a final newline is also returned without it, because the `$` of nginx's regular
    expressions matches there too.
    """
    decoded = compared_path(_with_fewest_escapes(path))
    return [*dict.fromkeys((decoded, decoded.removesuffix(b"%0A")))]


def _with_fewest_escapes(path: bytes) -> bytes:
    return quote_from_bytes(unquote_to_bytes(path), _PLAIN_PUNCTUATION).encode()


def disguises_of(routes: Iterable[Route]) -> list[bytes]:
    """Return the other ways to write the characters in the paths that `routes` hide.

    These are `%3A` for a route with `/a:b`, and a plain `*` for one with `/a%2Ab`.
    """
    characters = {
        character
        for route in routes
        for host_path in _deciding_paths(route)
        if host_path.expression is None  # An expression reads the decoded path.
        for character in _find_reserved(unquote_to_bytes(host_path.path.replace(b"*", b"")))
    }
    return sorted(
        b"%%%02X" % ord(character) if character in _PLAIN_PUNCTUATION else character
        for character in characters
    )


def _deciding_paths(route: Route) -> Iterator[HostPath]:
    """Yield the paths that `route` hides, and those that it leaves to a route which may."""
    is_hiding = hides_path(route)
    if is_hiding:
        yield route.host_path
    for entry in route.conditions.unless if route.conditions else ():
        if entry.is_reversed == is_hiding:
            yield entry.host_path.host_path


def is_exception_to(own_route: Route, hiding_route: Route) -> bool:
    """Return whether `own_route` asks for an escape, and has at least as long a path.

    A route for `/a%2Fb` shows that its backend keeps this page apart from `/a/b`.
    """
    own_path = own_route.host_path
    if own_path.expression is None:
        text = own_path.path.replace(b"*", b"")
        names_escape = _with_fewest_escapes(text) != text
    else:
        names_escape = b"%2F" in own_path.path.upper()
    return names_escape and len(own_path.named_path) >= len(hiding_route.host_path.named_path)
