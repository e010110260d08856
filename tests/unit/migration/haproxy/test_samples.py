"""The keys that HAProxy computes."""

import pytest

from tests.unit.migration.importing import key_in, pool_and_notes
from tests.unit.migration.samples import haproxy

TARGET = "/docs/Plan.v2/ws?token=1&room=Team%3A7-b"
SET = "http-request set-"
SAMPLES = {
    "path": "/docs/Plan.v2/ws",
    "base,lower": "/docs/plan.v2/ws",
    "url,field(1,?)": "/docs/Plan.v2/ws",
    "path,field(3,/)": "Plan.v2",
    "path,word(2,/),upper,sha1,hex": "plan.v2",
    "path,field(-2,/)": "Plan.v2",
    "path,word(-1,/)": "ws",
    "path,word(1,/,2)": "docs/Plan.v2",
    "path,field(3,/,0)": "Plan.v2/ws",
    "path,field(3,/),field(2,.)": "v2",
    "path,word(2,/.)": "Plan",
    "path,bytes(6,4)": "Plan",
    "path,ltrim(/),rtrim(/sw)": "docs/Plan.v2",
    "path,regsub(^/docs/,),regsub(/.*,)": "Plan.v2",
    "path,regsub(/WS$,,i)": "/docs/Plan.v2",
    r"""'path,regsub("^/(docs|pads)/([^/]+).*","\2")'""": "Plan.v2",
    r"""'path,regsub("^/pads/([^/]+).*","\1")'""": "/docs/Plan.v2/ws",
    "url_param(room),url_dec,lower": "team:7-b",
    "urlp(room),field(1,-)": "Team:7",
    "req.hdr(host),host_only": "Team.example",
    "req.hdr(host),lower,field(1,.)": "team",
}


@pytest.mark.parametrize(("sample", "key"), SAMPLES.items())
def test_a_rule_finds_the_part_that_converters_leave(sample: str, key: str) -> None:
    assert key_in(haproxy(f"stick on {sample}"), TARGET) == key


@pytest.mark.parametrize(
    ("lines", "key"),
    [
        (f"{SET}header X-Room r-%[urlp(room),lower] | balance hdr(x-room)", "team:7-b"),
        (
            f"{SET}var(txn.a) path | {SET}var(txn.a) var(txn.a),word(1,/) | stick on var(txn.a)",
            "docs",
        ),
        (f"{SET}var-fmt(txn.a) %[hdr(host)]/%[urlp(token)] | balance hash var(txn.a)", "1"),
        (
            f"{SET}header R %[path] | http-request replace-header R .*/(.+) \\1 | stick on hdr(R)",
            "ws",
        ),
        (
            f"http-request del-header R | {SET}header R %[urlp(token)] if {{ path_beg /docs }}"
            " | stick on hdr(R)",
            "1",
        ),
        (f"{SET}var(txn.a) urlp(token) | {SET}var(txn.a,ifnotset) src | stick on var(txn.a)", "1"),
        (
            f"{SET}var(txn.a) urlp(token) | {SET}var(txn.a) src unless {{ var(txn.a) -m found }}"
            " | stick on var(txn.a)",
            "1",
        ),
        (
            f"{SET}var(txn.a) urlp(token) | stick match var(txn.a)"
            " | stick store-request urlp(token)",
            "1",
        ),
        (f"{SET}path %[path,lower] | stick on path", "/docs/plan.v2/ws"),
        (f"{SET}header X-Real-IP %ci | balance hdr(X-Real-IP)", "192.0.2.1"),
        ("option forwardfor | stick on hdr(X-Forwarded-For)", "192.0.2.1"),
        (f"{SET}var(txn.a) urlp(token) | {SET}var(txn.a) urlp(b) | stick on var(txn.a)", "1"),
        ("balance uri depth 2", "/docs/Plan.v2"),
        ("balance uri len 5", "/docs"),
        ("balance hdr(host) use_domain_only", "Team"),
    ],
)
def test_a_computed_key_is_read_where_it_comes_from(lines: str, key: str) -> None:
    assert key_in(haproxy(lines), TARGET) == key


def test_only_the_frontends_of_a_backend_compute_its_key() -> None:
    text = "defaults\n mode http\n"
    for port, name, sample in ((81, "b", "path"), (80, "a", "urlp(token)")):
        text += (
            f"frontend f{name}\n bind :{port}\n {SET}header R %[{sample}]\n use_backend {name}\n"
        )
        text += f"backend {name}\n stick on hdr(R)\n server s 10.0.0.1:80\n"
    assert key_in(text, TARGET) == "1"


@pytest.mark.parametrize(
    "lines",
    [
        "stick on url",
        "stick on var(txn.unset)",
        "stick on url,field(2,=)",
        "stick on req.hdr(X-Forwarded-For,1)",
        "balance hash req.hdr(X-Forwarded-For,-2)",
        "stick on urlp(room),map(rooms.map)",
        "stick on urlp(room),regsub(-,_,g)",
        "stick on urlp(room),sha1,bytes(0,1)",
        "stick on path if { path_beg /docs } | stick on src",
        "stick on hdr(host) if { path_beg /docs } | stick on urlp(room)",
        "balance hash query",
        "balance hash path,lower",
        f"{SET}header R %[src] if {{ req.hdr_cnt(R) eq 0 }} | stick on hdr(R)",
        "balance uri | cookie S insert",
        "http-request lua.find_room | stick on hdr(R)",
        f"{SET}header R %[req.body_param(room)] | stick on hdr(R)",
        f"{SET}header R %[urlp(a)]%[urlp(b)] | stick on hdr(R)",
        f"{SET}header R lobby | stick on hdr(R)",
        f"{SET}header R %[urlp(a)] | {SET}header R %[urlp(b)] if METH_GET | stick on hdr(R)",
        f"{SET}path /v1%[path] | stick on path,field(3,/)",
        f"{SET}query room=%[path] | balance url_param room",
    ],
)
def test_a_key_that_no_rule_can_find_is_noted(lines: str) -> None:
    assert "NOT STICKY" in pool_and_notes(haproxy(lines))[1]


def test_a_backend_may_ask_for_its_drain_with_404() -> None:
    text = haproxy("option httpchk | http-check disable-on-404 | default-server check")
    pool, notes = pool_and_notes(text)
    assert pool["health"]["drain_status"] == "404"
    assert "404" not in notes


STORE = "stick store-response res."


@pytest.mark.parametrize(
    ("lines", "is_lost"),
    [
        (f"{STORE}cook(SID) | stick match cook(SID) | stick match hdr(Token)", True),
        (f"{STORE}cook(SID) | stick on cook(SID) | stick on urlp(session)", True),
        (f"{STORE}cook(SID) | stick on cook(SID) | stick on hdr(SID)", True),
        (f"{STORE}hdr(SID) | stick on urlp(SID)", True),
        (f"{STORE}cook(SID) | stick on cook(sid)", True),
        (f"{STORE}cook(SID),concat(x) | stick match cook(SID)", True),
        ("stick on hdr(Room) | stick on urlp(room)", True),
        (f"{STORE}cook(SID) | stick on cook(SID) | stick on urlp(sid,;) | stick on src", False),
        (f"{STORE}cook(A) | {STORE}hdr(B) | stick on cook(A) | stick on hdr(b)", False),
        (f"{STORE}cook(SID),lower | stick match cook(SID),lower", False),
    ],
)
def test_a_key_that_is_looked_up_elsewhere_is_noted(lines: str, is_lost: bool) -> None:
    assert ("NOT STICKY" in pool_and_notes(haproxy(lines))[1]) == is_lost
