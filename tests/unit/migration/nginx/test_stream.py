"""TCP and UDP of nginx, and who may connect."""

import tomllib
from typing import Any

import pytest

from tests.unit.migration.importing import imported, listener_of


def read(rules: str, *, listen: str = "5432", around: str = "") -> tuple[dict[str, Any], list[str]]:
    text = f"stream {{ {around} server {{ listen {listen}; {rules} proxy_pass 10.0.0.1:5432; }} }}"
    found = imported(text)
    listener = listener_of(found)
    return listener, list(found.notes.lines())


@pytest.mark.parametrize(
    ("rules", "options"),
    [
        ("allow 10.0.0.0/8; allow ::1; deny all;", {"from": ["10.0.0.0/8", "::1"]}),
        ("deny 192.0.2.7;", {"not_from": ["192.0.2.7"]}),
        (
            "deny 10.0.0.7; allow 10.0.0.0/8; deny all;",
            {"not_from": ["10.0.0.7"], "from": ["10.0.0.0/8"]},
        ),
    ],
)
def test_allow_and_deny_become_address_lists_of_the_listener(
    rules: str, options: dict[str, list[str]]
) -> None:
    for listener, notes in (read(rules), read("", around=rules), read(rules, listen="53 udp")):
        assert {key: listener[key] for key in listener.keys() & {"from", "not_from"}} == options
        assert notes == []


@pytest.mark.parametrize(
    ("rules", "listen"),
    [("allow unix:; deny all;", "53 udp"), ("allow unix:; deny all;", "5432")],
)
def test_rules_that_a_listener_cannot_express_are_closed(rules: str, listen: str) -> None:
    options, notes = read(rules, listen=listen)
    assert options["not_from"] == ["0.0.0.0/0", "::/0"]
    assert "CLOSED NOW" in notes[0]


@pytest.mark.parametrize(
    ("shares", "split"),
    [
        ("5% b; * a;", {"a": 95, "b": 5}),
        ("0.5% b; x% b; * a;", {"a": 199, "b": 1}),
        ("* a;", {}),
    ],
)
def test_split_clients_becomes_a_split(shares: str, split: dict[str, int]) -> None:
    found = imported(
        "stream { upstream a { server 10.0.0.1:1; } upstream b { server 10.0.0.2:1; }"
        f" split_clients $remote_addr $to {{ {shares} }} server {{ listen 9; proxy_pass $to; }} }}"
    )
    assert listener_of(found).get("split", {}) == split
    assert ('by = "source-ip"' in found.text) == bool(split)


@pytest.mark.parametrize("target", ["db", "10.0.0.1:1"])
@pytest.mark.parametrize("own", ["proxy_ssl on;", "proxy_protocol on;"])
def test_servers_share_a_pool_only_if_they_connect_alike(target: str, own: str) -> None:
    servers = "".join(
        f"server {{ listen {port}; {rules} proxy_pass {target}; }}"
        for port, rules in enumerate(("", own, ""), 81)
    )
    found = imported(f"stream {{ upstream db {{ server 10.0.0.1:1; }} {servers} }}")
    file = tomllib.loads(found.text)
    first, second, third = (each["pool"] for each in file["listener"])
    assert first == third
    assert file["pool"][second].keys() > file["pool"][first].keys()
    assert ("becomes several pools" in str(found.notes)) == (target == "db")


def test_a_timeout_alone_does_not_split_the_limit_of_an_upstream() -> None:
    servers = "".join(
        f"server {{ listen 8{n}; proxy_connect_timeout {n}; proxy_pass db; }}" for n in (1, 9, 2)
    )
    found = imported(f"stream {{ upstream db {{ server 10.0.0.1:1 max_conns=5; }} {servers} }}")
    (pool,) = tomllib.loads(found.text)["pool"].values()
    assert pool["connect_timeout"] == "9s"


@pytest.mark.parametrize(
    ("timeouts", "shared"),
    [("- 1", "5s"), ("1 -", "5s"), ("- 9", "9s"), ("9 -", "9s"), ("1 2", "2s"), ("1 - 2", "5s")],
)
def test_a_server_without_a_timeout_does_not_get_a_short_one(timeouts: str, shared: str) -> None:
    rules = ["" if each == "-" else f"proxy_connect_timeout {each};" for each in timeouts.split()]
    servers = "".join(
        f"server {{ listen {port}; {rule} proxy_pass 10.0.0.1:1; }}"
        for port, rule in enumerate(rules, 81)
    )
    (pool,) = tomllib.loads(imported(f"stream {{ {servers} }}").text)["pool"].values()
    assert pool.get("connect_timeout", "5s") == shared


def test_a_socket_for_both_families_also_gets_a_listener_for_ipv4() -> None:
    found = imported("stream { server { listen [::]:5432 ipv6only=off; proxy_pass a:1; } }")
    binds = {listener["bind"] for listener in tomllib.loads(found.text)["listener"]}
    assert binds == {"[::]:5432", "0.0.0.0:5432"}


def test_a_wildcard_that_no_longer_matches_deeper_names_gets_a_note() -> None:
    names = "map $ssl_preread_server_name $u { hostnames; *.a.test a:1; default b:1; }"
    found = imported(
        f"stream {{ {names} server {{ listen 443; ssl_preread on; proxy_pass $u; }} }}"
    )
    assert "only one label" in "".join(found.notes.lines())
