"""Which route gets another spelling of a path; `tests/peers/spellings` tries generated ones."""

from itertools import count, permutations

import pytest

from meshlb.proxy.routing import regex_budget
from tests.unit.proxy.routing.tables import OFFICE_IP, ask, routes_of

OPEN = '{ pool = "app" }'
CLOSED_IN_APP = '{ path = "/app/admin", refuse = 403 }'
STRIPS = '{ path = "/app", strip_prefix = "/app", pool = "app" }'
REWRITES = '{ path = "/app/*", rewrite = "/{1}", pool = "app" }'
FOR_THE_OFFICE = '{ path = "/admin", from = ["10.0.0.0/8"], pool = "app" }'
PUBLIC = '{ path = "/public", pool = "app" }'


def result_of(routes: list[str], target: str, client: str = "192.0.2.1") -> int | str:
    """Return the status with which the node answers, or else the target that the backend gets."""
    table = routes_of(f"routes = [{', '.join(routes)}]")
    route = table.select_route(ask(target), client=client.encode(), secure=False)
    if route.pool is None:
        return route.action.status
    return route.filters.backend_target(target.encode()).decode()


@pytest.mark.parametrize(
    ("routes", "target", "result"),
    [
        (['{ path = "/a:b", refuse = 410 }', OPEN], "/a%3ab/c", 410),
        (['{ path = "/a:b", refuse = 410 }', OPEN], "/a%3Abc", "/a%3Abc"),
        (['{ path = "/a%2Fb", refuse = 410 }', OPEN], "/a/b", 410),
        (['{ path = "/a:b", answer = {} }', CLOSED_IN_APP, OPEN], "/a%3Ab", 200),
        # An open route is not affected by the spellings of its path.
        (["{ refuse = 403 }", '{ path = "/a%3Ab", pool = "app" }'], "/a%3Ab", "/a%3Ab"),
        (["{ refuse = 403 }", '{ path = "/repo/Release", pool = "app" }'], "/repo/./Release",
         "/repo/./Release"),
        ([CLOSED_IN_APP, OPEN], "/a//b%2Fc%5Cd\\e;f/g%3Bh/../%2e%2e/i/.", 403),
        ([OPEN, PUBLIC], "/a//b%2Fc%5Cd\\e;f/g%3Bh/.", "/a//b%2Fc%5Cd\\e;f/g%3Bh/."),
        # A backend stops at its own root, which is `/app` for clients.
        ([CLOSED_IN_APP, STRIPS, OPEN], "/app/..%2Fadmin", 403),
        ([CLOSED_IN_APP, STRIPS], "/app//host/admin", 403),
        ([CLOSED_IN_APP, STRIPS], "/app/a%2F..%2Fb", "/a%2F..%2Fb"),
        ([STRIPS, OPEN], "/appadmin//../app/x", "/x"),
        ([CLOSED_IN_APP, REWRITES, OPEN], "/app/..%2Fadmin", 403),
        ([CLOSED_IN_APP, REWRITES], "/app/\\host/admin", 403),
        ([CLOSED_IN_APP, REWRITES], "/app/%2Fhome%2Fann", "/%2Fhome%2Fann"),
        ([CLOSED_IN_APP, REWRITES.replace("{1}", "{1}/x")], "/app/\\host/admin", 403),
        ([REWRITES, OPEN], "/app/a%2F..%5C..%3B/b", "/a%2F%5C%3B/b"),
        # Strangers have no route to `/admin`.
        ([FOR_THE_OFFICE, PUBLIC], "/public/..%2Fadmin", 404),
        ([FOR_THE_OFFICE, PUBLIC], "//public/a;b", "//public/a;b"),
    ],
)  # fmt: skip
def test_a_spelling_is_refused_only_if_a_backend_may_read_it_as_a_closed_path(
    routes, target, result
):
    assert result_of(routes, target) == result


def test_a_client_that_may_use_a_path_may_use_its_other_spellings():
    target = "/public/..%2Fadmin"
    assert result_of([FOR_THE_OFFICE, PUBLIC], target, OFFICE_IP) == target


@pytest.mark.parametrize(
    ("closed", "is_refused"),
    [
        ('path = "/**"', True),
        ('path = "/*"', True),
        ('path_regex = "^/.*"', True),
        ('path = "/", exact = true', False),
        ('path = "/admin"', False),
    ],
)
def test_options_for_the_whole_server_is_refused_where_all_paths_are(closed, is_refused):
    table = routes_of(f"routes = [{{ {closed}, refuse = 403 }}, {OPEN}]")
    route = table.select_route(ask("*", method="OPTIONS"), client=b"192.0.2.1", secure=False)
    assert route.action.refuses is is_refused


@pytest.mark.parametrize(
    ("closed", "request_"),
    [
        ('host = "admin.example"', ask("/", "%61dmin.example")),
        ('method = ["DELETE"]', ask("/", method="delete")),
        ('also = [{ method = ["DELETE"] }]', ask("/", method="Delete")),
        ('unless = [{ method = ["GET"] }]', ask("/", method="get")),
    ],
)
def test_another_spelling_of_a_host_or_a_method_opens_no_route(closed, request_):
    table = routes_of(f"routes = [{{ {closed}, refuse = 403 }}, {OPEN}]")
    assert table.select_route(request_, client=b"192.0.2.1", secure=False).action.refuses
    assert b"%61dmin.example" not in table.hosts


@pytest.mark.parametrize("hosts", [*permutations(("a.example", "b.example", "c.example"))])
def test_a_wider_rule_holds_whichever_host_is_requested_first(hosts):
    routes = (
        '{ host = "*.example", pool = "app" }',
        '{ host = "b*", pool = "app" }',
        '{ host = "c*", path = "/other", refuse = 403 }',
        '{ path = "/admin", refuse = 403 }',
    )
    table = routes_of(f"routes = [{', '.join(routes)}]")
    # Only at `b.example` does the refusal stand in front of a route to the pool.
    refused = [
        host
        for host in hosts
        if table.select_route(ask("/admin", host), secure=False).action.refuses
    ]
    assert refused == ["b.example"]


def test_the_login_of_a_wider_host_lifts_no_refusal_of_a_still_wider_one():
    routes = (
        '{ host = "a.example", pool = "app" }',
        '{ host = "*.example", path = "/hr", pool = "app", auth = { pool = "app", path = "/v" } }',
        '{ path = "/hr/secret", refuse = 403 }',
        '{ pool = "app" }',
    )
    table = routes_of(f"routes = [{', '.join(routes)}]")
    for host in "a.example", "b.example":
        assert table.select_route(ask("/hr/secret", host), secure=False).action.refuses
        assert table.select_route(ask("/hr/other", host), secure=False).login is not None


def test_a_rule_that_no_request_of_a_host_reaches_closes_no_spelling_there():
    routes = (
        '{ host = "a.test", path_regex = "^/api/", pool = "app" }',
        '{ host = "a.test", refuse = 404 }',
        '{ host = "*.test", path = "/api", exact = true, refuse = 403 }',
        '{ pool = "app" }',
    )
    table = routes_of(f"first_route_wins = true\nroutes = [{', '.join(routes)}]")
    refused = [table.find(ask("/api/", host)).action.refuses for host in ("a.test", "b.test")]
    assert refused == [False, True]


def test_hosts_with_the_same_ordered_routes_share_their_spellings():
    routes = f'{{ host = "*.test", path = "/app", pool = "app" }}, {CLOSED_IN_APP}, {OPEN}'
    table = routes_of(f"first_route_wins = true\nroutes = [{routes}]")
    hosts = "a.test", "b.test:81", "a.example", "b.example"
    refused = [table.find(ask("/app/Admin", host)).action.refuses for host in hosts]
    assert refused == [False, False, True, True]
    assert len({table.hosts[host.encode()] for host in hosts}) == 2


@pytest.mark.parametrize("rule", ['path = "*.e%d"', "path_regex = 'x%d$'"])
def test_the_spellings_of_a_costly_path_end_with_the_budget(monkeypatch, rule):
    monkeypatch.setattr(regex_budget, "thread_time", count().__next__)  # All that is timed is slow.
    routes = [*(f"{{ {rule % n}, refuse = 403 }}" for n in range(40)), OPEN]
    assert result_of(routes, "/a//b%2Fc%5Cd\\e;f/" + "a" * 1_800 + ".php/x/") == 414
    for path in ("/A" * 900, "/group%2Fproject/" + "a" * 1_800, "/to/https://a.example/b%2Fc;d"):
        assert result_of(routes, path) == path
