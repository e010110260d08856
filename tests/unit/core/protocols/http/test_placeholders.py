"""Each placeholder has a value of its own, and the schema knows the same ones as the tables."""

import inspect
import re
from typing import Any

import pytest

from meshlb.config.schema import AuthSettings, HeaderSettings, listener, route
from meshlb.core.protocols.http.placeholders import (
    ERROR_PAGE_PLACEHOLDERS,
    IN_FIELDS,
    LOGIN_URL_PLACEHOLDERS,
    URL_PLACEHOLDERS,
    ErrorPageValues,
    Placeholders,
    RequestVariables,
    ReturnAddress,
    UrlParts,
    login_url,
)
from meshlb.core.protocols.tls.client_identity import ClientIdentity, TlsClient
from meshlb.migration.draft import is_valid_option

STARRED = [b"star%d" % number for number in range(1, 10)]
CLIENT = TlsClient.of(b"192.0.2.7", b"0", b"")
CLIENT.identity = ClientIdentity(*(name.encode() for name in ClientIdentity._fields))
TABLES = {
    "fields": (IN_FIELDS, RequestVariables(CLIENT, b"shop", b"4711", b"ada")),
    "error pages": (ERROR_PAGE_PLACEHOLDERS, ErrorPageValues(404, b"4711")),
    "targets": (URL_PLACEHOLDERS, UrlParts(b"shop", b"?a=1", STARRED)),
    "sign_in": (LOGIN_URL_PLACEHOLDERS, ReturnAddress(b"https://shop", b"/cart")),
}


def named_in(source: Any) -> set[str]:
    """Return the placeholders that the docstrings of a class or module mention."""
    return set(re.findall(r"`(\{[a-z_][a-z_\d]*\})`", inspect.getsource(source)))


@pytest.mark.parametrize(("table", "facts"), TABLES.values(), ids=TABLES)
def test_each_placeholder_has_a_value_of_its_own(table: Placeholders[Any], facts: Any) -> None:
    values = {name: table.fill(name.encode(), facts) for name in table.values}
    assert all(values.values()), values
    assert len(set(values.values())) == len(values), values


def test_a_placeholder_within_a_value_is_not_filled_in() -> None:
    back = ReturnAddress(b"https://{path}", b"/cart")
    assert LOGIN_URL_PLACEHOLDERS.fill(b"{host} {path} {other}", back) == b"{path} %2Fcart {other}"


@pytest.mark.parametrize(
    ("text", "host", "url"),
    [
        (b"/in?rd={target}&g=1", b"a", b"/in?rd=/c%2520?d=%2B%26g=2&g=1"),
        (b"/in{target}?g=1#top", b"a", b"/in/c%20?g=1&d=+#top"),
        (b"/in?d={target}&h=1", b"a", b"/in?d=/c%20?d=+&g=2&h=1"),
        (b"/in?{target}", b"a", b"/in?/c%20?d=+&g=2"),
        (b"/in#{host}{target}", b"[::1]", b"/in#[::1]/c%20?d=+&g=2"),
        (b"{target}/check", b"a", b"/c%20/check?d=+&g=2"),
        (b"/in?site={host}", b"a&g=2", b"/in?site=a%26g=2"),
        (b"/in/{host}/check", b"..", b"/in/_/check"),
        (b"{scheme}://{host}:9091/", b"[::1]:8443", b"https://[::1]:9091/"),
    ],
)
def test_a_login_url_escapes_each_value_for_its_place(text: bytes, host: bytes, url: bytes) -> None:
    assert login_url(text, ReturnAddress(b"https://" + host, b"/c%20?d=+&g=2")) == url


@pytest.mark.parametrize("sent", [b"&A_B=2", b";a_b=2", b"&%61_b=2", b"&+a.b[x]=2", b"&a_b"])
def test_a_client_cannot_override_a_parameter_in_another_spelling(sent: bytes) -> None:
    back = ReturnAddress(b"https://a", b"/c?d" + sent)
    for text in (b"/in?a_b=1&rd={target}", b"/in{target}?a_b=1"):
        assert sent not in login_url(text, back)


def test_a_star_that_matched_nothing_is_empty() -> None:
    assert URL_PLACEHOLDERS.fill(b"/{1}/{2}", UrlParts(b"shop", b"", [b"a"])) == b"/a/"


def test_the_reference_explains_each_placeholder() -> None:
    assert named_in(HeaderSettings) == set(IN_FIELDS.values)
    assert named_in(AuthSettings) == set(LOGIN_URL_PLACEHOLDERS.values)
    assert named_in(listener) >= set(ERROR_PAGE_PLACEHOLDERS.values)


def test_redirect_and_rewrite_accept_the_placeholders_of_their_table_and_no_others() -> None:
    """Each has its place in a URL, so the schema has patterns of its own for them."""
    words = {*re.findall(r"\w+", inspect.getsource(route)), *"0123456789"}
    accepted = {
        name
        for name in {f"{{{word}}}" for word in words} | set(URL_PLACEHOLDERS.values)
        for option in ("redirect", "rewrite")
        for text in (f"https://{name}", f"/a{name}")
        if is_valid_option(f"listener.*.routes.*.{option}", text)
    }
    assert accepted == set(URL_PLACEHOLDERS.values)
