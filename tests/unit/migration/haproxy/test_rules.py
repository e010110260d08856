"""Requests go where the first rule of HAProxy leads that takes them, whatever the rules ask."""

import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from meshlb.config import parse
from meshlb.config.schema import PoolSettings
from meshlb.core.protocols.http.request import RequestParser
from meshlb.migration.routing.criteria import (
    CASES_MAX,
    Criterion,
    TooManyCasesError,
    all_of,
    one_of,
)
from meshlb.proxy.routing.route_matching import RouteTable
from meshlb.proxy.routing.routes_from_settings import ListenerPools
from tests.unit.migration.haproxy.samples import users_by_path, with_users
from tests.unit.migration.importing import imported, listener_of


class Asked(NamedTuple):
    host: str
    path: str
    method: str
    client: str
    fields: str


TESTS: dict[str, Callable[[Asked], bool]] = {
    "path_beg /a": lambda asked: asked.path.startswith("/a"),
    "path_beg /a/": lambda asked: asked.path.startswith("/a/"),
    "path /a/b": lambda asked: asked.path == "/a/b",
    "path /a": lambda asked: asked.path == "/a",
    "path_end -i .c .d": lambda asked: asked.path.lower().endswith((".c", ".d")),
    "path_dir -i b": lambda asked: "/b/" in f"{asked.path.lower()}/",
    "path_reg ^/(a|x)(/|$)": lambda asked: asked.path.split("/")[1] in ("a", "x"),
    "hdr_reg(host) -i ^x\\.": lambda asked: asked.host.startswith("x."),
    "hdr(host) -i x.example": lambda asked: asked.host == "x.example",
    "hdr(host) -i x.example y.other": lambda asked: asked.host in ("x.example", "y.other"),
    "hdr_beg(host) -i x.": lambda asked: asked.host.startswith("x."),
    "hdr_end(host) -i .example": lambda asked: asked.host.endswith(".example"),
    "method POST": lambda asked: asked.method == "POST",
    "method PUT POST": lambda asked: asked.method in ("PUT", "POST"),
    "src 10.0.0.0/8": lambda asked: asked.client.startswith("10."),
    "src 10.1.0.0/16 192.0.2.0/24": lambda asked: asked.client.startswith(("10.1.", "192.0.2.")),
    "cook(a) -m found": lambda asked: "Cookie: a=" in asked.fields,
    "hdr(x-b) -i yes": lambda asked: "X-B: yes" in asked.fields,
}
HOSTS = ("x.example", "y.example", "x.other", "y.other")
PATHS = ("/", "/a", "/a/", "/a/b", "/a/b/x.c", "/ab", "/a.d", "/x/b", "/x", "/b.c")
CLIENTS = ("10.1.0.1", "10.2.0.1", "192.0.2.1", "198.51.100.1")
FIELDS = ("", "Cookie: a=1\r\n", "X-B: yes\r\n")
BACKENDS = 5


def condition(rng: random.Random) -> tuple[str, Callable[[Asked], bool]]:
    """The words behind a rule, and whether it takes a request."""
    word = rng.choice(("if", "if", "unless"))
    cases = [
        [(rng.random() < 0.3, rng.choice([*TESTS])) for _ in range(rng.randint(1, 3))]
        for _ in range(rng.choice((1, 1, 2)))
    ]
    text = " or ".join(
        " ".join(f"{'!' * is_not}{{ {test} }}" for is_not, test in case) for case in cases
    )

    def takes(asked: Asked) -> bool:
        found = any(all(TESTS[test](asked) != is_not for is_not, test in case) for case in cases)
        return found != (word == "unless")

    return f"{word} {text}", takes


@pytest.mark.parametrize("seed", range(60))
def test_the_first_matching_rule_wins(seed: int) -> None:
    rng = random.Random(seed)
    rules, lines = [], []
    for _ in range(rng.randint(1, 6)):
        words, takes = condition(rng)
        backend = rng.randrange(BACKENDS)
        rules.append((takes, f"b{backend}"))
        lines.append(f"    use_backend b{backend} {words}")
    backends = "".join(f"backend b{n}\n    server s 10.0.0.{n + 1}:80\n" for n in range(BACKENDS))
    lines.append("    default_backend b0")
    text = f"defaults\n    mode http\nfrontend www\n    bind :80\n{chr(10).join(lines)}\n{backends}"
    found = imported(text)
    assert all("case" in note for note in found.notes.lines())
    (listener,) = parse(found.text, directory=Path()).listeners
    pools: Any = {
        name: SimpleNamespace(name=name, cookie_name=None, settings=PoolSettings())
        for name in listener.pools
    }
    routes = ListenerPools(listener, pools).routes
    for _ in range(60):
        asked = Asked(*map(rng.choice, (HOSTS, PATHS, ("GET", "POST", "PUT"), CLIENTS, FIELDS)))
        expected = next((name for takes, name in rules if takes(asked)), "b0")
        assert answer(routes, asked) == expected, asked


def answer(routes: RouteTable, asked: Asked) -> str:
    head = f"{asked.method} {asked.path} HTTP/1.1\r\nHost: {asked.host}\r\n{asked.fields}\r\n"
    request = RequestParser().parse(head.encode())
    assert request is not None
    route = routes.select_route(request, client=asked.client.encode(), secure=False)
    return route.pool.name if route.pool is not None else str(route.action.status)


def test_rules_that_would_fill_the_file_are_refused_at_once() -> None:
    hosts = one_of(Criterion("host", f"{n}.example") for n in range(CASES_MAX // 100))
    paths = one_of(Criterion("path", f"/{n}*") for n in range(101))
    with pytest.raises(TooManyCasesError):
        all_of([hosts, paths])


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        ("http-request auth unless staff", {"/": "ali bo"}),
        ("http-request auth if !staff", {"/": "ali bo"}),
        ("http-request auth unless { http_auth(staff) }", {"/": "ali bo"}),
        ("http-request auth unless admin", {"/": "ali"}),
        ("http-request deny unless admin", {"/": "ali"}),
        ("http-request allow if admin\n    http-request deny", {"/": "ali"}),
        ("http-request auth if { path_beg /a/ } !staff", {"/a/*": "ali bo", "/": "all"}),
        ("http-request auth unless staff or { path /a }", {"/ but /a": "ali bo", "/": "all"}),
        (
            "http-request auth unless staff\n    http-request deny if { path_beg /a } !admin",
            {"/a*": "ali", "/": "ali bo"},
        ),
        (
            "http-request deny if { path_beg /a } admin\n    http-request auth unless staff",
            {"/a*": "bo", "/": "ali bo"},
        ),
        ("http-request auth unless staff or { http_auth(others) }", {"/": "ali bo kim"}),
        ("http-request auth unless staff { http_auth(others) }", {"/": "403"}),
        ("http-request auth", {"/": "403"}),
        ("use_backend wiki if { path_beg /a/ }", {"/a/*": "bo", "/": "all"}),
    ],
)
def test_auth_rules_admit_the_same_users_as_before(rule: str, expected: dict[str, str]) -> None:
    found = with_users(rule)
    assert users_by_path(found) == expected
    assert "CLOSED NOW" not in " ".join(found.notes.lines())


def test_an_office_needs_no_password_as_before() -> None:
    found = with_users("http-request auth unless staff or office")
    listener = listener_of(found)
    (route,) = listener["routes"]
    assert (route["not_from"], "users_file" in route) == (["10.0.0.0/8"], True)
    assert listener["pool"] == "app"


def test_a_condition_that_routes_do_not_know_closes_the_place_and_says_so() -> None:
    found = with_users("http-request auth unless staff or { hdr(x-key),sha1 abc }")
    assert "CLOSED NOW: http-request auth" in next(found.notes.lines())
