"""SOAP messages of any form: reading them raises nothing, and does not depend on their pieces.

If the C code reads one, it finds the same key.

Input: a byte with the size of the pieces, the Content-Type, a line feed, and the body.
"""

import base64
import gzip
import quopri
from collections.abc import Iterator

from meshlb.core.protocols.http.request import RequestParser
from meshlb.core.protocols.http.soap import PARSE_CALLS_MAX, SoapHeaderReader, soap_scanner
from meshlb.errors import DownstreamError
from tests.fakes.soap import CLIENT_ID, SOAP_12, dime, element, envelope, part, reply_to
from tests.native.building import hook

find_soap_element = hook("find_soap_element")

WORDS = ("\r\n--uuid:7f", "\r\n\r\n", "Content-ID: <root>", "; charset=", '; start="')
WORDS += (*"<>/:='\" \t\r\n&]-.1}\0\x0b\x7f\xe9", "]]>", "&amp;", "<!---->", "<![CDATA[x]]>")
WORDS += ("<a>", "</a>", "<a/>", "<p:a/>", ' a=""', ' xmlns=""', ' xmlns:p="x"', ' xmlns:s="x"')
WORDS += ("<?a?>", "<s:Header/>", element(CLIENT_ID, "inner"), element(CLIENT_ID, " "))

ORDINARY = [
    each.encode()
    for each in (
        envelope(element(CLIENT_ID, "k")),
        '<?xml version="1.0" encoding=\'UTF-8\' standalone="no" ?>\r\n'
        + envelope("\n\t", reply_to("7"), element(CLIENT_ID, "\n a b \r\n"), version=SOAP_12),
        envelope(
            '<a xmlns="http://ws.apache.org/ns/synapse" s:mustUnderstand="1"><ClientID />'
            "<ClientID xmlns=''>other</ClientID><ClientID></ClientID><ClientID>k</ClientID></a>"
        ),
        envelope(body=element(CLIENT_ID, "k")),
        f"<Envelope xmlns='{SOAP_12}'><Body/></Envelope>",
    )
]
"""Envelopes that the C code reads."""

TEXT = envelope(element(CLIENT_ID, "ké"), version=SOAP_12)
XML = TEXT.encode()
RELATED = b'multipart/related; boundary="uuid:7f"'
ROOT = b"Content-ID: <root>"
FILE = part(envelope(element(CLIENT_ID, "other")).encode(), b"Content-ID: <file>")
ENCODED = b"Content-Transfer-Encoding: "
MESSAGES = {
    "plain": (b"application/soap+xml", XML),
    "parameters in quotes": (b'text/xml; action="a;charset=koi8-r"; charset=utf-8', XML),
    "first part": (RELATED, part(XML) + FILE),
    "MTOM": (
        b'Multipart/Related;start-info="a; action=\\"b;start=c\\"";Start="<root>";boundary=uuid:7f',
        b"\r\n" + part(XML, b"Content-Type: application/xop+xml", ROOT) + FILE,
    ),
    "attachment first": (RELATED + b'; start="<root>"', FILE + part(XML, ROOT) + FILE),
    "start without brackets": (RELATED + b"; start=root", FILE + part(XML, ROOT) + FILE),
    "preamble and line feeds": (RELATED, b"MIME\n\n" + part(XML, ROOT).replace(b"\r", b"") + FILE),
    "UTF-16": (
        RELATED,
        part(TEXT.encode("utf-16"), b"content-type:text/xml;charset=utf-16") + FILE,
    ),
    "folded field": (
        RELATED,
        part(TEXT.encode("cp1252"), b"Content-Type: text/xml;\r\n\tcharset=windows-1252") + FILE,
    ),
    "base64": (RELATED, part(base64.encodebytes(XML), ENCODED + b"BASE64") + FILE),
    "quoted": (RELATED, part(quopri.encodestring(XML), ENCODED + b"quoted-printable") + FILE),
    "DIME": (b"application/dime", dime(XML) + bytes(40)),
}
"""Content types with their bodies; each has the key `ké`."""


def read(
    content_type: bytes, body: bytes, size: int, encoding: bytes = b"identity"
) -> tuple[bytes | None, int]:
    """Return the key of a body that comes in pieces of `size`, and how many bytes were needed."""
    request = RequestParser().parse(
        b"POST / HTTP/1.1\r\nHost: a\r\nContent-Type: %b\r\nContent-Encoding: %b\r\n"
        b"Content-Length: %d\r\n\r\n" % (content_type, encoding, len(body))
    )
    if (opened := soap_scanner(request, [CLIENT_ID])) is None:
        return None, 0
    for at in range(0, len(body), size):
        if opened.feed(body[at : at + size]):
            return opened.found.get(CLIENT_ID), at + size
    raise AssertionError("the reader waits for bytes after the end of the body")


def compare_with_c(xml: bytes) -> bool:
    """Raise if the C code finds another key than Python; return whether it has read `xml`."""
    if (text := find_soap_element(xml, CLIENT_ID.encode())) is None:
        return False
    for charset in (None, "us-ascii"):
        reader = SoapHeaderReader([CLIENT_ID], charset)
        assert reader.feed(xml)
        assert reader.found.get(CLIENT_ID, b"") == text
    return True


def check(given: bytes) -> None:
    """Raise if a key depends on the pieces of its message, or on their compression."""
    content_type, _, body = given[1:].partition(b"\n")
    if not body:
        return
    compare_with_c(body)
    size = 1 + given[0] + 2 * len(body) // PARSE_CALLS_MAX
    try:
        key = read(content_type, body, len(body))[0]
    except DownstreamError:
        return
    assert read(content_type, body, size)[0] == key
    assert read(content_type, gzip.compress(body), size, b"gzip")[0] == key
    read(content_type, body, size, b"deflate")


def seeds() -> Iterator[bytes]:
    yield from (b"\2text/xml\n" + xml for xml in ORDINARY)
    for content_type, body in MESSAGES.values():
        yield b"\2%b\n%b" % (content_type, body)
