"""Every way to keep a client at a server is imported, or the import first says that it is lost."""

import tomllib
from pathlib import Path

import pytest

from meshlb.config import advice, parse
from meshlb.errors import ConfigError
from tests.unit.migration.importing import imported
from tests.unit.migration.samples import NGINX_ANNOTATION, haproxy, ingress, nginx


def keepalived(line: str) -> str:
    return f"virtual_server 10.0.0.9 80 {{\n{line}\nreal_server 10.0.0.1 80 {{\n}}\n}}\n"


SQUID = "http_port 3128\nhttp_access allow all\ncache_peer 10.0.0.1 parent 3128 0 "

KEPT = {
    haproxy("cookie S insert"): "cookie",
    haproxy("cookie S rewrite"): "cookie",
    haproxy("cookie S prefix"): "app-cookie",
    haproxy("appsession S len 52 timeout 3h"): "app-cookie",
    haproxy("stick on src"): "source-ip",
    haproxy("stick on ssl_c_sha1"): "certificate",
    haproxy("stick on req.hdr(X-User),lower"): "header",
    haproxy("stick on urlp(jsessionid,;)"): "path",
    haproxy("stick match req.cook(S) | stick store-response res.cook(S)"): "app-cookie",
    haproxy("stick on req.payload(0,0),mqtt_field_value(CONNECT,client_identifier)"): "mqtt",
    haproxy("balance hash req.payload(0,0),mqtt_field_value(1,client_identifier)"): "mqtt",
    haproxy("stick on rdp_cookie(MSTSHASH),lower"): "rdp",
    haproxy("balance rdp-cookie"): "rdp",
    haproxy("balance rdp-cookie(mstshash)"): "rdp",
    haproxy("balance source"): "source-ip",
    haproxy("balance url_param id"): "query",
    haproxy("balance hdr(X-User)"): "header",
    haproxy("balance hash req.cook(S)"): "app-cookie",
    nginx("ip_hash"): "source-ip",
    nginx("hash $arg_id consistent"): "query",
    nginx("sticky"): "cookie",
    nginx("sticky cookie S"): "cookie",
    nginx("sticky route $cookie_S"): "app-cookie",
    nginx("sticky learn create=$upstream_cookie_S lookup=$cookie_S zone=z:1m"): "app-cookie",
    keepalived("persistence_timeout 50"): "source-ip",
    keepalived("lb_algo sh"): "source-ip",
    ingress(f"{NGINX_ANNOTATION}affinity", "cookie"): "cookie",
    ingress(f"{NGINX_ANNOTATION}upstream-hash-by", "$remote_addr"): "source-ip",
}
LOST = [
    haproxy('cookie "${NOT_SET_HERE}" insert'),
    haproxy("cookie a,b insert"),
    haproxy("stick on payload_lv(43,1)"),
    haproxy("stick on dst"),
    haproxy("stick on src,ipmask(255.0.255.0)"),
    haproxy("stick on req.cook(S),field(1,:)"),
    haproxy("stick match req.hdr(X-Id) | stick store-response res.cook(S)"),
    haproxy("balance rdp-cookie(msts)"),
    haproxy("stick on req.rdp_cookie"),
    haproxy("stick on req.payload(0,0),mqtt_field_value(connect,username)"),
    haproxy("balance url_param id check_post"),
    haproxy("persist rdp-cookie"),
    haproxy("use-server a1 if { urlp(node) 1 }"),
    haproxy("cookie S insert")
    + haproxy("cookie S insert", "b", 81, "12").replace(".2:", ".3:").replace(":81 c", ":80 c"),
    haproxy("stick on src") + haproxy("stick on src table a", "b", 81, "123"),
    nginx("hash $remote_addr$http_user_agent"),
    nginx("sticky route $unknown"),
    nginx("sticky learn create=$upstream_http_x_id lookup=$cookie_S zone=z:1m"),
    nginx("jvm_route $cookie_JSESSIONID reverse"),
    nginx("session_sticky"),
    nginx("consistent_hash $remote_addr"),
    nginx("balancer_by_lua_file sticky.lua"),
    keepalived("persistence_granularity 255.255.255.0"),
    keepalived("persistence_engine sip"),
    f"{SQUID}sourcehash\n",
    f"{SQUID}userhash\n",
    f"{SQUID}carp\n",
    ingress("haproxy.org/load-balance", "url_param(room)"),
    ingress("meshlb.io/shared-key", "room"),
    ingress(f"{NGINX_ANNOTATION}affinity", "cookie", clusterIP="10.0.0.9"),
    ingress(f"{NGINX_ANNOTATION}upstream-hash-by", "$host$remote_user"),
    ingress("nginx.org/sticky-cookie-services", "serviceName=a S"),
    ingress("haproxy.org/cookie-persistence", "S"),
    ingress("haproxy-ingress.github.io/affinity", "cookie"),
    ingress("appgw.ingress.kubernetes.io/cookie-based-affinity", "true"),
    ingress("alb.ingress.kubernetes.io/target-group-attributes", "stickiness.enabled=true"),
    ingress("traefik.ingress.kubernetes.io/service.sticky.cookie", "true", on_service=True),
]


@pytest.mark.parametrize(("text", "by"), KEPT.items(), ids=range(len(KEPT)))
def test_stickiness_that_meshlb_has_becomes_a_rule(text: str, by: str) -> None:
    found = imported(text)
    (pool,) = tomllib.loads(found.text)["pool"].values()
    assert pool["sticky"][0]["by"] == by, text
    assert "NOT STICKY" not in found.text


@pytest.mark.parametrize("text", LOST, ids=range(len(LOST)))
def test_lost_stickiness_is_the_first_note_and_is_in_the_new_file(text: str) -> None:
    found = imported(text)
    # An Ingress of another controller is also closed, which is more urgent.
    notes = [note for note in found.notes.lines() if "CLOSED NOW: an Ingress without" not in note]
    assert ": NOT STICKY: " in "".join(notes[:1]), (notes, text)
    assert notes[0] in found.text


@pytest.mark.parametrize(
    ("one", "two", "shares"),
    [
        ("cookie S insert", "cookie S insert", True),
        ("cookie S prefix", "cookie S prefix", True),
        ("cookie S insert", "cookie T insert", False),
        ("balance source", "balance source", True),
        ("stick on src", "stick on src", False),
        ("stick on src table b", "stick on src", True),
        ("stick store-request src", "stick match src table a", True),
    ],
)
def test_pools_share_sessions_where_haproxy_did(one: str, two: str, shares: bool) -> None:
    pools = tomllib.loads(imported(haproxy(one) + haproxy(two, "b", 81)).text)["pool"]
    assert pools["b"].get("sessions_of") == ("a" if shares else None)
    assert pools["b"]["backend"][0] == {"name": "a1" if shares else "b1", "address": "10.0.0.1:81"}


def test_a_table_of_another_section_gives_its_lifetime() -> None:
    text = "peers p\n table t type ip size 1k expire 3h\n" + haproxy("stick on src table p/t")
    assert 'ttl = "3h"' in imported(text).text


@pytest.mark.parametrize("method", ["ip_hash", "hash $cookie_S", "sticky cookie S"])
def test_upstreams_of_the_same_machines_share_sessions(method: str) -> None:
    assert 'sessions_of = "a"' in imported(nginx(method) + nginx(method, "b", 81)).text


@pytest.mark.parametrize(
    ("old", "new", "fault"),
    [
        ('of = "a"', 'of = "c"', "there is no such pool"),
        ('of = "a"', 'of = "b"', "expected a pool without `sessions_of`"),
        ('"source-ip"', '"cookie"', "this one has source-ip and that one has cookie MESHLB"),
        ('"a2"', '"x"', "only one has a2"),
        ("[pool.b]", '[pool.b]\ndiscover = "dns:b.example:80"', "in both pools or in neither"),
        ('pool = "a"', "split = { a = 1, b = 1 }", "pool a is in a `split`"),
    ],
)
def test_pools_that_cannot_share_are_refused(old: str, new: str, fault: str) -> None:
    text = imported(haproxy("stick on src") + haproxy("stick on src table a", "b", 81)).text
    with pytest.raises(ConfigError, match=fault):
        parse(text.replace(old, new, 1), directory=Path())


def test_a_session_cookie_of_nginx_outlasts_a_long_pause() -> None:
    (pool,) = parse(imported(nginx("sticky cookie S")).text, directory=Path()).pools.values()
    assert pool.sticky[0].ttl_s == 86_400


def test_a_renamed_backend_keeps_the_value_of_the_old_cookie() -> None:
    text = haproxy("cookie S insert") + haproxy("cookie S insert", "c", 81)
    servers = tomllib.loads(imported(text).text)["pool"]["c"]["old_proxy"]["server"]
    assert servers == [{"name": "a1", "cookie": "c1"}, {"name": "a2", "cookie": "c2"}]


@pytest.mark.parametrize(
    "text",
    [
        haproxy("balance source") + haproxy("balance source", "b", 81, "21"),
        haproxy("balance source") + haproxy("balance source | hash-type consistent", "b", 81),
        nginx("ip_hash") + nginx("ip_hash", "b", 81).replace(".2:81", ".2:81 weight=2"),
    ],
    ids=["order", "kind", "weight"],
)
def test_pools_stay_apart_if_their_hashes_led_to_different_machines(text: str) -> None:
    assert "sessions_of" not in imported(text).text


@pytest.mark.parametrize("names", ["abc", "cba"])
def test_a_split_that_keeps_pools_apart_gets_a_note(names: str) -> None:
    upstreams = "".join(
        f"upstream {name} {{ hash $remote_addr; server 10.0.{name == 'b':d}.1:{port};"
        f" server 10.0.{name == 'b':d}.2:{port}; }}\n"
        for port, name in enumerate(names, 80)
    )
    found = imported(
        f"stream {{ {upstreams} split_clients $remote_addr $to {{ 50% a; * b; }}"
        " server { listen 8; proxy_pass $to; } server { listen 9; proxy_pass c; } }"
    )
    (note,) = found.notes.urgent()
    assert "NOT STICKY: upstream a: a client may get another server here than in upstream c" in note
    assert "sessions_of" not in found.text


def test_the_new_file_says_that_an_unlimited_lifetime_has_become_a_day() -> None:
    for text in (haproxy("cookie S insert"), haproxy("stick on src"), nginx("ip_hash")):
        assert "ends after a day" in imported(text).text
    assert "ends after a day" not in imported(haproxy("cookie S insert maxidle 1h")).text


@pytest.mark.parametrize(("removed", "warned"), [(0, []), (1, ["pool.a"]), (2, [])])
def test_a_partner_without_old_proxy_gets_a_warning(removed: int, warned: list[str]) -> None:
    text = imported(nginx("ip_hash") + nginx("ip_hash", "b", 81)).text
    settings = parse(text.replace("\nold_proxy", "\n#", removed), directory=Path())
    assert [it.split(":")[0] for it in advice.warnings(settings) if "old_proxy" in it] == warned


@pytest.mark.parametrize("line", ["option persist", "no option redispatch"])
def test_an_import_mentions_failover_but_does_not_set_it(line: str) -> None:
    found = imported(haproxy(f"stick on src | {line}"))
    assert "see `failover` of `sticky`" in "\n".join(found.notes.lines())
    assert "failover" not in tomllib.loads(found.text)["pool"]["a"]["sticky"][0]
