"""Limits the cookies of an application to its path prefix, which the application does not know.

Two installations of the same application use the same cookie names, and set their cookies for the
whole site. Below two prefixes, each would overwrite the other's session. `Path=/` therefore becomes
the prefix.

If a request has several cookies with the same name, the application gets only the one for its own
path, which browsers send first (RFC 6265 5.4). Many applications would otherwise use the last one.
"""

import re
from typing import Final

from meshlb.core.protocols.http.fields import without_fields
from meshlb.core.protocols.http.paths import plain_path
from meshlb.core.protocols.http.request import RequestHead, find_cookie
from meshlb.core.protocols.http.set_cookie import read_set_cookie

_path_attribute = re.compile(rb"(;[ \t]*+(?i:path)[ \t]*+=[ \t]*+)(/[^; \t]*+)")
"""Matches the `Path` attribute of a Set-Cookie value: the text before the path, and the path."""

HOST_COOKIE_PREFIX: Final = b"__host-"
"""The prefix of cookie names that browsers accept only with `Path=/`."""

LONG_AGO_S: Final = 946_684_800.0
"""The year 2000 in Unix seconds. A cookie that expired before then is meant as a deletion."""


def scope_cookies_to_prefix(
    prefix: bytes, lines: bytes, request: RequestHead, *, outer_prefix: bytes, clears_site: bool
) -> bytes:
    """Return the header `lines` of a response with its cookies limited to `prefix`.

    Args:
        prefix: the route's stripped prefix, such as `/wiki`.
        lines: the header lines, each with its CRLF.
        outer_prefix: the prefix that another proxy has removed in front of `prefix`.
        clears_site: no other backend sets cookies for the whole site. A cookie that is deleted
            below `prefix` is then deleted for the whole site as well, in case it was set before the
            prefix existed.
    """
    if b"\nset-cookie:" not in b"\n" + lines.lower():
        return lines
    new_lines = []
    for line in lines.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        if name.lower() == b"set-cookie":
            scoped_value = _scoped_cookie(
                prefix, value, request, known_prefixes=(prefix + b"/", outer_prefix + prefix + b"/")
            )
            if clears_site and scoped_value != value and _deletes_for_site(value, request):
                new_lines.append(line + b"\r\n")  # Send the deletion for `Path=/` too.
            line = b"%b:%b" % (name, scoped_value)
        new_lines.append(line + b"\r\n")
    return b"".join(new_lines)


def _scoped_cookie(
    prefix: bytes, value: bytes, request: RequestHead, *, known_prefixes: tuple[bytes, ...]
) -> bytes:
    """Return a Set-Cookie `value` whose path is limited to `prefix`.

    A path that begins with one of `known_prefixes` has the prefix already, and is not changed.
    """
    if value.lstrip(b" \t").lower().startswith(HOST_COOKIE_PREFIX):
        return value
    if _path_attribute.search(value) is None:
        # Without a path, browsers use that of the request up to its last slash. For a request to
        # `/wiki` itself, that would be the whole site.
        is_bare_prefix = plain_path(request.target.partition(b"?")[0]) == prefix
        return b"%b; Path=%b" % (value, prefix) if is_bare_prefix else value

    def add_prefix(match: re.Match[bytes]) -> bytes:
        path = match[2]
        if (path + b"/").startswith(known_prefixes):
            return match[0]
        return match[1] + prefix + (b"" if path == b"/" else path)

    return _path_attribute.sub(add_prefix, value)


def _deletes_for_site(value: bytes, request: RequestHead) -> bool:
    """Return whether a Set-Cookie `value` deletes a site-wide cookie that `request` has sent."""
    cookie = read_set_cookie(value, now=LONG_AGO_S)
    return (
        cookie is not None
        and cookie.is_deletion
        and cookie.path == b"/"
        and find_cookie(request.cookies, cookie.name) is not None
    )


def without_duplicate_cookies(lines: bytes, request: RequestHead) -> bytes:
    """Return the field `lines` of `request` with only the first cookie of each name."""
    pairs = [pair.strip(b" \t") for value in request.cookies for pair in value.split(b";")]
    first_by_name: dict[bytes, bytes] = {}
    for pair in pairs:
        first_by_name.setdefault(pair.partition(b"=")[0].rstrip(b" \t"), pair)
    if len(first_by_name) == len(pairs):
        return lines
    return without_fields(lines, {b"cookie"}) + b"Cookie: %b\r\n" % b"; ".join(
        first_by_name.values()
    )
