"""Finds session keys in the Header of a SOAP message, before a backend is chosen for it.

Some services send the session id in the body, as in `<Header><SessionId>abc</SessionId></Header>`.
An envelope (SOAP 1.1 or 1.2) is parsed only to the end of its Header, and is forwarded unchanged.

The XML is untrusted, so the features that make XML dangerous are disabled in expat: a document type
declaration, and with it every entity that the document defines, ends the search. Namespace prefixes
are resolved here, because expat would copy a namespace, however long, into every name that uses it.

No key is found, and the pool's next rule for recognising a session is tried, if:

* the Header ends after the first 64 KiB of the body, compressed or not, as it may behind a large
  attachment;
* a Header of more than 2 KiB is compressed to less than a 32nd of its size;
* the envelope has a document type, or is binary (Fast Infoset, WCF's own encoding); or
* its charset is none of UTF-8, UTF-16, ASCII, ISO-8859-1, -2 and -15, and Windows-1250 to 1252.
"""

from collections.abc import Iterable, Mapping
from typing import Final
from xml.parsers import expat

from meshlb.core.protocols.http.body_scanner import BodyScanner, is_searchable
from meshlb.core.protocols.http.request import RequestHead, without_expectation
from meshlb.core.protocols.http.response import ResponseHead
from meshlb.core.protocols.http.soap_attachments import DimeReader, RootPartReader, parameters_of

DEPTH_MAX: Final = 64
"""The largest depth of nested elements; headers have a handful."""

PARSE_CALLS_MAX: Final = 1_024
"""The maximum number of times that expat is called for one envelope. Pieces without a `>` are
collected first, and do not count. Expat rereads an unfinished tag from its start each time, which a
client that sends single bytes could make expensive.
"""

CHARSETS: Final = frozenset(
    (
        *("utf-8", "utf-16", "utf-16be", "utf-16le", "us-ascii"),
        *("iso-8859-1", "iso-8859-2", "iso-8859-15"),
        *("windows-1250", "windows-1251", "windows-1252"),
    )
)
"""The charsets that are read. Without a list, Python would search for a codec with any name that
the sender has chosen, and remember forever that there is none."""

_ALIASES: Final = {"utf8": "utf-8", "unicodefffe": "utf-16be"}
"""Names that Java and .NET have for charsets, and expat does not."""

_HEADER_BY_ENVELOPE: Final = {
    (namespace, "Envelope"): (namespace, "Header")
    for namespace in (
        "http://schemas.xmlsoap.org/soap/envelope/",
        "http://www.w3.org/2003/05/soap-envelope",
    )
}
"""The (namespace, local name) of the Header, by that of the Envelope, for SOAP 1.1 and 1.2."""


class _Answered(Exception):  # noqa: N818 - no error, but the way to stop expat
    """Raised from a handler to stop expat, because nothing that follows matters."""


class SoapHeaderReader:
    """Looks for elements in the Header of one envelope.

    Attributes:
        found: the text of each requested element, by its name. If several elements have the same
            name, the first one that has a text is used.
    """

    def __init__(self, names: Iterable[str], charset: str | None = None) -> None:
        """Start an envelope.

        Args:
            names: the names of the elements, as `{namespace}local`.
            charset: the charset in Content-Type; None if the document states its own. A byte order
                mark takes precedence over both (RFC 7303 section 3).
        """
        self.found: dict[str, bytes] = {}
        self._wanted = {tuple(name[1:].rsplit("}", 1)): name for name in names}
        """The requested names that have not been found yet, by (namespace, local name)."""
        self._header_name: tuple[str, str] | None = None
        """The name that the Header has in this envelope's version of SOAP."""
        self._attributes: list[dict[str, str]] = []
        """The attributes of each open element, which may declare prefixes."""
        self._depth = 0
        self._texts: dict[int, list[str]] = {}
        """The pieces of text of each requested element that is open, by its depth."""
        self._unparsed = b""
        self._after_tag = False
        """Whether the last piece ended with a `>`, or perhaps, in UTF-16, in the middle of one."""
        self._parse_calls_left = PARSE_CALLS_MAX
        self._parser: expat.XMLParserType | None = None
        """The parser, or None once the search is over."""
        if charset is not None:
            charset = _ALIASES.get(charset.lower(), charset.lower())
        if charset is None or charset in CHARSETS:
            self._parser = self._make_parser(charset)

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece, and return whether the search is finished.

        `ended` means that no further piece follows.
        """
        parser = self._parser
        if parser is None:
            return True
        piece = self._unparsed + piece
        if not ended and not self._after_tag and b">" not in piece:
            self._unparsed = piece  # No element ends here, so there is nothing to parse yet.
            return False

        self._unparsed = b""
        self._after_tag = piece.endswith(b">")
        self._parse_calls_left -= 1
        ended = ended or not self._parse_calls_left
        try:
            parser.Parse(piece, ended)
        except _Answered, expat.ExpatError:
            ended = True
        if ended:
            self._parser = None  # breaks a cycle that the garbage collector would have to find
        return ended

    def _make_parser(self, charset: str | None) -> expat.XMLParserType:
        parser = expat.ParserCreate(charset)
        # After an unfinished tag, expat would wait for twice as many bytes, though the Header may
        # be complete. `PARSE_CALLS_MAX` bounds the cost of reading such a tag again.
        parser.SetReparseDeferralEnabled(False)
        parser.StartDoctypeDeclHandler = self._on_doctype
        if charset is None:
            parser.XmlDeclHandler = self._on_xml_declaration
        parser.StartElementHandler = self._on_start_element
        parser.CharacterDataHandler = self._on_text
        parser.EndElementHandler = self._on_end_element
        return parser

    def _on_doctype(self, *_: object) -> None:
        raise _Answered

    def _on_xml_declaration(self, version: str, charset: str | None, standalone: int) -> None:
        if charset is not None and charset.lower() not in CHARSETS:
            raise _Answered

    def _resolve(self, tag: str) -> tuple[str, str]:
        """Return the namespace and the local name of the innermost open element."""
        prefix, _, local = tag.rpartition(":")
        declaration = f"xmlns:{prefix}" if prefix else "xmlns"
        for attributes in reversed(self._attributes):
            if declaration in attributes:
                return attributes[declaration], local
        if prefix:
            raise _Answered  # It is not declared, so the document is malformed.
        return "", local

    def _on_start_element(self, tag: str, attributes: dict[str, str]) -> None:
        self._attributes.append(attributes)
        name = self._resolve(tag)
        self._depth += 1
        if self._depth == 1:
            self._header_name = _HEADER_BY_ENVELOPE.get(name)
        if self._depth > DEPTH_MAX or not self._header_name:
            raise _Answered  # The nesting is too deep, or the root is not a SOAP Envelope.
        if self._depth == 2 and name != self._header_name:
            raise _Answered  # the Body: the Header would come before it, so there is none
        if name in self._wanted:
            self._texts[self._depth] = []

    def _on_text(self, text: str) -> None:
        pieces = self._texts.get(self._depth)
        if pieces is not None:
            pieces.append(text)

    def _on_end_element(self, tag: str) -> None:
        value = "".join(self._texts.pop(self._depth, ())).strip()
        if value and (name := self._wanted.pop(self._resolve(tag), None)):
            self.found[name] = value.encode()
        self._attributes.pop()
        self._depth -= 1
        if self._depth == 1 or not self._wanted:
            raise _Answered  # The Header has ended, or every element has been found.


MEDIA_TYPES: Final = frozenset((b"text/xml", b"application/soap+xml", b"application/xml"))
"""The media types of an envelope without attachments."""

_MULTIPART: Final = b"multipart/related"
"""The media type of a MIME message with attachments; `_DIME` is that of an older format for them.
"""
_DIME: Final = b"application/dime"


def is_plain_xml(content_type: bytes) -> bool | None:
    """Return whether a body of this type is bare XML in a charset that extends ASCII.

    The C code that forwards requests without Python can search only such a body. False means that
    it has attachments or another charset, and None that it is not a SOAP message, and is not
    searched at all.
    """
    media_type = _media_type(content_type)
    if media_type not in MEDIA_TYPES:
        return False if media_type in (_MULTIPART, _DIME) else None
    charset = (parameters_of(content_type).get(b"charset") or b"utf-8").decode("latin-1").lower()
    return charset in CHARSETS and not charset.startswith("utf-16")


def _media_type(content_type: bytes) -> bytes:
    return content_type.partition(b";")[0].strip().lower()


def soap_scanner(head: RequestHead | ResponseHead, names: Iterable[str]) -> BodyScanner | None:
    """Return a scanner that searches the body after `head` for the elements with `names`.

    Return None if the body cannot be a SOAP message, or has an unsupported encoding.
    """

    def open_xml(content_type: bytes) -> SoapHeaderReader:
        charset = parameters_of(content_type).get(b"charset", b"")
        return SoapHeaderReader(names, charset.decode("latin-1") or None)

    if not is_searchable(head):
        return None
    content_type = head.field(b"content-type") or b""
    media_type = _media_type(content_type)
    if media_type in MEDIA_TYPES:
        return BodyScanner(head, open_xml(content_type))
    if media_type == _MULTIPART:
        return BodyScanner(head, RootPartReader(content_type, open_xml))
    if media_type == _DIME:
        return BodyScanner(head, DimeReader(open_xml(content_type)))
    return None


CONTINUE_RESPONSE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
"""The interim response for a client that holds the body back until the server asks for it."""


def with_soap_header(request: RequestHead, elements: Mapping[str, bytes]) -> RequestHead:
    """Return a copy of `request` with these `RequestHead.soap_elements`.

    Its client has already been told to send the body, so the copy expects no 100 Continue.
    """
    request = without_expectation(request)
    request.soap_elements = elements
    return request
