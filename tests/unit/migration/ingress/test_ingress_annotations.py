"""What annotations of ingress-nginx become, or what people are told in place of them."""

import tomllib
from pathlib import Path
from typing import Any

import pytest

from meshlb.migration.convert import Conversion
from tests.unit.migration.importing import imported, listener_of, whole_listener

INGRESS = """
kind: Ingress
metadata:
  name: app
  annotations: {%s}
spec:
  rules:
  - host: shop.example
    http:
      paths:
      - {path: /, pathType: Prefix, backend: {service: {name: app, port: {number: 80}}}}
"""


def read(*annotations: str) -> Conversion:
    text = INGRESS % ", ".join(f"nginx.ingress.kubernetes.io/{each}" for each in annotations)
    return imported(text)


@pytest.mark.parametrize(
    ("annotation", "route"),
    [
        (
            "from-to-www-redirect: 'true'",
            {"host": "www.shop.example", "redirect": "http://shop.example"},
        ),
        (
            "permanent-redirect: 'https://new.example/x'",
            {"host": "shop.example", "redirect": "https://new.example/x", "redirect_status": 301},
        ),
        ("server-alias: 'a.example, *.b.example'", {"host": "*.b.example", "pool": "app"}),
        (
            "denylist-source-range: 0.0.0.0/0",
            {"host": "shop.example", "from": ["0.0.0.0/0"], "refuse": 403},
        ),
    ],
)
def test_an_annotation_becomes_a_route(annotation: str, route: dict[str, Any]) -> None:
    listener = whole_listener(read(annotation))
    assert route in listener["routes"]


@pytest.mark.parametrize(
    ("annotation", "field"),
    [
        ("upstream-vhost: inner.example", ("Host", "inner.example")),
        (
            "x-forwarded-prefix: /shop, nginx.ingress.kubernetes.io/rewrite-target: /a",
            ("X-Forwarded-Prefix", "/shop"),
        ),
    ],
)
def test_an_annotation_becomes_a_field_for_backends(
    annotation: str, field: tuple[str, str]
) -> None:
    listener = whole_listener(read(annotation))
    assert field in listener["headers"]["set_request"].items()


def test_backends_are_verified_by_the_name_that_an_annotation_gives() -> None:
    found = read("backend-protocol: HTTPS", "proxy-ssl-verify: 'on'", "proxy-ssl-name: a.example")
    assert not found.notes
    assert tomllib.loads(found.text)["pool"]["app"]["tls"] == {"server_name": "a.example"}


@pytest.mark.parametrize(
    ("annotations", "note"),
    [
        (["denylist-source-range: inside"], "so everybody gets 503"),
        (["configuration-snippet: 'include office.conf;'"], "is rejected, so everybody gets 503"),
        (["auth-url: 'http://a.example/'", "auth-snippet: x"], "CLOSED NOW: auth-snippet"),
        (["enable-cors: 'true'", "cors-allow-origin: 'a, b'"], "expected a scheme and a host"),
        (["limit-rps: '5'", "limit-rpm: '9'"], "only `limit-rpm` applies"),
    ],
)
def test_an_unsupported_annotation_gets_one_note(annotations: list[str], note: str) -> None:
    (line,) = read(*annotations).notes.lines()
    assert note in line


@pytest.mark.parametrize(("mode", "is_open"), [("on", True), ("odd", True), ("optional", False)])
def test_clients_cannot_describe_a_certificate_in_fields_of_their_own(
    mode: str, *, is_open: bool
) -> None:
    """The host has no TLS, so a certificate that was required is not asked for."""
    found = read("auth-tls-secret: default/ca", f"auth-tls-verify-client: '{mode}'")
    assert 'ssl-client-subject-dn = "{cert_subject}"' in found.text
    assert any("without one" in note for note in found.notes.lines()) == is_open


@pytest.mark.parametrize(
    ("annotations", "refusals"),
    [
        (["whitelist-source-range: '10.1.2.3/8, ::1'"], [{"not_from": ["10.0.0.0/8", "::1"]}]),
        (["denylist-source-range: 10.0.0.1"], [{"from": ["10.0.0.1"]}]),
        (
            ["allowlist-source-range: 10.0.0.0/8", "denylist-source-range: 10.0.0.1"],
            [{"from": ["10.0.0.1"]}, {"not_from": ["10.0.0.0/8"]}],
        ),
        (["allowlist-source-range: '0.0.0.0/0,::/0'"], []),
    ],
)
def test_source_ranges_become_refusals_in_front_of_the_pool(
    annotations: list[str], refusals: list[dict[str, Any]]
) -> None:
    listener = whole_listener(read(*annotations))
    place = {"host": "shop.example"}
    assert listener["routes"] == [
        *({**place, **refusal, "refuse": 403} for refusal in refusals),
        {**place, "pool": "app"},
    ]


def test_satisfy_any_lets_allowed_addresses_skip_the_login() -> None:
    login = "auth-url: 'https://login.example/verify'"
    listener = whole_listener(read("satisfy: any", "allowlist-source-range: 10.0.0.0/8", login))
    first, other = listener["routes"]
    assert first == {"host": "shop.example", "from": ["10.0.0.0/8"], "pool": "app"}
    assert "auth" in other


def test_a_redirect_ignores_the_allowlist() -> None:
    found = read("allowlist-source-range: 10.0.0.1", "permanent-redirect: 'https://new.example/x'")
    assert not found.notes  # Nobody gets anything but the way there.
    assert "refuse = " not in found.text


def test_a_closed_path_without_a_backend_is_open_to_nobody() -> None:
    text = INGRESS % "nginx.ingress.kubernetes.io/allowlist-source-range: 10.0.0.1"
    text = text.replace("path: /,", "path: /admin,").replace("service: {name: app", "x: {name: x")
    found = imported(f"{text}---{INGRESS % ''}")
    listener = listener_of(found)
    assert {"host": "shop.example", "path": "/admin", "refuse": 503} in listener["routes"]


def test_cors_annotations_become_the_option_of_the_route() -> None:
    listener = whole_listener(read("enable-cors: 'true'", "cors-allow-origin: 'https://a.example'"))
    (route,) = listener["routes"]
    assert (route["cors"]["origins"], route["cors"]["credentials"]) == (["https://a.example"], True)


@pytest.mark.parametrize(
    ("annotations", "rules"),
    [
        (("upstream-hash-by: $arg_id", "affinity: cookie"), ["cookie"]),
        (("load-balance: ewma", "affinity: cookie"), ["cookie"]),
        (("load-balance: ewma", "upstream-hash-by: $arg_id"), ["query"]),
    ],
)
def test_the_cookie_comes_before_the_hash_and_the_hash_before_the_method(
    annotations: tuple[str, ...], rules: list[str]
) -> None:
    (pool,) = tomllib.loads(read(*annotations).text)["pool"].values()
    assert [rule["by"] for rule in pool["sticky"]] == rules


def test_a_snippet_can_remove_a_header_from_responses() -> None:
    listener = whole_listener(read("configuration-snippet: 'proxy_hide_header X-Powered-By;'"))
    assert listener["headers"]["remove_response"] == ["X-Powered-By"]


def test_a_revocation_list_that_cannot_be_examined_is_not_left_out(tmp_path: Path) -> None:
    (tmp_path / "ca").mkdir()
    (tmp_path / "ca" / "ca.crl").symlink_to("ca.crl")
    text = INGRESS % "nginx.ingress.kubernetes.io/auth-tls-secret: default/ca"
    notes = imported(text, tmp_path).notes.lines()
    assert any("cannot tell whether" in note for note in notes)
