"""`meshlb explain` and `meshlb unpin` take a cookie or URL as a browser shows it."""

import asyncio
from urllib.parse import quote

from tests.peers.conftest import StartNode
from tests.peers.harness.commands import meshlb
from tests.peers.harness.http import fetch
from tests.peers.harness.mesh import COOKIE, HEADER, Node

APP_COOKIE = '{ by = "app-cookie", name = "SID" }'
ROOMS = '{ by = "query", name = "room", shared = true }'
ROOM_URL = "wss://chat.example/ws?room="


def rule_of(node: Node, text: str) -> str | None:
    """Return the kind of rule whose pin is found for `text`."""
    status, answer = node.ask(f"/v1/explain?pool=app&key={quote(text, safe='')}")
    return answer["rule"] if status == 200 else None


def test_the_name_of_a_sticky_cookie_is_stripped_unless_the_whole_text_has_a_pin(
    start_node: StartNode,
) -> None:
    node = start_node(plain=2, sticky=(HEADER, APP_COOKIE, COOKIE))

    def pin_of(text: str) -> str | None:
        status, answer = node.ask(f"/v1/explain?pool=app&key={quote(text, safe='')}")
        return answer["key"] if status == 200 else None

    for value in ("YQ==", '"quoted"', "s%3Aa.b%2Fc", "a:b", "both"):
        asyncio.run(fetch(node.door, "/", {"Cookie": f"SID={value}"}))
    asyncio.run(fetch(node.door, "/", {"X-Session": "SID=both"}))
    own_cookie = asyncio.run(fetch(node.door)).field("set-cookie") or ""
    own_value = own_cookie.partition(";")[0].removeprefix("MESHLB=")

    for pasted, sent in {
        "SID=YQ==": "YQ==",
        ' SID="YQ==" ': "YQ==",
        'SID="quoted"': '"quoted"',
        "SID=quoted": '"quoted"',
        "SID=s%3Aa.b%2Fc": "s%3Aa.b%2Fc",
        "SID=s:a.b/c": "s%3Aa.b%2Fc",
        "SID=a%3Ab": "a:b",
        "cookie: theme=dark; SID=unknown; SID=YQ==; x=1": "YQ==",
        f"MESHLB={own_value}": own_value,
        f"MESHLB+app={own_value}": own_value,
        f"Cookie: a=b; MESHLB+app+http={own_value}": own_value,
        f"Set-Cookie: {own_cookie}": own_value,
    }.items():
        assert pin_of(pasted) == pin_of(sent) is not None, pasted
    assert pin_of("SID=both") not in (pin_of("both"), None)
    for text in ("sid=YQ==", "OTHER=YQ==", "X-Session=both", "SID=", "SID", "=", "Cookie:"):
        assert pin_of(text) is None, text

    line = "Cookie: login=s3cret; SID=YQ=="
    assert "app-cookie" in meshlb(node, "explain", line).stdout
    assert meshlb(node, "unpin", line).returncode == 0
    assert pin_of("YQ==") is None
    assert "s3cret" not in node.output()


def test_a_pasted_text_finds_only_the_session_of_the_rule_that_it_names(
    start_node: StartNode,
) -> None:
    node = start_node(plain=2, sticky=(HEADER, APP_COOKIE, ROOMS))
    asyncio.run(fetch(node.door, "/", {"X-Session": "42"}))
    assert (rule_of(node, f"{ROOM_URL}42"), rule_of(node, "SID=42")) == (None, None)

    asyncio.run(fetch(node.door, "/", {"Cookie": "SID=42"}))
    asyncio.run(fetch(node.door, "/?room=42"))
    texts = ("42", "X-Session: 42", "SID=42", f"{ROOM_URL}42")
    assert [rule_of(node, text) for text in texts] == ["header", "header", "app-cookie", "query"]
    assert meshlb(node, "unpin", f"{ROOM_URL}42").returncode == 0
    assert [rule_of(node, text) for text in texts] == ["header", "header", "app-cookie", None]


def test_the_key_in_a_pasted_url_is_decoded_once(start_node: StartNode) -> None:
    node = start_node(plain=2, sticky=(ROOMS,))
    # A room may be named by a URL, whose own escapes are part of the name.
    asyncio.run(fetch(node.door, "/?room=%2Ffiles%2Fa%2520b"))
    assert rule_of(node, f"{ROOM_URL}%2Ffiles%2Fa%2520b") == "query"
    assert rule_of(node, f"{ROOM_URL}%2Ffiles%2Fa%20b") is None
