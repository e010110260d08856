"""A `keepalived.conf` becomes floating addresses of the cluster, and listeners."""

import tomllib
from pathlib import Path

import pytest

from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.convert import Conversion, convert, convert_text
from meshlb.migration.keepalived import DEPTH_MAX, FILES_MAX
from tests.unit.migration.samples import VIRTUAL_SERVER, VRRP_INSTANCE

ADDRESSES = 'addresses = ["10.0.0.101/24", "2001:db8::1/64", "10.0.0.102"]'
OTHERS = ("instead of the client's", "has the weight 0", "probes have their own timing")


def read(text: str) -> Conversion:
    return convert_text(text, "k", None, directory=Path(), secrets=Path())


def test_a_virtual_server_becomes_a_listener_and_a_pool() -> None:
    found = read(
        VRRP_INSTANCE % "" + VIRTUAL_SERVER % ("", "HTTP_GET { url { path /up\nstatus_code 401 } }")
    )
    assert f"# There: {ADDRESSES}" in found.text
    written = tomllib.loads(found.text)
    (listener,) = written["listener"]
    assert listener == {
        "name": "tcp-3306",
        "bind": "10.0.0.101:3306",
        "protocol": "tcp",
        "pool": "tcp-3306",
    }
    assert written["pool"]["tcp-3306"] == {
        "balance": "least-connections",
        "sticky": [{"by": "source-ip", "ttl": "50s"}],
        "health": {"path": "/up", "status": "401", "timeout": "5s"},
        "backend": [{"name": "10.0.1.1", "address": "10.0.1.1:3306", "weight": 3}],
    }
    notes = [*found.notes.lines()]
    assert [any(other in note for note in notes) for other in OTHERS] == [True] * len(OTHERS)
    assert len(notes) == len(OTHERS)


@pytest.mark.parametrize(
    ("of_server", "of_backend", "said"),
    [
        ("quorum_down /bin/alarm", "", "meshlb runs no scripts"),
        ("brand_new 1", "", "has no counterpart in meshlb"),
        ("", "MISC_CHECK { misc_path /bin/true }", "fails the old check"),
    ],
)
def test_unsupported_options_of_a_virtual_server_are_noted(
    of_server: str, of_backend: str, said: str
) -> None:
    found = read(VIRTUAL_SERVER % (of_server, of_backend))
    assert any(said in note for note in found.notes.lines())


def test_a_sorry_server_is_a_backup_and_another_port_says_how_a_server_is() -> None:
    found = read(VIRTUAL_SERVER % ("sorry_server 10.0.1.9 3306", "TCP_CHECK { connect_port 3307 }"))
    (pool,) = tomllib.loads(found.text)["pool"].values()
    assert [{**each, "address": ""} for each in pool["backend"]] == [
        {"name": "10.0.1.1", "address": "", "weight": 3, "health": {"port": 3307}},
        {"name": "10.0.1.9", "address": "", "backup": True, "sticky": False},
    ]


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("track_script { alive }", "a node gives up its addresses if it cannot serve"),
        ("dont_track_primary", "always watches the interface"),
        ("track_src_ip", "has no counterpart in meshlb"),
        ("notify_master /bin/told", "meshlb runs no scripts"),
        ("virtual_routes { 10.9.0.0/16 via 10.0.0.1 }", "has no counterpart in meshlb"),
    ],
)
def test_addresses_alone_are_for_the_cluster(line: str, said: str) -> None:
    with pytest.raises(UnreadableError) as error:
        read(VRRP_INSTANCE % line)
    assert ADDRESSES in str(error.value)
    assert said in str(error.value)


@pytest.mark.parametrize("block", [VRRP_INSTANCE, "vrrp_sync_group all {\ngroup { web }\n%s\n}"])
@pytest.mark.parametrize("kind", ["bfd", "file", "interface", "process", "script"])
def test_everything_that_is_tracked_is_named(block: str, kind: str) -> None:
    found = read(block % f"track_{kind} {{\none\ntwo weight -20\n}}" + VIRTUAL_SERVER % ("", ""))
    (note,) = (each for each in found.notes.lines() if f"track_{kind} one two" in each)
    assert "addresses" in note


def test_it_is_imported_beside_the_file_of_a_proxy(tmp_path: Path) -> None:
    (tmp_path / "more.conf").write_text(VRRP_INSTANCE % "")
    (tmp_path / "keepalived.conf").write_text("include mor*.conf\nvrrp_script a {\n}\n")
    (tmp_path / "nginx.conf").write_text(
        "server { listen 80; location / { proxy_pass http://10.0.1.1; } }"
    )
    found = convert(
        tmp_path / "nginx.conf", directory=tmp_path, more=[tmp_path / "keepalived.conf"]
    )
    assert ADDRESSES in found.text
    assert not found.notes


@pytest.mark.parametrize(("own", "other"), [("10.0.0.1", "10.0.0.2"), ("10.0.0.2", "10.0.0.1")])
def test_the_machines_that_have_an_address_in_turns_are_members(own: str, other: str) -> None:
    unicast = f"unicast_src_ip {own}\nunicast_peer {{\n{other}\n}}"
    found = read(VRRP_INSTANCE % unicast + VIRTUAL_SERVER % ("", ""))
    assert '# There: join = ["10.0.0.1:7946", "10.0.0.2:7946"]' in found.text


@pytest.mark.parametrize(
    ("server", "addresses"),
    [
        ("virtual_server group two", ["10.0.0.1:53", "10.0.0.2:53"]),
        ("virtual_server fwmark 1", []),
        ("virtual_server 10.0.0.1", []),
    ],
)
def test_a_listener_has_each_address_of_a_group(server: str, addresses: list[str]) -> None:
    text = (
        f"{server} {{\nprotocol UDP\nreal_server 10.0.1.1 53 {{\n}}\n}}\n"
        "virtual_server_group two {\n10.0.0.1 53\n10.0.0.2 53\n}\n"
    )
    if not addresses:
        with pytest.raises(UnreadableError, match="expected an address, a port"):
            read(text)
        return
    listeners = tomllib.loads(read(text).text)["listener"]
    assert [(each["bind"], each["protocol"]) for each in listeners] == [
        (address, "udp") for address in addresses
    ]


@pytest.mark.parametrize("text", ["vrrp_instance a {", "vrrp_instance a {\n}\n}", "{" * 30])
def test_braces_that_do_not_match_are_said(text: str) -> None:
    with pytest.raises(UnreadableError, match="k:"):
        convert_text(f"vrrp_script x\n{text}", "k", None, directory=Path(), secrets=Path())


def test_blocks_that_are_nested_too_deeply_are_refused() -> None:
    with pytest.raises(UnreadableError, match="nested too deeply"):
        read("vrrp_instance a {\n" * (DEPTH_MAX + 1) + "}\n" * (DEPTH_MAX + 1))


def test_a_file_that_includes_itself_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "loop.conf"
    path.write_text("include loop.conf\n")
    with pytest.raises(UnreadableError, match=f"more than {FILES_MAX} files"):
        read(f"vrrp_instance a {{\n}}\ninclude {path}\n")


@pytest.mark.parametrize(
    ("outer", "inner", "health"),
    [
        ("connect_timeout 9", "TCP_CHECK { }", {"timeout": "9s"}),
        ("connect_timeout 9", "TCP_CHECK { connect_timeout 7.0 }", {"timeout": "7s"}),
        ("virtualhost a.test", "HTTP_GET { url { path / } }", {"host": "a.test"}),
        ("", "HTTP_GET { virtualhost a.test\nurl { path / } }", {"host": "a.test"}),
    ],
)
def test_a_check_inherits_from_the_blocks_around_it(outer: str, inner: str, health: dict) -> None:
    written = tomllib.loads(read(VIRTUAL_SERVER % (outer, inner)).text)
    assert health.items() <= written["pool"]["tcp-3306"]["health"].items()


@pytest.mark.parametrize("pattern", ["", "/", ".", "a**b", "a\0/*", "a" * 300], ids=range(6))
def test_an_include_that_names_no_file_gets_a_note(pattern: str) -> None:
    found = read(
        "virtual_server 10.0.0.1 80 {\nreal_server 10.0.1.1 80 {\n}\n}\n" + f'include "{pattern}"\n'
    )
    assert "found no such file" in "".join(found.notes.lines())


@pytest.mark.parametrize(
    ("second", "protocol", "own"),
    [
        ("TCP_CHECK {\n}", "tcp", {"port": 601}),
        ("", "udp", None),
        ("HTTP_GET {\nurl {\npath /up\n}\n}", "udp", None),
        ("TCP_CHECK {\nconnect_ip 10.0.2.2\n}", "udp", None),
    ],
)
def test_a_udp_server_keeps_a_tcp_check_that_all_its_backends_have(second, protocol, own) -> None:
    text = (
        "virtual_server 10.0.0.1 514 {\nprotocol UDP\n"
        "real_server 10.0.1.1 514 {\nTCP_CHECK {\nconnect_port 601\n}\n}\n"
        f"real_server 10.0.1.2 514 {{\n{second}\n}}\n}}\n"
    )
    (pool,) = tomllib.loads(read(text).text)["pool"].values()
    assert pool["health"]["protocol"] == protocol
    assert pool["backend"][0].get("health") == own


@pytest.mark.parametrize(
    ("value", "ttls", "has_note"), [("0", [], False), ("", ["6m"], False), ("5x", ["6m"], True)]
)
def test_only_a_missing_persistence_timeout_silently_becomes_the_default(
    value: str, ttls: list[str], has_note: bool
) -> None:
    found = read((VIRTUAL_SERVER % ("", "")).replace("timeout 50", f"timeout {value}"))
    (pool,) = tomllib.loads(found.text)["pool"].values()
    assert [rule["ttl"] for rule in pool.get("sticky", ())] == ttls
    assert any("persistence_timeout" in note for note in found.notes.lines()) == has_note


@pytest.mark.parametrize(
    "noted",
    ["10.0.0.2-5 80", "a pool for each port", "connect_ip 10.2.0.1", "path /two", "digest abc"],
)
def test_addresses_and_checks_that_are_not_carried_over_are_noted(noted: str) -> None:
    found = read("""
        virtual_server_group web {
            10.0.0.1 80
            10.0.0.1 443
            10.0.0.2-5 80
        }
        virtual_server group web {
            real_server 10.1.0.1 { TCP_CHECK { connect_ip 10.2.0.1 } }
            real_server 10.1.0.2 80 { HTTP_GET { url { path /one\ndigest abc } } }
            real_server 10.1.0.3 80 { HTTP_GET { url { path /two } } }
        }""")
    assert noted in "".join(found.notes.lines())


@pytest.mark.parametrize(
    ("check", "count"), [("HTTP_GET { url { path /up } }", 1), ("TCP_CHECK { }", 0)]
)
def test_a_sorry_server_that_gets_the_check_of_the_others_is_noted(check: str, count: int) -> None:
    notes = read(VIRTUAL_SERVER % ("sorry_server 10.0.1.9 80", check)).notes
    assert sum("check of the other servers" in text for _, text in notes.each()) == count


@pytest.mark.parametrize(
    ("text", "quoted"),
    [
        (VIRTUAL_SERVER % ("lb_algo fo", ""), "lb_algo fo"),
        (VIRTUAL_SERVER % ("lb_algo ovf", ""), "lb_algo ovf"),
        (VIRTUAL_SERVER % ("", "HTTP_GET { url { path /a\nregex OK } }"), "regex OK"),
        (VIRTUAL_SERVER % ("", "HTTP_GET { url { path /a }\nurl { path /b } }"), "further `url`"),
        (VIRTUAL_SERVER % ("", "") + "includer more.conf", "includer more.conf"),
        (VIRTUAL_SERVER % ("", "") + "@lb1 virtual_server 10.0.0.9 80 { }", "@lb1"),
    ],
)
def test_a_setting_that_is_not_understood_is_noted(text: str, quoted: str) -> None:
    assert any(quoted in note for note in read(text).notes.lines())


@pytest.mark.parametrize(("scheduler", "weight"), [("rr", None), ("lc", None), ("wrr", 3)])
def test_a_weight_is_understood_only_by_some_schedulers(scheduler: str, weight: int | None) -> None:
    written = tomllib.loads(read(VIRTUAL_SERVER % (f"lb_algo {scheduler}", "")).text)
    assert written["pool"]["tcp-3306"]["backend"][0].get("weight") == weight


@pytest.mark.parametrize(
    ("instances", "is_converted", "note"),
    [
        ([""], False, ""),
        (["state BACKUP\nnopreempt"], True, ""),
        (["state MASTER\nnopreempt"], False, "keepalived ignores this"),
        (["state BACKUP\npriority 255\nnopreempt"], False, "keepalived ignores this"),
        (["state BACKUP\nnopreempt", ""], True, "keeps its addresses in place too"),
    ],
)
def test_nopreempt_is_converted_where_keepalived_obeys_it(
    instances: list[str], is_converted: bool, note: str
) -> None:
    text = "".join(VRRP_INSTANCE % lines for lines in instances)
    found = read(text + VIRTUAL_SERVER % ("", ""))
    assert ("# There: preempt = false\n" in found.text) == is_converted
    notes = [line for line in found.notes.lines() if "preempt" in line]
    assert [note in line for line in notes] == ([True] if note else [])


def test_servers_that_expect_different_statuses_get_a_note() -> None:
    server = "real_server 10.0.1.%d 80 { HTTP_GET { url { path /\nstatus_code %d } } }\n"
    found = read(f"virtual_server 10.0.0.9 80 {{\n{server % (1, 200)}{server % (2, 401)}}}")
    assert "status_code 401: all servers" in "".join(found.notes.lines())
