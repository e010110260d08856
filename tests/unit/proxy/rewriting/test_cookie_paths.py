"""Cookies of an application below a prefix, as its browser gets them and sends them back."""

import pytest

from meshlb.core.protocols.http.request import RequestHead, RequestParser
from meshlb.proxy.rewriting.cookie_paths import scope_cookies_to_prefix, without_duplicate_cookies

PAST = "Expires=Thu, 01-Jan-1970 00:00:01 GMT"


def asked(path: str = "/wiki/a", *cookies: str) -> RequestHead:
    lines = [f"GET {path} HTTP/1.1", "Host: shop", *(f"Cookie: {value}" for value in cookies)]
    return RequestParser().parse("\r\n".join([*lines, "", ""]).encode())


def below(cookie: str, request: RequestHead, *, outer: bytes = b"", clears_site: bool = False):
    """What becomes of a cookie, without its name and value."""
    lines = f"A: b\r\nSet-Cookie: {cookie}\r\nContent-Length: 0\r\n".encode()
    placed = scope_cookies_to_prefix(
        b"/wiki", lines, request, outer_prefix=outer, clears_site=clears_site
    )
    first, *cookies, last, end = placed.decode().split("\r\n")
    assert (first, last, end) == ("A: b", "Content-Length: 0", "")
    return [cookie.removeprefix("Set-Cookie: ") for cookie in cookies]


@pytest.mark.parametrize(
    ("said", "goes_on"),
    [
        ("a=/b; Path=/; HttpOnly", "a=/b; Path=/wiki; HttpOnly"),
        ("a=b;path = /c", "a=b;path = /wiki/c"),
        ("a=b; Path=/wikipedia", "a=b; Path=/wiki/wikipedia"),
        (f"a=; Path=/; {PAST}", f"a=; Path=/wiki; {PAST}"),
        ("__Secure-a=b; Secure; Path=/", "__Secure-a=b; Secure; Path=/wiki"),
        ("__Host-a=b; Secure; Path=/", "__Host-a=b; Secure; Path=/"),
        ("a=b; Path=/wiki", "a=b; Path=/wiki"),
        ("a=b; Path=/wiki/c", "a=b; Path=/wiki/c"),
        ("a=b", "a=b"),
        ("a=b; Path=c", "a=b; Path=c"),
    ],
)
def test_the_path_of_a_cookie_is_below_the_prefix(said, goes_on):
    assert below(said, asked()) == [goes_on]


def test_a_cookie_without_a_path_gets_the_prefix_if_the_url_lacks_the_trailing_slash():
    assert below("a=b", asked("/wiki?a=/b")) == ["a=b; Path=/wiki"]
    assert below("__Host-a=b; Secure", asked("/wiki")) == ["__Host-a=b; Secure"]


def test_an_application_may_know_the_prefix_of_a_proxy_in_front():
    assert below("a=b; Path=/apps/wiki", asked(), outer=b"/apps") == ["a=b; Path=/apps/wiki"]


def test_a_deletion_can_also_clear_the_site_wide_cookie():
    for over in (PAST, "Max-Age=0"):
        said = f"a=; Path=/; {over}"
        gone = f"a=; Path=/wiki; {over}"
        assert below(said, asked("/wiki/a", "b=1; a=1"), clears_site=True) == [said, gone]
        assert below(said, asked("/wiki/a", "b=1"), clears_site=True) == [gone]
        assert below(said, asked("/wiki/a", "a=1")) == [gone]  # It may be somebody else's.
    assert below("a=2; Path=/", asked("/wiki/a", "a=1"), clears_site=True) == ["a=2; Path=/wiki"]


@pytest.mark.parametrize(
    ("cookies", "own"),
    [
        (["a=1; b=2"], ["a=1; b=2"]),
        (["a=1;b=2;a=3; b=4"], ["a=1; b=2"]),
        (["a=; a=1"], ["a="]),
        (["a=1; A=2; a"], ["a=1; A=2"]),
        (["a=1", "b=2"], ["a=1", "b=2"]),
        (["a=1", "a=2; b=3"], ["a=1; b=3"]),
        ([], []),
    ],
)
def test_an_application_gets_the_cookie_of_its_own_path_alone(cookies, own):
    request = asked("/wiki/a", *cookies)
    lines = without_duplicate_cookies(request.lines_to_forward, request).decode().split("\r\n")
    assert [line[8:] for line in lines if line.startswith("Cookie: ")] == own
    assert "Host: shop" in lines
