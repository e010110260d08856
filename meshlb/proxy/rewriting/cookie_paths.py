"""Limits the cookies of an application to its prefix, of which the application does not know.

Two installations of the same application use the same cookie names, and set their cookies for the
whole site. Below two prefixes, each would overwrite the other's session. `Path=/` therefore becomes
the prefix. Of several cookies with the same name, an application gets only the one for its own
path, which browsers send first (RFC 6265 5.4): many applications would use the last one.
"""

import re
from typing import Final

from meshlb.core.protocols.http.fields import without_fields
from meshlb.core.protocols.http.paths import plain_path
from meshlb.core.protocols.http.request import RequestHead, find_cookie
from meshlb.core.protocols.http.set_cookie import read_set_cookie

_path = re.compile(rb"(;[ \t]*+(?i:path)[ \t]*+=[ \t]*+)(/[^; \t]*+)")

BOUND_TO_SITE: Final = b"__host-"
"""The prefix of cookie names that browsers accept only with `Path=/`."""

LONG_AGO_S: Final = 946_684_800.0
"""The year 2000 in Unix seconds. A cookie that expired before then is meant as a deletion."""


def cookies_below(
    prefix: bytes, lines: bytes, request: RequestHead, *, outer: bytes, clears_site: bool
) -> bytes:
    """Return the field `lines` of a response with its cookies limited to `prefix`.

    Args:
        prefix: such as `/wiki`.
        lines: each with its CRLF.
        outer: the prefix that another proxy has removed in front of `prefix`.
        clears_site: nothing else sets cookies for the whole site. A cookie that is deleted here is
            therefore deleted there as well, in case it was set before the prefix existed.
    """
    if b"\nset-cookie:" not in b"\n" + lines.lower():
        return lines
    placed = []
    for line in lines.split(b"\r\n")[:-1]:
        name, _, value = line.partition(b":")
        if name.lower() == b"set-cookie":
            below = _placed(prefix, value, request, there=(prefix + b"/", outer + prefix + b"/"))
            if clears_site and below != value and _deletes_for_site(value, request):
                placed.append(line + b"\r\n")
            line = b"%b:%b" % (name, below)
        placed.append(line + b"\r\n")
    return b"".join(placed)


def _placed(
    prefix: bytes, value: bytes, request: RequestHead, *, there: tuple[bytes, ...]
) -> bytes:
    """Return a cookie limited to `prefix`, unless its path already begins with one of `there`."""
    if value.lstrip(b" \t").lower().startswith(BOUND_TO_SITE):
        return value
    if _path.search(value) is None:
        # Without a path, browsers use that of the request up to its last slash.
        is_bare = plain_path(request.target.partition(b"?")[0]) == prefix
        return b"%b; Path=%b" % (value, prefix) if is_bare else value

    def place(match: re.Match[bytes]) -> bytes:
        path = match[2]
        if (path + b"/").startswith(there):
            return match[0]
        return match[1] + prefix + (b"" if path == b"/" else path)

    return _path.sub(place, value)


def _deletes_for_site(value: bytes, request: RequestHead) -> bool:
    """Return whether this deletes, for the whole site, a cookie that `request` has sent."""
    cookie = read_set_cookie(value, now=LONG_AGO_S)
    return (
        cookie is not None
        and cookie.is_deletion
        and cookie.path == b"/"
        and find_cookie(request.cookies, cookie.name) is not None
    )


def with_own_cookies(lines: bytes, request: RequestHead) -> bytes:
    """Return the field `lines` of `request` with only the first cookie of each name."""
    pairs = [pair.strip(b" \t") for value in request.cookies for pair in value.split(b";")]
    own: dict[bytes, bytes] = {}
    for pair in pairs:
        own.setdefault(pair.partition(b"=")[0].rstrip(b" \t"), pair)
    if len(own) == len(pairs):
        return lines
    return without_fields(lines, {b"cookie"}) + b"Cookie: %b\r\n" % b"; ".join(own.values())
