"""Session ids that a server issues in a response, for clients that keep no cookies.

Owns which requests get such a response, and how the id is found in it.

A client of Socket.IO or SignalR learns its session id from the first response, and sends it in the
query of each further request; a client of the Model Context Protocol gets it in a header field. No
other server knows the id. Browsers are recognised by their cookies. But programs keep no cookies,
and pages of other sites send none without credentials, so those clients are recognised by the id.
When such a page upgrades to a WebSocket, it does send a cookie, perhaps one from another visit, so
there the id takes precedence.

Spec: "The Engine.IO protocol", versions 3 and 4 (socket.io/docs/v4/engine-io-protocol);
`TransportProtocols.md` of SignalR (github.com/dotnet/aspnetcore), and its older form in ASP.NET;
"Streamable HTTP" of modelcontextprotocol.io.
"""

import re
from typing import Final, NamedTuple
from urllib.parse import quote

from meshlb.core.protocols.framing import NONE
from meshlb.core.protocols.request import RequestHead
from meshlb.core.protocols.response import ResponseHead
from meshlb.core.protocols.soap import Envelope
from meshlb.model import KeySource

ANSWER_BYTES_MAX: Final = 4 << 10
"""How many bytes at the start of a body are searched for the id; such responses have a few hundred.
A client without cookies is not recognised by an id that comes later."""


class SessionProtocol(NamedTuple):
    """A protocol that issues session ids in the body of its first response."""

    parameter: str
    """The query parameter that carries the id in further requests."""
    begins: re.Pattern[bytes]
    """A pattern that matches the method and the target of a request for a new session."""
    names: tuple[re.Pattern[bytes], ...]
    """The patterns that find the id. A later one is used only if the whole response matches none
    before."""
    hint: bytes
    """A text that occurs in each target that `begins` matches."""


def _json(key: bytes) -> re.Pattern[bytes]:
    return re.compile(rb'"%b"\s*:\s*"([^"\\]++)"' % key)


PROTOCOLS: Final = (
    SessionProtocol(  # Engine.IO, on which Socket.IO is built
        "sid",
        re.compile(rb"\S++ [^?]*+\?(?!(?:[^&]*+&)*?sid=[^&])(?:[^&]*+&)*?EIO=[0-9]"),
        # Version 3 puts a length in front of the packet; in JSONP its quotes are escaped.
        (re.compile(rb'0\{[^{}]*?\\?"sid\\?"\s*:\s*\\?"([^"\\]++)\\?"'),),
        b"EIO=",
    ),
    SessionProtocol(  # SignalR
        "id",
        re.compile(rb"POST [^?]*/negotiate(?:\?|\Z)"),
        (_json(b"connectionToken"), _json(b"connectionId")),
        b"/negotiate",
    ),
    SessionProtocol(  # SignalR of ASP.NET before Core
        "connectionToken",
        re.compile(rb"GET [^?]*/negotiate(?:\?|\Z)"),
        (_json(b"ConnectionToken"),),
        b"/negotiate",
    ),
)

HINTS: Final = tuple(dict.fromkeys(protocol.hint for protocol in PROTOCOLS))
"""A request that contains none of these texts gets no such response."""

PLACES: Final = (
    *((KeySource.QUERY, protocol.parameter) for protocol in PROTOCOLS),
    (KeySource.HEADER, "Mcp-Session-Id"),
)
"""Where clients send such ids, if no other rule recognises them."""

ID_PARAMETERS: Final = tuple(b"%b=" % name.encode() for by, name in PLACES if by is KeySource.QUERY)
ID_FIELDS: Final = tuple(name.lower().encode() for by, name in PLACES if by is KeySource.HEADER)
"""The same places in the form in which the fast path looks for them."""


class NameReader:
    """Looks for a session id in the body of one response.

    Attributes:
        found: the id by its parameter, encoded as clients write it in a query.
    """

    def __init__(self, protocol: SessionProtocol) -> None:
        self.found: dict[str, bytes] = {}
        self._protocol = protocol
        self._begun = b""

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece of the body, and return whether `found` is complete."""
        self._begun += piece
        ended = ended or len(self._begun) >= ANSWER_BYTES_MAX
        first, *others = self._protocol.names
        for name in (first, *others) if ended else (first,):
            match = name.search(self._begun)
            if match is not None:
                written = quote(match[1], safe="!'()*-._~").encode()
                self.found[self._protocol.parameter] = written
                return True
        return ended


def begins_session(request: RequestHead, response: ResponseHead) -> Envelope | None:
    """Return an envelope that looks for an id in the body of `response`, or None if it has none."""
    if response.status != 200 or response.body.kind is NONE:
        return None
    asked = b"%b %b" % (request.method, request.target)
    for protocol in PROTOCOLS:
        if protocol.begins.match(asked) is not None:
            if (response.field(b"content-encoding") or b"identity").lower() != b"identity":
                return None
            return Envelope(response, NameReader(protocol))
    return None
