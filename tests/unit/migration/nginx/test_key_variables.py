"""The keys that nginx computes."""

import pytest

from tests.unit.migration.importing import key_in, pool_and_notes


def site(key: str = "$k", http: str = "", server: str = "", at: str = "/", here: str = "") -> str:
    return (
        f"{http} upstream a {{ hash {key}; server 10.0.0.1; }}\n"
        f"server {{ listen 80; {server} location /other {{ set $k $arg_other; return 204; }}\n"
        f"location {at} {{ {here} proxy_pass http://a; }} }}"
    )


KEPT = {
    site("$host"): "team.example",
    site("$host:$arg_room"): "7-b",
    site(here="set $k $arg_room;"): "7-b",
    site(server="set $k $arg_other;", here="set $k room-${arg_room};"): "7-b",
    site(server='set $k $arg_room; if ($k = "") { set $k $remote_addr; }'): "7-b",
    site(server="set $k $remote_addr; if ($arg_room) { set $k $arg_room; }"): "7-b",
    site(here='if ($request_uri ~* "^/DOCS/([^/?]+)") { set $k $1; }'): "Plan",
    site(at="~ ^/(docs|pads)/(?<k>[^/]+)"): "Plan",
    site(at="~ ^/(docs|pads)/([^/]+)", here="set $k $2;"): "Plan",
    site("$1", at="~ ^/docs/([^/]+)"): "Plan",
    site(server=r"server_name ~^(?<k>\w+)\.example$;"): "team",
    site(http="map $uri $k { default $uri; ~^/docs/(?P<id>[^/]+) $id; }"): "Plan",
    site(http="map $uri $k { ~^/pads/(.+) $1; ~^/docs/(.+) $1; }"): "Plan/ws",
    site(http='map $arg_room $k { "" $remote_addr; default $arg_room; }'): "7-b",
    site(http='map $arg_none $k { "" $remote_addr; default $arg_none; }'): "192.0.2.1",
    site(http="map $request_uri $k { ~[?&]room=([^&]+) $1; }"): "7-b",
    site(http=r"map $args $k { ~(^|&)room=(\d+) $2; }"): "7",
    site("$arg_id", here="rewrite ^/docs/(.*)/ws /ws?id=$1 break;"): "Plan",
}
LOST = [
    site(),
    site("$args"),
    site("$cookie_connect.sid"),
    site(http="map $request_uri $k { ~^/doc/id=(.+) $1; }"),
    site(server="location /a { set $k $remote_addr; proxy_pass http://a; }", here="set $k $arg_a;"),
    site("$arg_a$arg_b"),
    site(http="map $k $k { default $k; }"),
    site(http="map $arg_room $k { a one; b one; default $arg_room; }"),
    site(http="map $request_method $k { GET $arg_a; default $arg_b; }"),
    site(http="map $uri $k { ~^/(?!api)([^/]+) $1; }"),
    site(http="map $cookie_id $k { ~^(.)- $1; }"),
    site(server="rewrite ^/old/(.*) /$1;", at="~ ^/(?<k>[^/]+)"),
    site(here="set $k $arg_room; set_by_lua $k 'return 1';"),
]


@pytest.mark.parametrize(("text", "key"), KEPT.items(), ids=range(len(KEPT)))
def test_a_computed_key_is_read_where_it_comes_from(text: str, key: str) -> None:
    assert key_in(text, "/docs/Plan/ws?other=1&room=7-b") == key, text


@pytest.mark.parametrize("text", LOST, ids=range(len(LOST)))
def test_a_key_that_no_rule_can_find_is_noted(text: str) -> None:
    assert "NOT STICKY" in pool_and_notes(text)[1], text


KEYED = "upstream a { hash $key; server 10.0.0.1; } %s"
KEYED += " server { location / { %s proxy_pass http://a; } }"
OR_NEW = 'map $cookie_lb $key { default $cookie_lb; "" %s; }'


@pytest.mark.parametrize(
    ("maps", "line"),
    [
        (OR_NEW % "$request_id", 'add_header Set-Cookie "lb=$key; Path=/";'),
        (OR_NEW % "$remote_addr", 'add_header set-cookie "LB=$key" always;'),
        (OR_NEW % "$msec$pid", 'more_set_headers "Set-Cookie: lb=$key";'),
        (OR_NEW % "$request_id", 'set $new "lb=$key"; add_header Set-Cookie $new;'),
        (OR_NEW % "$uid_set", "userid on; userid_name lb;"),
    ],
)
def test_a_cookie_that_nginx_makes_becomes_meshlbs_own(maps: str, line: str) -> None:
    pool, _ = pool_and_notes(KEYED % (maps, line))
    for_clients_without_cookies = ["source-ip"] if "$remote_addr" in maps else []
    assert [rule["by"] for rule in pool["sticky"]] == ["cookie", *for_clients_without_cookies]


@pytest.mark.parametrize(
    ("pattern", "is_sticky"),
    [
        *((start + "room=([^&]+)", True) for start in ("", "[?&]", r"\b", "^/.*", r"(?:\?|&)")),
        *((start + "oom=([^&]+)", False) for start in ("[Rr]", "ro?", "(?:r|b)", "r.", "a|r")),
        *(("room=(.*)" + ending, False) for ending in ("-x", "|a", "?")),
        ("*room=([^&]+)", False),
    ],
)
def test_a_parameter_is_a_key_only_if_the_pattern_has_its_whole_name(pattern, is_sticky) -> None:
    pool, notes = pool_and_notes(KEYED % (f'map $request_uri $key {{ "~{pattern}" $1; }}', ""))
    assert ("NOT STICKY" not in notes) == is_sticky
    assert not is_sticky or pool["sticky"][0]["name"] == "room"
