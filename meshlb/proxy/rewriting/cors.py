"""Cross-origin resource sharing: the fields with which a route lets other sites read responses.

Owns which origins are allowed. Must not know routes. Spec: the Fetch standard, "CORS protocol".
"""

import re
from typing import Final

from meshlb.config.schema.cors import ANY_ORIGIN, CorsSettings
from meshlb.core.protocols.http.fields import without_fields
from meshlb.core.protocols.http.request import RequestHead

_ALLOW_ORIGIN: Final = b"Access-Control-Allow-Origin"
_VARY: Final = b"Vary: Origin\r\n"

_first_label = re.compile(rb"(?<=://)[a-z0-9-]+(?=\.)")


class Cors:
    """The policy of one route.

    Attributes:
        names: the lower-case names of the fields that it sets.
        allows_all: every client gets the same fields.
    """

    __slots__ = ("_lines", "_origins", "allows_all", "names")

    def __init__(self, settings: CorsSettings) -> None:
        max_age_s = settings.max_age_s
        values = {
            b"Access-Control-Allow-Credentials": "true" if settings.credentials else "",
            b"Access-Control-Allow-Methods": ", ".join(settings.methods),
            b"Access-Control-Allow-Headers": ",".join(settings.headers),
            b"Access-Control-Expose-Headers": ", ".join(settings.expose),
            b"Access-Control-Max-Age": "" if max_age_s is None else str(int(max_age_s)),
        }
        fields = {name: value.encode() for name, value in values.items() if value}
        self._lines = b"".join([b"%b: %b\r\n" % field for field in fields.items()])
        self._origins = frozenset(origin.lower().encode() for origin in settings.origins)
        self.allows_all = ANY_ORIGIN in settings.origins
        self.names = tuple(name.lower() for name in (_ALLOW_ORIGIN, *fields))

    def _allows(self, origin: bytes) -> bool:
        if self.allows_all:
            return True
        origin, known = origin.lower(), self._origins
        return b"*" not in origin and (
            origin in known or _first_label.sub(b"*", origin, count=1) in known
        )

    def is_preflight(self, request: RequestHead) -> bool:
        """Return whether this node answers `request` itself."""
        return request.method == b"OPTIONS" and self._allows(_origin_of(request))

    def lines_for(self, origin: bytes) -> bytes:
        """Return the lines for a request with this `Origin`, which may be empty.

        Other origins get `Vary` too, or else a cache would give their response to allowed ones.
        """
        if self.allows_all:
            return b"%b: *\r\n%b" % (_ALLOW_ORIGIN, self._lines)
        if self._allows(origin):
            return b"%b: %b\r\n%b%b" % (_ALLOW_ORIGIN, origin, self._lines, _VARY)
        return _VARY

    def without_replaced(self, lines: bytes, request: RequestHead) -> bytes:
        """Return the field `lines` of a response without those that `added_to` replaces."""
        return without_fields(lines, self.names) if self._allows(_origin_of(request)) else lines

    def added_to(self, lines: bytes, request: RequestHead) -> bytes:
        """Return the field `lines` of a response, with those for the origin of `request`."""
        return self.without_replaced(lines, request) + self.lines_for(_origin_of(request))


def _origin_of(request: RequestHead) -> bytes:
    return request.field(b"origin") or b""
