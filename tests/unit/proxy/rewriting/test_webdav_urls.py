"""A WebDAV client finds what a server names without the prefix that it is below."""

import pytest

from meshlb.proxy.rewriting.url_mapping import UrlMapper
from meshlb.proxy.rewriting.webdav_urls import HELD_BYTES_MAX, WebdavUrls

XML = b'<?xml version="1.0"?><D:multistatus xmlns:D="DAV:"><D:response><D:href>%b</D:href>%b'
MORE = b'<prop><getetag>"a"</getetag></prop></D:response><response>\n<href a="b">\n%b</href>'


def mapped(*pieces: bytes, path: bytes = b"/dav/x%20y/") -> bytes:
    hrefs = WebdavUrls(path, UrlMapper(b"/dav", b"a.example", [b"10.0.0.7:80"]).map_reference)
    return b"".join([hrefs.feed(piece) for piece in pieces]) + hrefs.finish()


def test_hrefs_get_the_prefix_wherever_the_body_is_split() -> None:
    text = XML % (b"/x%20y/", MORE % b"http://a.example/x%20y/b")
    expected = XML % (b"/dav/x%20y/", MORE % b"http://a.example/dav/x%20y/b")
    for cut in range(len(text) + 1):
        assert mapped(text[:cut], text[cut:]) == expected
    assert mapped(*(text[at : at + 1] for at in range(len(text)))) == expected


@pytest.mark.parametrize(
    ("path", "first", "second", "expected"),
    [
        (b"/dav/", b"/", b"/dav/", (b"/dav/", b"/dav/dav/")),
        (b"/dav/dav/", b"/dav/", b"/dav/a", (b"/dav/dav/", b"/dav/dav/a")),
        (b"/dav/", b"/dav/", b"/dav/a", (b"/dav/", b"/dav/a")),
        (
            b"/dav/%c3%bc",
            b"/dav/\xc3\xbc/",
            b"/dav/%C3%BC/a",
            (b"/dav/\xc3\xbc/", b"/dav/%C3%BC/a"),
        ),
        (b"/dav/", b"/", b"http://b.example/a", (b"/dav/", b"http://b.example/a")),
        (b"/dav/", b"http://10.0.0.7/", b"mailto:a@b", (b"/dav/", b"mailto:a@b")),
    ],
)
def test_the_first_href_shows_whether_the_backend_already_adds_the_prefix(
    path: bytes, first: bytes, second: bytes, expected: tuple[bytes, bytes]
) -> None:
    text = XML % (first, MORE % second)
    assert mapped(text, path=path) == XML % (expected[0], MORE % expected[1])


def test_an_oversized_href_passes_unchanged() -> None:
    text = b"<href>" + b"/a" * HELD_BYTES_MAX
    assert mapped(text[:9], text[9:], b"</href>") == text + b"</href>"


@pytest.mark.parametrize(
    ("path", "hrefs"),
    [
        (b"/dav/r&d/", [b"/dav/r&amp;d/", b"/dav/r&amp;d/plan"]),
        (b"/dav/ali's", [b"/dav/ali&#39;s"]),
        (b"/dav/plan", [b"mailto:ali@shop.example", b"urn:uuid:1", b"/dav/plan"]),
    ],
)
def test_an_entity_or_a_lock_token_does_not_hide_that_the_server_knows_its_prefix(path, hrefs):
    body = b"".join(b"<href>%b</href>" % href for href in hrefs)
    urls = WebdavUrls(path, lambda url: b"/dav" + url if url.startswith(b"/") else url)
    assert urls.feed(body) + urls.finish() == body
