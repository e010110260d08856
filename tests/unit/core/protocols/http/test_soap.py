"""What is found in the Header of a SOAP envelope, and in which bodies it is looked for."""

from collections.abc import Iterable
from encodings import _cache as codecs_looked_for  # type: ignore[attr-defined]  # to look at it

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshlb.core.protocols.http.body_scanner import SCANNED_BYTES_MAX, BodyScanner
from meshlb.core.protocols.http.request import RequestParser
from meshlb.core.protocols.http.response import ResponseParser
from meshlb.core.protocols.http.soap import (
    DEPTH_MAX,
    PARSE_CALLS_MAX,
    SoapHeaderReader,
    soap_scanner,
    with_soap_header,
)
from tests.fakes.soap import CLIENT_ID, GROUP_ID, SOAP_11, SOAP_12, element, envelope, reply_to
from tests.runtime.proxy.messages import chunked, head

KEY = element(CLIENT_ID, "k-1")
DECLARED = '<?xml version="1.0" encoding="{}"?>'


def read(
    pieces: Iterable[bytes], *names: str, charset: str | None = None
) -> tuple[dict[str, bytes], bool]:
    """What is found, and whether that was known before the end was."""
    reader = SoapHeaderReader(names or (CLIENT_ID,), charset)
    answered = any(reader.feed(piece) for piece in pieces)
    assert reader.feed(b"", ended=True)
    return reader.found, answered


@pytest.mark.parametrize("version", [SOAP_11, SOAP_12])
def test_the_text_of_an_element_is_found_wherever_it_stands_in_the_header(version: str) -> None:
    text = envelope(element("{urn:x}Other", "no"), KEY, reply_to("g-2"), version=version)
    assert read([text.encode()], CLIENT_ID, GROUP_ID)[0] == {CLIENT_ID: b"k-1", GROUP_ID: b"g-2"}


@pytest.mark.parametrize(
    "written",
    [
        "<ClientID xmlns='http://ws.apache.org/ns/synapse'>k-1</ClientID>",
        "<any:ClientID xmlns:any='http://ws.apache.org/ns/synapse' any:a='b'> k-1\n</any:ClientID>",
        element(CLIENT_ID, "<![CDATA[k]]>-<!-- no -->&#49;"),
        element(CLIENT_ID, "k<inner>not</inner>-1"),
        element(CLIENT_ID, "") + KEY + element(CLIENT_ID, "k-2"),
    ],
)
def test_equivalent_xml_spellings_give_the_same_key(written: str) -> None:
    assert read([envelope(written).encode()]) == ({CLIENT_ID: b"k-1"}, True)


@pytest.mark.parametrize(
    ("declared", "charset", "encoding"),
    [
        (None, None, "utf-8-sig"),
        (None, None, "utf-16"),
        ("UTF-16", None, "utf-16"),
        ("ISO-8859-1", None, "latin-1"),
        (None, "utf-16le", "utf-16-le"),
        ("windows-1252", "utf-8", "utf-8"),
        (None, "utf-8", "utf-16"),
        (None, "unicodeFFFE", "utf-16-be"),
        ("utf-16", "utf-16", "utf-16-le"),
        (None, "UTF8", "utf-8"),
        ("Windows-1252", None, "cp1252"),
        (None, "ISO-8859-15", "iso-8859-15"),
    ],
)
def test_the_value_is_the_same_in_every_encoding(
    declared: str | None, charset: str | None, encoding: str
) -> None:
    text = DECLARED.format(declared) if declared else ""
    text += envelope(element(CLIENT_ID, "sé"))
    assert read([text.encode(encoding)], charset=charset)[0] == {CLIENT_ID: "sé".encode()}


@pytest.mark.parametrize(
    "text",
    [
        envelope(body=KEY),
        envelope(KEY, version="urn:no-soap"),
        envelope(element("{urn:other}ClientID", "k-1")),
        envelope(element(CLIENT_ID, " ")),
        f"<s:Envelope xmlns:s='{SOAP_11}'><s:Body>{KEY}</s:Body></s:Envelope>",
        f"<s:Envelope xmlns:s='{SOAP_11}'><s:Header/><s:Header>{KEY}</s:Header></s:Envelope>",
        f"<page>{KEY}</page>",
        "no XML at all",
        "",
    ],
)
def test_an_element_outside_the_header_or_its_namespace_is_not_a_key(text: str) -> None:
    assert read([text.encode()])[0] == {}


@pytest.mark.parametrize(
    "text",
    [
        "<!DOCTYPE x>" + envelope(KEY),
        '<!DOCTYPE x [<!ENTITY e "k">]>' + envelope(element(CLIENT_ID, "&e;")),
        '<!DOCTYPE x SYSTEM "file:///etc/passwd">' + envelope(KEY),
        envelope(element(CLIENT_ID, "&e;")),
        envelope("<x>" * DEPTH_MAX + KEY),
        envelope("<open>", KEY[:-1]),
    ],
)
def test_doctypes_entities_and_deep_nesting_end_the_search(text: str) -> None:
    assert read([text.encode()])[0] == {}


def test_the_name_of_an_encoding_is_not_looked_for_among_pythons_codecs() -> None:
    for charset in (None, "x-nobody-has"):
        document = DECLARED.format("x-nobody-has") + envelope(KEY)
        assert read([document.encode()], charset=charset)[0] == {}
    assert not [name for name in codecs_looked_for if "nobody" in name]


def test_nothing_behind_the_header_is_waited_for() -> None:
    text = envelope(element("{urn:x}Other", "no"))
    assert read([text[: text.index("<s:Body")].encode()]) == ({}, True)
    assert read([text[: text.index("</s:Header")].encode()]) == ({}, False)


@given(data=st.data())
def test_every_split_of_the_input_gives_the_same_answer(data: st.DataObject) -> None:
    headers = st.sampled_from(
        [KEY, reply_to("g-2"), element(CLIENT_ID, "é"), "<x>", "&e;", "<!-- - -->", "<y a='>'/>"]
    )
    text = envelope(*data.draw(st.lists(headers, max_size=4)))
    text = data.draw(st.sampled_from(["", DECLARED.format("utf-8"), "<!DOCTYPE x>"])) + text
    document = text.encode(data.draw(st.sampled_from(["utf-8", "utf-16"])))
    cuts = sorted(data.draw(st.sets(st.integers(0, len(document)))))
    pieces = [document[a:b] for a, b in zip([0, *cuts], [*cuts, len(document)], strict=True)]
    assert read(pieces, CLIENT_ID, GROUP_ID)[0] == read([document], CLIENT_ID, GROUP_ID)[0]
    assert read([bytes((byte,)) for byte in document])[0] == read([document])[0]


def test_a_header_that_comes_in_too_many_pieces_has_no_key() -> None:
    """Each would have expat look at an unfinished tag from its beginning."""
    reader = SoapHeaderReader([CLIENT_ID])
    pieces = 0
    while not reader.feed(b">" if pieces else b'<e a="'):
        pieces += 1
    assert pieces <= PARSE_CALLS_MAX
    assert reader.found == {}


BODY = envelope(KEY).encode()
CHUNKED = b"Transfer-Encoding: chunked"


def find_envelope(*fields: bytes) -> BodyScanner | None:
    request = RequestParser().parse(head(b"POST / HTTP/1.1", b"Host: shop", *fields))
    return soap_scanner(request, [CLIENT_ID])


def opened(*fields: bytes) -> BodyScanner:
    found = find_envelope(*fields)
    assert found is not None
    return found


@pytest.mark.parametrize(
    "content_type",
    [
        b"text/xml",
        b"Text/XML ; charset=UTF-8",
        b'application/soap+xml; action="urn:ask"; charset="utf-8"',
        b"application/xml",
    ],
)
@pytest.mark.parametrize("is_chunked", [False, True])
def test_a_body_that_is_xml_is_looked_into(content_type: bytes, is_chunked: bool) -> None:
    framing = CHUNKED if is_chunked else b"Content-Length: %d" % len(BODY)
    found = opened(b"Content-Type: " + content_type, framing)
    for byte in chunked(BODY[:7], BODY[7:]) if is_chunked else BODY:
        if found.feed(bytes((byte,))):
            break
    assert found.found == {CLIENT_ID: b"k-1"}


def test_a_response_is_looked_into_also_where_its_chunk_sizes_are_padded() -> None:
    lines = head(b"HTTP/1.1 200 OK", b"Content-Type: text/xml", CHUNKED)
    response = ResponseParser().parse(lines, method=b"POST")
    found = soap_scanner(response, [CLIENT_ID])
    assert found is not None
    assert found.feed(b"%x  \r\n%b\r\n" % (len(BODY), BODY))
    assert found.found == {CLIENT_ID: b"k-1"}


@pytest.mark.parametrize(
    "fields",
    [
        (b"Content-Type: text/xml",),
        (b"Content-Length: 9",),
        (b"Content-Length: 9", b"Content-Type: text/xml-not"),
        (b"Content-Length: 9", b'Content-Type: multipart/form-data; boundary="b"'),
        (b"Content-Length: 9", b"Content-Type: text/xml", b"Content-Encoding: br"),
    ],
)
def test_a_message_without_a_plain_xml_body_is_not_inspected(fields: tuple[bytes, ...]) -> None:
    assert find_envelope(*fields) is None


def test_the_charset_of_the_content_type_is_used() -> None:
    found = opened(b"Content-Type: text/xml;charset=utf-16le", b"Content-Length: 999")
    assert found.feed(BODY.decode().encode("utf-16-le"))
    assert found.found == {CLIENT_ID: b"k-1"}


@pytest.mark.parametrize("framing", [b"Content-Length: 999999", CHUNKED])
def test_a_header_beyond_the_size_limit_yields_no_key(framing: bytes) -> None:
    for short, answer in ((0, {}), (1, {CLIENT_ID: b"k-1"})):
        found = opened(b"Content-Type: text/xml", framing)
        start = b"1ffff\r\n" if framing is CHUNKED else b""
        begun = start + BODY[: BODY.index(KEY.encode()) + len(KEY)]
        padding = b" " * (SCANNED_BYTES_MAX + 1 - short - len(begun))
        body = begun.replace(b"<s:Header>", b"<s:Header>" + padding)
        assert not found.feed(body[:-2])
        assert found.feed(body[-2:])
        assert found.found == answer


def test_a_truncated_or_malformed_body_yields_no_key() -> None:
    for framing, piece in ((b"Content-Length: 9", BODY), (CHUNKED, b"no chunk\r\n")):
        found = opened(b"Content-Type: text/xml", framing)
        assert found.feed(piece)
        assert found.found == {}


def test_the_end_of_a_connection_is_the_end_of_a_body() -> None:
    found = opened(b"Content-Type: text/xml", CHUNKED)
    assert not found.feed(b"5\r\n<a")
    found.end()
    assert found.feed(b"")


def test_expect_continue_is_dropped_once_the_body_has_been_read() -> None:
    fields = (b"Host: shop", b"Content-Length: 5", b"X-A: expect")
    parser = RequestParser()
    plain = parser.parse(head(b"POST /a HTTP/1.1", *fields))
    waiting = parser.parse(head(b"POST /a HTTP/1.1", *fields, b"Expect: 100-continue"))
    said = with_soap_header(waiting, {"{urn:x}Key": b"k"})
    assert (said.expect_continue, said.lines_to_forward) == (False, plain.lines_to_forward)
    assert waiting.expect_continue  # It is remembered, and others send the same.


def test_the_search_ends_with_the_header_wherever_a_long_tag_is_split() -> None:
    declarations = " ".join(f'xmlns:n{number}="urn:example:{number}"' for number in range(40))
    text = envelope(element("{urn:x}Other", f"<long {declarations}/>"), KEY).encode()
    start = text.index(b"<long")
    for cut in range(start, text.index(b"/>", start)):
        pieces = text[:start], text[start:cut], text[cut:]
        assert read(pieces) == ({CLIENT_ID: b"k-1"}, True), cut
