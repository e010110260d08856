"""Configurations as people publish them: what is written is good, and requests end where they did.

`published/README.md` says how each file tells what it expects.
"""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from meshlb.config import Settings, advice, parse
from meshlb.config.schema import ListenerSettings
from meshlb.foreign_syntax.source import SourceKind, UnreadableError
from meshlb.migration.convert import Conversion, convert, convert_text
from tests.peers.harness.recipes import RECIPE_DETAILS, code
from tests.unit.migration.importing import HAPROXY, ends, http_answer, imported, served
from tests.unit.migration.published_samples import PUBLISHED, SAMPLES, import_sample
from tests.unit.migration.published_samples import certificate as certificate
from tests.unit.migration.samples import NGINX_SERVER

EXPECTED = re.compile(r"^#> (\S+) (\S+)$", re.MULTILINE)


def answer(settings: Settings, url: str) -> str:
    """Where a request or a connection ends."""
    asked = urlsplit(url)
    there = [each for each in settings.listeners if each.bind.port == asked.port]
    (listener,) = (each for each in there if ":" not in each.bind.host)
    if asked.scheme in ("tcp", "udp", "tls"):
        assert listener.protocol == ("udp" if asked.scheme == "udp" else "tcp")
        named = {name: sni.pool for sni in listener.sni for name in sni.names}
        return named.get(str(asked.hostname), str(listener.pool))
    assert (listener.tls is not None) == (asked.scheme == "https")
    return http_answer(listener, f"{asked.hostname}:{asked.port}", asked.path)


def noted(converted: Conversion) -> set[int]:
    """The lines that people are told of."""

    def numbers() -> Iterator[int]:
        for line in converted.notes.lines():
            match = re.match(r"[^:]+:([\d, ]+):", line)
            assert match is not None, line
            yield from map(int, match[1].split(","))

    return set(numbers())


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_a_published_configuration_serves_as_before_or_its_lines_are_named(
    sample: Path, tmp_path: Path, certificate: bytes
) -> None:
    converted = import_sample(sample, tmp_path, certificate)
    settings = parse(converted.text, directory=tmp_path)
    text = sample.read_text()
    expected = EXPECTED.findall(text)
    assert expected
    assert [(url, answer(settings, url)) for url, _ in expected] == expected
    marked = {n for n, line in enumerate(text.splitlines(), 1) if line.endswith("# noted")}
    assert noted(converted) == marked
    assert list(advice.warnings(settings)) == []


def test_the_haproxy_of_our_own_page_becomes_its_recipe(tmp_path: Path) -> None:
    (tmp_path / "haproxy.cfg").write_text(
        code("Sticky WebSockets in HAProxy", "haproxy", RECIPE_DETAILS)
    )
    converted = convert(tmp_path / "haproxy.cfg", directory=tmp_path)
    assert not converted.notes
    text = code("Sticky WebSockets", "toml").replace('"SRV"', '"SRV-meshlb"')
    text += '\nold_proxy = { cookie = "SRV", attributes = "Path=/; HttpOnly" }'
    by_hand = parse(text, directory=tmp_path)
    assert parse(converted.text, directory=tmp_path) == by_hand


def test_there_are_samples_of_each_kind() -> None:
    """The files of keepalived and Squid have no routes to pools, and tests of their own."""
    proxies = set(SourceKind) - {SourceKind.KEEPALIVED, SourceKind.SQUID}
    counts = {kind: sum(path.parent.name == kind for path in SAMPLES) for kind in proxies}
    assert min(counts.values()) >= 10


CLOSED_BY_HAPROXY = HAPROXY + "backend empty\n"


@pytest.mark.parametrize(
    ("line", "answers"),
    [
        ("location /a/ { return 403; }", {"/a/b": "403", "/b": "app"}),
        ("location = /a { return 410 gone; }", {"/a": "410", "/a/b": "app"}),
        ("location /a/ { deny all; proxy_pass http://10.0.0.1; }", {"/a/b": "403", "/b": "app"}),
        ("location /a/ { return 503; proxy_pass http://10.0.0.1; }", {"/a/b": "503"}),
        ("location /a/ { return 444; }", {"/a/b": "404", "/b": "app"}),
        ("location /a { deny all; }", {"/a": "403", "/ab": "403", "/b": "app"}),
        ("location /a/ { internal; }", {"/a/b": "404", "/b": "app"}),
        ("location ~ \\.php$ { deny all; }", {"/a/b.php": "403", "/b": "app"}),
        ("location ~* ^/a { deny all; }", {"/A/b": "403", "/b": "app"}),
        (
            "location ~ /\\.(?!well-known) { return 404; }",
            {"/b/.git/a": "404", "/.well-known/a": "app"},
        ),
        ("location ~ ^/(a|b)/ { deny all; }", {"/a/b": "403", "/b/c": "403", "/c": "app"}),
        ("location ~ ^/a { deny all; } location /a/b { return 301 /; }", {"/a/b": "403"}),
        ("location /a { return 403; } location ~ ^/a/ { return 301 /; }", {"/a": "403"}),
        ("if ($host = any.example) { return 403; }", {"/a": "403"}),
        ("if ($host != any.example) { return 444; }", {"/a": "app"}),
        ("if ($host !~ ^(any|b)\\.example$) { return 444; }", {"/a": "app"}),
        ("deny all; location /a/ { allow all; proxy_pass http://10.0.0.1; }", {"/a/b": "app"}),
        ("deny all;", {"/": "403", "/a": "403"}),
        ("return 503;", {"/": "503", "/a": "503"}),
        ("http-request deny if { path_beg /a/ }", {"/a/b": "403", "/b": "app"}),
        ("http-request deny deny_status 404 if { path /a }", {"/a": "404", "/a/b": "app"}),
        ("http-request deny if !{ path_beg /a }", {"/a/b": "app", "/b": "403"}),
        ("http-request deny if { hdr(host) -i any.example }", {"/a": "403"}),
        ("http-request deny unless { hdr(host) -i any.example }", {"/a": "app"}),
        ("http-request return status 503 if { path_beg /a/ }", {"/a/b": "503", "/b": "app"}),
        ("http-request deny if { path_beg /a }", {"/a/b": "403", "/ab": "403", "/b": "app"}),
        ("http-request silent-drop if { path_beg /a/ }", {"/a/b": "404", "/b": "app"}),
        ("block if { path_beg /a/ }", {"/a/b": "403", "/b": "app"}),
        ("use_backend empty if { path_beg /a }", {"/a/b": "503", "/ab": "503", "/b": "app"}),
    ],
)
def test_a_location_that_was_denied_to_all_stays_refused(
    line: str, answers: dict[str, str]
) -> None:
    is_nginx = line.endswith((";", "; }"))
    text = (NGINX_SERVER if is_nginx else CLOSED_BY_HAPROXY) % line
    found = ends(imported(text), *answers, host="any.example")
    assert ["app" if "10-0" in end else end for end in found] == [*answers.values()]


@pytest.mark.parametrize(
    ("paths", "request_path", "taken_by"),
    [
        ("Prefix:/", "/any/path", 0),
        ("Exact:/foo", "/foo", 0),
        ("Exact:/foo", "/bar", None),
        ("Exact:/foo", "/foo/", None),
        ("Exact:/foo/", "/foo", None),
        ("Prefix:/foo", "/foo", 0),
        ("Prefix:/foo", "/foo/", 0),
        ("Prefix:/foo/", "/foo", 0),
        ("Prefix:/foo/", "/foo/", 0),
        ("Prefix:/aaa/bb", "/aaa/bbb", None),
        ("Prefix:/aaa/bbb", "/aaa/bbb", 0),
        ("Prefix:/aaa/bbb/", "/aaa/bbb", 0),
        ("Prefix:/aaa/bbb", "/aaa/bbb/", 0),
        ("Prefix:/aaa/bbb", "/aaa/bbb/ccc", 0),
        ("Prefix:/aaa/bbb", "/aaa/bbbxyz", None),
        ("Prefix:/ Prefix:/aaa", "/aaa/ccc", 1),
        ("Prefix:/ Prefix:/aaa Prefix:/aaa/bbb", "/aaa/bbb", 2),
        ("Prefix:/ Prefix:/aaa Prefix:/aaa/bbb", "/ccc", 0),
        ("Prefix:/aaa", "/ccc", None),
        ("Prefix:/foo Exact:/foo", "/foo", 1),
    ],
)
def test_paths_match_as_the_table_of_kubernetes_documentation_says(
    paths: str, request_path: str, taken_by: int | None
) -> None:
    """The table is in "Ingress", "Path types"; None is the default backend."""
    rules = [
        {"pathType": kind, "path": path, "backend": backend(number)}
        for number, (kind, path) in enumerate(each.split(":") for each in paths.split())
    ]
    listener = listener_of([{"http": {"paths": rules}}])
    assert http_answer(listener, "any.example", request_path) == f"pool-{taken_by}"


@pytest.mark.parametrize(
    ("host", "taken_by"),
    [
        ("bar.foo.com", "wildcard"),
        ("baz.bar.foo.com", None),
        ("foo.com", None),
        ("precise.foo.com", "precise"),
    ],
)
def test_hosts_match_as_the_table_of_kubernetes_documentation_says(
    host: str, taken_by: str | None
) -> None:
    """The table is in "Ingress", "Hostname wildcards"; a precise host comes before a wildcard."""
    listener = listener_of(
        [
            {"host": each, "http": {"paths": [{"pathType": "Prefix", "path": "/", **where}]}}
            for each, where in (
                ("*.foo.com", {"backend": backend("wildcard")}),
                ("precise.foo.com", {"backend": backend("precise")}),
            )
        ]
    )
    assert http_answer(listener, host, "/any") == f"pool-{taken_by}"


def backend(name: object) -> dict[str, Any]:
    return {"service": {"name": f"pool-{name}", "port": {"number": 80}}}


def listener_of(rules: list[dict[str, Any]]) -> ListenerSettings:
    """What an Ingress with these rules becomes; `pool-None` is its default backend."""
    spec = {"defaultBackend": backend(None), "rules": rules}
    text = json.dumps({"kind": "Ingress", "spec": spec})
    return served(imported(text))


def test_a_line_that_is_cut_off_behind_its_first_word_ends_no_import() -> None:
    tried = set()
    for sample in SAMPLES:
        kind = SourceKind(sample.parent.name)
        lines = sample.read_text().splitlines() if kind is not SourceKind.INGRESS else []
        for number, line in enumerate(lines):
            first, *rest = line.split() or ["#"]
            if rest and not first.startswith("#") and (kind, first) not in tried:
                tried.add((kind, first))
                cut = f" {first}{line.strip()[-1] if line.strip()[-1] in ';{' else ''}"
                text = "\n".join([*lines[:number], cut, *lines[number + 1 :]])
                with suppress(UnreadableError):
                    convert_text(text, "file", kind, directory=PUBLISHED, secrets=PUBLISHED)
    assert len(tried) > 50


UNSEEN = f"/etc/{'a' * 300}/x"
"""No user can look this file up, as a plain user can look up none in /etc/ssl/private."""

FILES_NAMED = {
    "a certificate of a listener": (SourceKind.HAPROXY, "frontend a\n bind :443 ssl crt {}"),
    "a certificate for a server": (
        SourceKind.HAPROXY,
        "backend a\n server b 10.0.0.1:1 ssl crt {}",
    ),
    "a list of hosts": (SourceKind.HAPROXY, "frontend a\n bind :80\n acl b hdr(host) -f {}"),
    "an authority": (
        SourceKind.NGINX,
        "http {{ server {{ listen 80; location / {{ proxy_pass https://10.0.0.1;"
        " proxy_ssl_verify on; proxy_ssl_trusted_certificate {}; }} }} }}",
    ),
    "a folder": (SourceKind.NGINX, "http {{ server {{ listen 80; root {}; }} }}"),
    "an included file": (SourceKind.NGINX, "http {{ include {}; server {{ listen 80; }} }}"),
}


@pytest.mark.parametrize("what", FILES_NAMED)
def test_a_file_that_cannot_be_looked_up_ends_no_import(what: str) -> None:
    kind, text = FILES_NAMED[what]
    with suppress(UnreadableError):
        convert_text(text.format(UNSEEN), "file", kind, directory=PUBLISHED, secrets=PUBLISHED)
