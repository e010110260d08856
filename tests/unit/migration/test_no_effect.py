"""An import drops nothing in silence: a line changes its result, or `no_effect` says why not."""

import re
from pathlib import Path

import pytest

from meshlb.foreign_syntax.source import SourceKind, UnreadableError
from meshlb.kubernetes.translation.annotations import TABLE, Treatment
from meshlb.migration import defaults
from meshlb.migration.convert import convert_text
from meshlb.migration.no_effect import has_no_effect
from tests.unit.migration.importing import HAPROXY, imported, listener_of
from tests.unit.migration.published_samples import SAMPLES, certificate, import_sample

__all__ = ["certificate"]

EXCUSES = ("# redundant", "# noted elsewhere")


def words_of(line: str, kind: SourceKind) -> str:
    """The line as `no_effect` has it."""
    text = line.partition("#")[0].strip().removesuffix(";")
    if kind is SourceKind.INGRESS:
        text = re.sub(r'^(?:- )?(?:[\w.]+/)?|"|:(?= |$)', "", text)
    return " ".join(text.split())


def is_needless(annotation: str, value: str) -> bool:
    rule = TABLE.get(annotation)
    return rule is not None and (
        rule.treatment is Treatment.NOT_NEEDED or value in rule.harmless_values
    )


@pytest.mark.parametrize("sample", SAMPLES, ids=lambda path: f"{path.parent.name}-{path.stem}")
def test_each_line_of_a_published_configuration_is_carried_over_or_noted_or_listed(
    sample: Path, tmp_path: Path, certificate: bytes
) -> None:
    import_sample(sample, tmp_path, certificate)
    kind, copy = SourceKind(sample.parent.name), tmp_path / sample.name
    lines = copy.read_text().splitlines()

    def result(left_out: int | None) -> object:
        text = "\n".join("" if number == left_out else line for number, line in enumerate(lines))
        try:
            found = convert_text(text, str(copy), kind, directory=tmp_path, secrets=tmp_path)
        except UnreadableError:
            return None
        return found.text, list(found.notes.lines())

    whole = result(None)
    dropped = [
        line
        for number, line in enumerate(lines)
        if (words := words_of(line, kind)) and not has_no_effect(kind, words)
        if not (kind is SourceKind.INGRESS and is_needless(*words.partition(" ")[::2]))
        if result(number) == whole
    ]
    assert dropped == [line for line in lines if line.endswith(EXCUSES)]


NGINX = """
%s
events {}
http {
    upstream app { server 10.0.0.1 %s; server 10.0.0.2; }
    server { listen 80; %s location / { proxy_pass http://app; } }
}
"""
INGRESS = """
kind: Ingress
metadata: {name: app, annotations: {%s}}
spec: {defaultBackend: {service: {name: app, port: {number: 80}}}}
"""


def in_server(line: str) -> str:
    return NGINX % ("", "", line)


def annotated(annotation: str) -> str:
    return INGRESS % f"nginx.ingress.kubernetes.io/{annotation}"


@pytest.mark.parametrize(
    ("text", "note"),
    [
        (NGINX % ("mail { }", "", ""), "mail"),
        (NGINX % ("", "drain", ""), "drain of a server"),
        (in_server("listen 443 quic;"), "HTTP/3"),
        (in_server("merge_slashes off;"), "several slashes"),
        (in_server("limit_req_status 444;"), "get 429"),
        (f"global\n maxconnrate 10\n{HAPROXY % ''}", "maxconnrate"),
        (f"{HAPROXY % ''} server s2 10.0.0.2:80 proto fcgi", "must speak HTTP"),
        (annotated("mirror-target: 'http://a.example'"), "mirror-target"),
        (annotated("auth-urls: 'http://a.example'"), "CLOSED NOW: auth-urls"),
        (annotated("proxy-next-upstream: http_502"), "proxy-next-upstream"),
        (f"{INGRESS % ''}---\nkind: HTTPRoute", "HTTPRoute"),
        (
            f"{INGRESS % ''}---\nkind: ConfigMap\nmetadata: {{name: ingress-nginx}}\n"
            "data: {global-auth-url: 'http://a.example'}",
            "CLOSED NOW: global-auth-url",
        ),
    ],
    ids=lambda value: "" if "\n" in value else value,
)
def test_a_line_that_means_something_is_noted(text: str, note: str) -> None:
    (line,) = imported(text).notes.lines()
    assert note in line


@pytest.mark.parametrize(
    ("text", "option", "value"),
    [
        (in_server("client_header_timeout 30s;"), "timeouts", {"head": "30s"}),
        (in_server("keepalive_timeout 2m;"), "timeouts", {"idle": "2m"}),
        (in_server("large_client_header_buffers 4 32k;"), "max_head", "128KiB"),
        (in_server("proxy_ignore_client_abort on;"), "abort_on_close", False),
        (f"global\n maxconn 256\n{HAPROXY % ''}", "max_connections", 256),
        (f"{HAPROXY % ''} timeout server 5m", "timeouts", {"idle": "5m"}),
        (
            f"{HAPROXY % 'timeout client 1d'} timeout server 2h",
            "timeouts",
            {"idle": "1d", "tunnel_idle": "2h"},
        ),
    ],
    ids=lambda value: "" if "\n" in str(value) else None,
)
def test_a_limit_for_clients_is_carried_over(text: str, option: str, value: object) -> None:
    assert listener_of(imported(text))[option] == value


def test_what_a_handshake_loses_is_noted() -> None:
    lines = "listen 443 ssl; ssl_verify_client optional_no_ca; ssl_protocols TLSv1 TLSv1.2;"
    notes = " ".join(imported(in_server(lines)).notes.lines())
    assert "certificates that it verifies" in notes
    assert "at least TLS 1.2" in notes


def test_a_limit_that_nginx_only_logged_refuses_nobody() -> None:
    zone = "limit_req_zone $binary_remote_addr zone=a:1m rate=1r/s; upstream"
    text = in_server("limit_req zone=a; limit_req_dry_run %s;").replace("upstream", zone)
    assert ["limit =" in imported(text % each).text for each in ("off", "on")] == [True, False]


@pytest.mark.parametrize("default", defaults.NGINX_DEFAULTS)
def test_a_default_of_nginx_is_reported_until_a_line_replaces_it(default: str) -> None:
    name = default.split()[0]
    line = "proxy_pass_header Server;" if name == "proxy_hide_header" else f"{name} off;"
    before, after = (imported(in_server(each)).defaults for each in ("", line))
    assert before.keys() - after.keys() == {default}


@pytest.mark.parametrize(
    "line", [*defaults.HAPROXY_FRONTEND_DEFAULTS, *defaults.HAPROXY_BACKEND_DEFAULTS]
)
def test_a_default_of_haproxy_is_reported_until_a_line_replaces_it(line: str) -> None:
    text = (HAPROXY % "").replace("mode http", "mode http\n %s")
    before, after = (imported(text % each).defaults for each in ("", f"{line} 9s"))
    assert before.keys() - after.keys() == {f"no `{line}`"}
