"""Stickiness and health checks of HAProxy's servers."""

import re
import tomllib
from typing import Any

import pytest

from tests.unit.migration.importing import imported, pool_and_notes

HAPROXY = """
defaults web
    mode http
    option httpchk GET /up
    timeout check 3s
defaults plain
    mode tcp
listen www from %s
    bind :80
    %s
    server s1 10.0.0.1:80 cookie a %s
"""


def pool(defaults: str, line: str = "", server: str = "check") -> dict[str, Any]:
    text = HAPROXY % (defaults, line, server)
    found = imported(text)
    return dict(tomllib.loads(found.text)["pool"]["www"])


def test_a_server_is_probed_as_its_own_defaults_say() -> None:
    assert pool("web")["health"] == {"path": "/up", "timeout": "3s"}
    assert pool("plain")["health"] == {"timeout": "2s"}
    assert "path" not in pool("web", "option tcp-check")["health"]
    assert "path" not in pool("web", server="")["health"]


@pytest.mark.parametrize(
    ("cookie", "rule"),
    [
        ("insert", {"ttl": "1d"}),
        ("insert maxidle 1800", {"ttl": "30m"}),
        ("insert maxidle 30m maxlife 8h", {"ttl": "30m", "max_age": "8h"}),
        ("insert attr SameSite=None", {"ttl": "1d", "same_site": "none"}),
        (
            "insert domain .a.example attr SameSite=None attr Partitioned",
            {"ttl": "1d", "same_site": "none", "partitioned": True, "domain": "a.example"},
        ),
    ],
)
def test_a_cookie_keeps_its_lifetime_and_attributes(cookie: str, rule: dict[str, str]) -> None:
    assert pool("web", f"cookie SRV {cookie}")["sticky"] == [
        {"by": "cookie", "name": "SRV-meshlb", **rule}
    ]


@pytest.mark.parametrize(
    ("lines", "asked"),
    [
        ("balance url_param userid; cookie SRV insert", ["cookie", "query"]),
        ("stick on hdr(X-Token); cookie SRV insert", ["cookie", "header"]),
        ("balance source; cookie SRV insert", ["cookie", "source-ip"]),
        ("balance url_param userid; stick on req.cook(sid)", ["app-cookie", "query"]),
        ("balance url_param userid; stick on src", ["source-ip"]),
        ("balance hdr(X-Shard); cookie sid prefix; stick on src", ["app-cookie", "source-ip"]),
        ("cookie OLD insert; cookie SRV insert; balance url_param u", ["cookie", "query"]),
    ],
)
def test_sticky_rules_are_ordered_cookie_then_stick_table_then_balance(
    lines: str, asked: list[str]
) -> None:
    rules = pool("web", lines.replace("; ", "\n    "))["sticky"]
    assert [rule["by"] for rule in rules] == asked
    assert "OLD" not in str(rules), "the last `cookie` line is in force"


@pytest.mark.parametrize("attribute", ["secure", "preserve", "attr Partitioned"])
def test_an_unsupported_cookie_attribute_is_noted(attribute: str) -> None:
    text = HAPROXY % ("web", f"cookie SRV insert {attribute}", "check")
    (note,) = imported(text).notes.lines()
    assert f"cookie SRV insert {attribute}" in note


def backends(lines: str) -> list[dict[str, Any]]:
    """What each backend has beside its name and address."""
    found = pool("plain", lines.replace("; ", "\n    "), "")["backend"]
    return [{k: v for k, v in each.items() if k not in ("name", "address")} for each in found]


SORRY = "server sorry 10.0.0.9:80 backup"


@pytest.mark.parametrize(
    ("lines", "sorry"),
    [
        (SORRY, {"backup": True}),
        (f"{SORRY} weight 5", {"backup": True, "weight": 5}),
        # Who is known by a table stays at a backup, others go back as soon as they can.
        (f"stick-table type ip size 1k; stick on src; {SORRY}", {"backup": True}),
        (f"stick on src; {SORRY} non-stick", {"backup": True, "sticky": False}),
        (f"cookie SRV insert; {SORRY}", {"backup": True, "sticky": False}),
        (f"cookie SRV insert; {SORRY} cookie b", {"backup": True}),
        # `non-stick` only keeps a server out of the table, and `stick` cancels it.
        (f"cookie SRV insert; {SORRY} cookie b non-stick", {"backup": True}),
        (f"cookie SRV insert; stick on src; {SORRY} cookie b non-stick", {"backup": True}),
        (f"stick on src; {SORRY} non-stick stick", {"backup": True}),
        (f"balance source; {SORRY}", {"backup": True, "sticky": False}),
    ],
)
def test_a_backup_stays_a_backup_with_the_same_stickiness(
    lines: str, sorry: dict[str, Any]
) -> None:
    assert backends(lines) == [sorry, {}]


def test_backups_take_the_place_of_each_other_unless_all_of_them_serve() -> None:
    lines = "; ".join(f"server b{n} 10.0.0.{n}:80 backup" for n in (7, 8, 9))
    assert [each.get("backup") for each in backends(lines)] == [True, 2, 3, None]
    equal = backends(f"option allbackups; {lines}")
    assert [each.get("backup") for each in equal] == [True, True, True, None]


def test_a_server_that_alone_gets_a_proxy_header_still_does() -> None:
    assert backends("server s2 10.0.0.2:80 send-proxy-v2") == [{"proxy_protocol": "v2"}, {}]
    found = pool("plain", "server s2 10.0.0.2:80 send-proxy", "send-proxy")
    assert found["proxy_protocol"] == "v1"
    assert not any("proxy_protocol" in each for each in found["backend"])


@pytest.mark.parametrize(
    ("written", "address"),
    [
        ("/run/app.sock", "unix:/run/app.sock"),
        ("unix@/run/app.sock", "unix:/run/app.sock"),
        ("unix@app.sock", None),
        ("abns@app", None),
    ],
)
def test_a_server_may_be_a_socket(written: str, address: str | None) -> None:
    found = pool("plain", f"server s2 {written}")["backend"]
    assert [each["address"] for each in found if each["name"] == "s2"] == [address] * bool(address)


@pytest.mark.parametrize(
    ("lines", "address", "notes"),
    [
        ("", "unix:/run/app.sock", 0),
        ("chroot /var/lib/haproxy/", "unix:/var/lib/haproxy/run/app.sock", 0),
        ("chroot /tmp/jail", "unix:/tmp/jail/run/app.sock", 1),
    ],
)
def test_a_socket_is_where_haproxy_has_looked_for_it(lines: str, address: str, notes: int) -> None:
    text = f"global\n    {lines}\nlisten www\n    bind :80\n    server s1 /run/app.sock\n"
    found = imported(text)
    (backend,) = tomllib.loads(found.text)["pool"]["www"]["backend"]
    assert backend["address"] == address
    assert len(found.notes) == notes


def test_the_longest_slow_start_of_the_servers_becomes_that_of_the_pool() -> None:
    assert pool("web", "default-server slowstart 30000")["slow_start"] == "30s"
    assert pool("web", "server s2 10.0.0.2:80 slowstart 1m", "slowstart 5s")["slow_start"] == "1m"
    assert "slow_start" not in pool("web", server="slowstart 0")


@pytest.mark.parametrize(
    ("first", "second", "noted"),
    [
        ("check inter 1s", "check inter 9s", ["inter"]),
        ("check rise 1", "check rise 5", ["rise"]),
        ("check fall 1", "check", ["fall"]),
        ("check inter 2000 rise 2", "check inter 2s", []),
        ("ssl verify none crt a.pem", "ssl verify none crt b.pem", ["crt"]),
        ("ssl ca-file a.pem", "ssl ca-file b.pem", ["ca-file"]),
    ],
)
def test_servers_that_differ_in_an_option_of_the_whole_pool_get_a_note(
    first: str, second: str, noted: list[str]
) -> None:
    found = imported(HAPROXY % ("web", f"server s0 10.0.0.2:80 {first}", second))
    notes = "\n".join(found.notes.lines())
    assert sorted(re.findall(r"(\S+) of a server: differs", notes)) == noted


def test_a_server_without_checks_does_not_set_the_interval_of_the_others() -> None:
    health = pool("web", "server s0 10.0.0.2:80 check inter 1s", "inter 9s")["health"]
    assert health["interval"] == "1s"


def test_a_first_server_without_checks_does_not_set_the_timing_of_the_others() -> None:
    with_timing = pool("web", "server s0 10.0.0.2:80 inter 9s rise 9 fall 9", "check")
    without_timing = pool("web", "server s0 10.0.0.2:80", "check")
    assert with_timing.get("health") == without_timing.get("health")


def test_balance_random_with_a_number_of_draws_is_not_a_hash() -> None:
    found = imported("listen a\n bind :80\n balance random(2)\n server s 10.0.0.1:80\n")
    assert not found.notes, list(found.notes.lines())


def test_no_option_cancels_an_inherited_option() -> None:
    pool, _ = pool_and_notes(
        "defaults\n option allbackups\nlisten a\n bind :80\n no option allbackups\n"
        " server s1 10.0.0.1:80\n server s2 10.0.0.2:80 backup\n server s3 10.0.0.3:80 backup\n"
    )
    assert [backend.get("backup") for backend in pool["backend"]] == [None, True, 2]


@pytest.mark.parametrize(
    ("lines", "balance"),
    [
        ("balance roundrobin\nstick-table type ip size 1k\nstick on src", "round-robin"),
        ("stick-table type ip size 1k\nstick on src", "round-robin"),
        ("balance leastconn\nstick-table type ip size 1k\nstick on src", "least-connections"),
        ("balance source", "rendezvous"),
        ("balance roundrobin\ncookie SRV insert", "round-robin"),
        ("balance roundrobin", None),
    ],
)
def test_round_robin_is_named_in_a_pool_with_sticky_rules(lines: str, balance: str | None) -> None:
    assert pool("web", lines).get("balance") == balance


def test_a_path_after_the_port_of_a_server_is_ignored_as_in_haproxy() -> None:
    found = imported("listen a\n bind :80\n server s app.example:8443/path\n")
    assert '"app.example:8443"' in found.text
    assert not found.notes
