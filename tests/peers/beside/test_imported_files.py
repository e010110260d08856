"""Who answers after `meshlb import`: whoever did by the old proxy, or a note names the line."""

import random
from pathlib import Path

import pytest

from meshlb.foreign_syntax.source import SourceKind
from tests.peers.beside.access import samples as access
from tests.peers.beside.access.comparison import LET_IN, AccessDialect, Comparison
from tests.peers.beside.access.haproxy import HAProxyAccess
from tests.peers.beside.access.nginx import NginxAccess
from tests.peers.beside.edits import EditComparison
from tests.peers.beside.forwarded import ForwardedComparison
from tests.peers.beside.haproxy import HAProxy
from tests.peers.beside.nginx import Nginx
from tests.peers.beside.received import ReceivedComparison
from tests.peers.beside.trial import Dialect, Rule, Sample, Trial
from tests.peers.harness.backends import require

SAMPLES = 12
ACCESS_SAMPLES = 25
EDIT_SAMPLES = 200
RECEIVED_SAMPLES = 25


@pytest.mark.parametrize("dialect", [HAProxy(), Nginx()], ids=lambda each: each.kind)
def test_requests_end_where_they_did_or_a_note_names_the_line(
    dialect: Dialect, tmp_path: Path
) -> None:
    require("haproxy", "nginx")
    chance = random.Random(7)
    trial = Trial(dialect, tmp_path)
    samples = [dialect.sample(chance) for _ in range(SAMPLES)]
    found = next(trial.differences(samples), None)
    assert found is None, str(found)
    assert trial.compared


def test_a_door_that_is_open_now_is_noticed(tmp_path: Path) -> None:
    require("haproxy", "nginx")
    rules = (
        Rule("http-request deny deny_status 403 if { path /a }", "403"),
        Rule("default_backend b0"),
    )
    trial = Trial(HAProxy(), tmp_path, lambda text: text.replace("http-request deny", "# "))
    (found,) = trial.differences([Sample(rules, (("GET", "x", "/a"), ("GET", "x", "/b")))])
    assert (found.fault, found.before, found.now) == ("open now", "403", "b0 /a")


@pytest.mark.parametrize("dialect", [HAProxyAccess(), NginxAccess()], ids=lambda each: each.kind)
def test_a_node_refuses_what_the_old_proxy_refused(dialect: AccessDialect, tmp_path: Path) -> None:
    require("haproxy", "nginx")
    chance = random.Random(7)
    comparison = Comparison(dialect, tmp_path)
    samples = [comparison.sample(chance) for _ in range(ACCESS_SAMPLES)]
    found = [comparison.describe(each) for each in comparison.findings(samples) if each]
    assert not found, "\n".join(found)
    assert comparison.counts["refused"]
    assert comparison.counts["still served"] > comparison.counts["served"] / 2


def test_no_escape_takes_a_request_past_a_location_that_nginx_answered(tmp_path: Path) -> None:
    require("nginx")
    # The locations of each server, and the requests that they keep from the backend.
    hidden = {
        "location /int/ { return 302 /login; }": (
            "/int%2Fx /int%2fx /%69nt%2Fx /%2Fint/x //int%2F%2Fx /.%2Fint/x /%2e%2Fint%2Fx"
        ),
        "location = /a/b { return 204; }": "/a%2Fb /a%2F.%2Fb /a/%2Fb",
        "location /old/ { rewrite ^/old/(.*) /new/$1 permanent; }": "/old%2Fa%2Fb?c=%2F",
        r"location ~ ^/x/.*\.bak$ { return 302 /login; }": "/x%2Fa.bak /x/a.bak%0A",
        "location /a:b/ { return 302 /login; } location /@x/ { return 204; }": (
            "/a%3Ab/ /a%3ab%2Fx /%40x/y /a%3Ab%2Fx/../y"
        ),
        "location /int/ { return 302 /login; } location /open/ { return 302 /login; }": (
            "/x/..%2Fint/x /int%2Fx/../y /x%2F%2e%2e%2Fint%2Fx"
        ),
        "location /uploads/ { root %folder%/www; }": "/uploads%2Fx.php",
    }
    harmless = ("/api/v4/projects/group%2Fproject", "/@scope%2fpackage", "/b%2Fx?next=/int%2Fx")
    server = "server { listen 127.0.0.1:%port%; location / { proxy_pass http://%app%; } LOCATION }"
    samples = [
        access.Sample(
            (access.Line(server.replace("LOCATION", locations)),),
            tuple(map(access.Request, (*targets.split(), *harmless))),
        )
        for locations, targets in hidden.items()
    ]
    comparison = Comparison(NginxAccess(), tmp_path)
    found = [comparison.describe(each) for each in comparison.findings(samples) if each]
    assert not found, "\n".join(found)
    assert comparison.counts["forwarded"] == len(harmless) * len(samples)
    assert comparison.counts["forwarded now"] == comparison.counts["forwarded"]


def test_a_lost_access_rule_is_found_in_spite_of_a_note(tmp_path: Path) -> None:
    require("nginx")
    server = "server { listen 127.0.0.1:%port%; location / { deny all; proxy_pass http://%app%; } }"
    sample = access.Sample((access.Line(server),), (access.Request("/x"),))
    comparison = Comparison(
        NginxAccess(), tmp_path, lambda text: text.replace("deny all", "proxy_cache pages")
    )
    (found,) = comparison.findings([sample])
    assert found is not None
    assert found.notes
    assert (found.fault, found.before, found.now) == (LET_IN, "403", "200 app /x")


@pytest.mark.parametrize("dialect", [HAProxyAccess(), NginxAccess()], ids=lambda each: each.kind)
def test_a_backend_receives_the_same_request_or_a_note_names_the_edit(
    dialect: AccessDialect, tmp_path: Path
) -> None:
    require("haproxy", "nginx")
    chance = random.Random(7)
    comparison = EditComparison(dialect, tmp_path)
    samples = [comparison.sample(chance) for _ in range(EDIT_SAMPLES)]
    found = [comparison.describe(each) for each in comparison.findings(samples) if each]
    assert not found, "\n".join(found)
    assert comparison.counts["requests"] > EDIT_SAMPLES


@pytest.mark.parametrize("kind", [SourceKind.HAPROXY, SourceKind.SQUID])
def test_servers_get_the_same_probes_and_passwords_or_a_strict_import_fails(
    kind: SourceKind, tmp_path: Path
) -> None:
    require(kind)
    chance = random.Random(7)
    comparison = ReceivedComparison(kind, tmp_path)
    found = [*comparison.differences([comparison.sample(chance) for _ in range(RECEIVED_SAMPLES)])]
    assert not found, "\n".join(found)
    assert comparison.counts["connections"] > RECEIVED_SAMPLES


def test_a_probe_with_tls_where_haproxy_had_none_is_found(tmp_path: Path) -> None:
    require("haproxy")
    comparison = ReceivedComparison(
        SourceKind.HAPROXY, tmp_path, lambda text: text.replace("connect port", "connect ssl port")
    )
    sample = (
        "listen web\n mode http\n bind 127.0.0.1:%port%\n option httpchk\n"
        " http-check connect port %health%\n"
        " server s %host%:%traffic% ssl verify none check inter 1m\n"
    )
    (found,) = comparison.differences([sample])
    assert "('tls', 'yes')" in found.partition("now:")[2]


def test_a_strict_import_of_nginx_redirects_and_forwards_as_nginx_did(tmp_path: Path) -> None:
    require("nginx")
    chance = random.Random(7)
    comparison = ForwardedComparison(tmp_path)
    samples = [comparison.sample(chance) for _ in range(RECEIVED_SAMPLES)]
    found = [comparison.describe(each) for each in comparison.findings(samples) if each]
    assert not found, "\n".join(found)
    assert min(comparison.counts["answered 2xx"], comparison.counts["answered 3xx"]) > 0
