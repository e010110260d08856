"""An import writes `old_proxy`, or says that clients will change their backends."""

import tomllib
from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.advice import dropped_cookie_prefixes
from meshlb.errors import ConfigError
from meshlb.migration.old_proxy import SESSIONS_MOVE_ADVICE, SEVERAL_ADDRESSES_ADVICE
from tests.unit.migration.importing import imported


def haproxy(lines: str, bind: str = ":80", host: str = "10.0.0.1") -> str:
    servers = f"server a {host}:80\nserver b 10.0.0.2:80"
    return f"listen app\nmode http\nbind {bind}\n{servers}\n{lines}\n"


def nginx(lines: str, listen: str = "80") -> str:
    upstream = f"upstream app {{ server 10.0.0.1 route=a; server 10.0.0.2 route=b; {lines} }}"
    return f"{upstream}\nserver {{ listen {listen}; location / {{ proxy_pass http://app; }} }}"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            nginx("hash $remote_addr consistent;"),
            {
                "hash": "nginx-consistent",
                "server": [{"name": it, "address": it} for it in ("10.0.0.1", "10.0.0.2")],
            },
        ),
        (haproxy("balance source"), {"hash": "haproxy"}),
        (haproxy("balance source", ":::80 v4v6"), {"hash": "haproxy", "mapped_ipv4": True}),
        (haproxy("balance source", ":::80 accept-proxy"), {"hash": "haproxy"}),
        (haproxy("balance source", ":80,:::80"), {"hash": "haproxy"}),
        (nginx("ip_hash;", "[::]:80 ipv6only=off"), {"hash": "nginx", "mapped_ipv4": True}),
        (
            haproxy("cookie S insert secure domain .a.test\nserver c 10.0.0.3:80 cookie C"),
            {
                "cookie": "S",
                "attributes": "Path=/; Domain=.a.test; Secure",
                "server": [{"name": "c", "cookie": "C"}],
            },
        ),
        (
            haproxy("acl one cook_end(J) .jvm1\nuse-server a if one"),
            {"cookie": "J", "part": "suffix", "server": [{"name": "a", "cookie": "jvm1"}]},
        ),
        (
            nginx("sticky cookie srv expires=1h path=/;"),
            {
                "cookie": "srv",
                "attributes": "path=/; Max-Age=3600",
                "server": [
                    {"name": "10.0.0.1", "cookie": "a"},
                    {"name": "10.0.0.2", "cookie": "b"},
                ],
            },
        ),
    ],
)
def test_cookies_and_hashes_are_followed(text, expected):
    assert tomllib.loads(imported(text).text)["pool"]["app"]["old_proxy"] == expected


def test_the_file_and_a_reload_say_how_to_stop_using_a_cookie_prefix():
    def warnings(*texts):
        return "".join(dropped_cookie_prefixes(*(parse(it, directory=Path()) for it in texts)))

    text = imported(haproxy("cookie ID prefix\nserver c 10.0.0.3:80 cookie c")).text
    removed = imported(haproxy("")).text
    read_only = text.replace('"prefix"', '"prefix", set_cookie = false')
    assert "set_cookie = false" in text
    for changed in removed, text.replace('"prefix"', '"suffix"'), text.replace('"ID"', '"SID"'):
        assert "set_cookie = false" in warnings(text, changed)
    assert warnings(text, read_only) == warnings(read_only, removed) == ""


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        (haproxy("balance source\nhash-type consistent"), SESSIONS_MOVE_ADVICE),
        (haproxy("balance hdr(X-User)"), SESSIONS_MOVE_ADVICE),
        (
            haproxy("cookie S insert dynamic\ndynamic-cookie-key k", host="a.test"),
            SESSIONS_MOVE_ADVICE,
        ),
        (haproxy("cookie S insert\nserver c 10.0.0.3:80 cookie 'a b'"), SESSIONS_MOVE_ADVICE),
        (haproxy("use-server a if { req.cook(J) -m reg a$ }"), "`sticky` rule"),
        (haproxy("balance source", ":::80,:81"), "mapped_ipv4"),
        (nginx("hash $remote_addr;"), SESSIONS_MOVE_ADVICE),
        (nginx("hash a$remote_addr consistent;"), SESSIONS_MOVE_ADVICE),
        (nginx("sticky;"), SESSIONS_MOVE_ADVICE),
        (nginx("ip_hash; server a.test;"), SEVERAL_ADDRESSES_ADVICE),
    ],
)
def test_a_note_says_which_sessions_are_not_kept(text, advice):
    assert advice in "".join(imported(text).notes.lines())


@pytest.mark.parametrize(
    ("options", "fault"),
    [
        ("", "expected `cookie` or `hash`"),
        ('hash = "nginx", hash_of = "key"', "only for"),
        ('hash = "nginx-consistent", hash_of = "key"', "finds this key"),
        ('hash = "nginx"', "source-ip"),
        ('cookie = "MESHLB"', "would replace it"),
        ('cookie = "ID", part = "prefix"', "`app-cookie` rule"),
        ('cookie = "ID", attributes = "a\\r\\nb: c"', "attributes such as"),
    ],
)
def test_a_table_that_cannot_work_is_refused(options, fault):
    text = (
        imported(haproxy("")).text + f'sticky = [{{ by = "cookie" }}]\nold_proxy = {{ {options} }}'
    )
    with pytest.raises(ConfigError, match=fault):
        parse(text, directory=Path())


@pytest.mark.parametrize(
    ("text", "prefixes"),
    [
        (nginx("ip_hash;"), (24, 128)),
        (nginx("ip_hash;", "[::]:80 ipv6only=off"), None),
        (haproxy("stick on src,ipmask(255.255.0.0,64)"), (16, 64)),
    ],
)
def test_a_network_that_the_old_proxy_kept_together_is_one_key(text, prefixes):
    assert (
        parse(imported(text).text, directory=Path()).pools["app"].sticky[0].prefix_lengths
        == prefixes
    )
