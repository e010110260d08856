"""Places that an application names without the prefix that it is below."""

import pytest

from meshlb.proxy.filters.prefix import Prefix
from meshlb.proxy.rewriting.url_mapping import (
    UrlMapper,
    map_webdav_request_urls,
    parse_forwarded_prefix,
)


def placed(line: bytes, *, outer: bytes = b"") -> bytes:
    lines = b"A: /a\r\n%b\r\nContent-Length: 0\r\n" % line
    there = b"/wiki/", outer + b"/wiki/"
    said = UrlMapper(b"/wiki", b"Shop.example", [b"10.0.0.7:9001"], there).map_lines(lines)
    assert said.startswith(b"A: /a\r\n")
    assert said.endswith(b"\r\nContent-Length: 0\r\n")
    return said[7:-21]


@pytest.mark.parametrize(
    ("said", "goes_on"),
    [
        (b"Location: /login", b"Location: /wiki/login"),
        (b"location:/?a=/b", b"location:/wiki/?a=/b"),
        (b"Location: /wikipedia", b"Location: /wiki/wikipedia"),
        (b"Location: https://shop.example:443/a", b"Location: https://shop.example:443/wiki/a"),
        (b"Location: //shop.example", b"Location: //shop.example/wiki/"),
        (b"Location: http://10.0.0.7:9001/a", b"Location: /wiki/a"),
        (b"Content-Location: /a.en", b"Content-Location: /wiki/a.en"),
        (b"Refresh: 5; url=/a", b"Refresh: 5; url=/wiki/a"),
        (b"Refresh: 0;URL='/a'", b"Refresh: 0;URL='/wiki/a'"),
        (b"Refresh: 0, /a", b"Refresh: 0, /wiki/a"),
        (b"Link: </2>; rel=next, <//cdn/a>", b"Link: </wiki/2>; rel=next, <//cdn/a>"),
        (b"Set-Cookie: a=b;Domain=.10.0.0.7", b"Set-Cookie: a=b;Domain=Shop.example"),
    ],
)
def test_urls_of_the_site_get_the_prefix(said, goes_on):
    assert placed(said) == goes_on


@pytest.mark.parametrize(
    "said",
    [
        b"Location: /wiki",
        b"Location: /wiki?a=b",
        b"Location: /wiki/login",
        b"Location: login",
        b"Location: ?page=2",
        b"Location: https://pay.example/a",
        b"Location: https://shop.example:8443/a",
        b"Location: mailto:a@b",
        b"Refresh: 30",
        b"Set-Cookie: a=b; Path=/",  # That is for `cookie_paths`.
        b"Set-Cookie: a=b; Domain=example",
        b"X-Location: /a",
    ],
)
def test_foreign_relative_and_already_prefixed_urls_stay_unchanged(said):
    assert placed(said) == said


def test_a_url_that_already_has_the_outer_proxys_prefix_stays_unchanged():
    outer = parse_forwarded_prefix(b"/portal/, apps")
    assert outer == b"/portal/apps"
    assert placed(b"Location: /portal/apps/wiki/a", outer=outer) == b"Location: /portal/apps/wiki/a"


def test_without_a_prefix_the_backends_host_is_still_rewritten():
    said = b"Location: http://app:80/a\r\nSet-Cookie: a=b; Domain=APP; Path=/c\r\nLink: </d>\r\n"
    assert UrlMapper(b"", b"shop:8080", [b"app:80"], (b"/",)).map_lines(said) == (
        b"Location: /a\r\nSet-Cookie: a=b; Domain=shop; Path=/c\r\nLink: </d>\r\n"
    )


def test_only_own_maps_just_the_urls_that_name_the_backend():
    said = (
        b"Location: /a\r\nLink: <http://shop>\r\nContent-Location: http://app/b\r\n"
        b"Set-Cookie: a=b; Path=/c\r\nRefresh: 0, http://10.0.0.7:9001/d\r\n"
    )
    own = [b"10.0.0.7:9001", b"app"]
    assert UrlMapper(b"/wiki", b"shop", own, maps_only_backend_names=True).map_lines(said) == (
        b"Location: /a\r\nLink: <http://shop>\r\nContent-Location: /wiki/b\r\n"
        b"Set-Cookie: a=b; Path=/c\r\nRefresh: 0, /wiki/d\r\n"
    )


@pytest.mark.parametrize(
    ("said", "goes_on"),
    [
        (b"http://Shop/dav/a%20b", b"Destination: http://Shop/a%20b\r\n"),
        (b"https://shop:443//dav/a/", b"Destination: https://shop:443/a/\r\n"),
        (b"/dav", b"Destination: /\r\n"),
        (b"/dav/%2e./secret", b""),
        (b"http://shop/davos", b""),
        (b"http://shop", b""),
        (b"http://other/dav/a", b"Destination: http://other/dav/a\r\n"),
        (b"", b""),
    ],
)
def test_a_file_is_moved_within_the_prefix(said, goes_on):
    lines = b"Host: shop\r\ndestination: %b\r\nDepth: 0\r\n" % said
    moved = map_webdav_request_urls(
        lines, host=b"shop", to_backend_path=Prefix(b"/dav").backend_path
    )
    assert moved.lower() == b"host: shop\r\n" + goes_on.lower() + b"depth: 0\r\n"


@pytest.mark.parametrize(
    ("prefix", "url", "expected"),
    [
        (b"", b"http://backend//other.example/", b"/.//other.example/"),
        (b"", b"http://backend/\\other.example/", b"/./\\other.example/"),
        (b"", b"http://backend?a", b"/?a"),
        (b"/wiki", b"http://shop?a", b"http://shop/wiki/?a"),
    ],
)
def test_a_mapped_url_with_an_unusual_path_still_names_the_same_resource(prefix, url, expected):
    assert UrlMapper(prefix, b"shop", [b"backend"]).map_reference(url) == expected
