"""Options for rooms that make no sense together, or that an earlier release lacks."""

from pathlib import Path

import pytest

from meshlb.config.advice import warnings
from meshlb.config.loader import load, parse
from meshlb.config.releases import unknown_options
from tests.unit.config.samples import COOKIE, FORWARD, MINIMAL, UDP, advice, faults_of

ROOM = '{ by = "url-path", shared = true }'
PART = '{ by = "url-path", regex = "a" }'
CLAIM = '{ by = "header", name = "Authorization", jwt_claim = "sub" }'
ADDRESS = '[[pool.app.sticky]]\nby = "source-ip"\nshared = true\n'


def pool(rules: str, more: str = "", name: str = "a") -> str:
    backend = 'backend = [{ name = "s1", address = "127.0.0.1:1" }]'
    return f"[pool.{name}]\n{backend}\nsticky = [{rules}]\n{more}\n"


SPLIT = '[[listener.routes]]\npath = "/a"\nsplit = { a = 1, b = 1 }\n'
REFUSED = {
    "shared: each client has its own": pool('{ by = "cookie", shared = true }'),
    "put this rule first": pool('{ by = "cookie" }, ' + ROOM),
    "max_age: would move": pool('{ by = "url-path", shared = true, max_age = "1d" }'),
    "save_time: has no effect": pool('{ by = "url-path", save_time = "1s" }'),
    "name: not used": pool('{ by = "url-path", name = "a" }'),
    'not used with `by = "mqtt"`': pool('{ by = "mqtt", name = "username" }'),
    "regex: only for": pool('{ by = "source-ip", regex = "a" }'),
    "learn: only for": pool('{ by = "app-cookie", name = "a", learn = "id" }'),
    "learn: the `cookie` rule": pool('{ by = "cookie" }, { by = "url-path", learn = "id" }'),
    "joined by dots": pool('{ by = "url-path", learn = "$.jobs[0].id" }'),
    "jwt_claim: only for": pool('{ by = "url-path", jwt_claim = "sub" }'),
    "jwt_claim: the `cookie` rule": pool('{ by = "cookie" }, ' + CLAIM),
    "both `jwt_claim` and `learn`": pool(CLAIM.replace("}", ', learn = "id" }')),
    "the name of a top-level claim": pool(CLAIM.replace("sub", "")),
    "sticky[0] has the same": pool('{ by = "header", name = "Authorization" }, ' + CLAIM),
    "with jwt_claim 'sid'": SPLIT + pool(CLAIM) + pool(CLAIM.replace("sub", "sid"), name="b"),
    "may take too long": pool('{ by = "url-path", regex = "a.{900}b" }'),
    "ignore_case: has no effect": pool('{ by = "cookie", ignore_case = true }'),
    "sticky[1]: is never used": pool('{ by = "url-path" }, ' + PART),
    "sticky[2]: is never used": pool(f'{PART}, {{ by = "url-path", regex = "b" }}, {PART}'),
    "both use the same pins": pool(f"{PART}, {ROOM}"),
    "for url-path in both pools": pool(ROOM) + pool(PART, 'sessions_of = "a"', "b"),
    "found url-path with regex 'a'": SPLIT + pool('{ by = "url-path" }') + pool(PART, name="b"),
    "drain_status: requires `path`": pool("", "health = { drain_status = 404 }"),
    "covers all of `status`": pool("", 'health = { path = "/", drain_status = "200-499" }'),
}


@pytest.mark.parametrize("expected", REFUSED)
def test_a_senseless_combination_is_refused(expected: str) -> None:
    (fault,) = faults_of(MINIMAL + REFUSED[expected])
    assert expected in fault


def test_a_rule_that_hides_a_later_one_gets_a_warning() -> None:
    assert "matches every path" in advice("http", ROOM, COOKIE)[0]
    assert "do not meet" in advice("http", '{ by = "app-cookie", name = "a" }', ROOM)[0]
    assert advice("http", PART, COOKIE) == []


@pytest.mark.parametrize(
    ("options", "source"),
    [
        ('headers.set_request = { x-user = "{client}" }', "set_request"),
        ('auth = { pool = "app", path = "/", fields = ["X-User=Remote-User"] }', "auth.fields"),
    ],
)
def test_a_rule_for_a_header_that_meshlb_adds_gets_a_warning(tmp_path, options, source) -> None:
    rule = '{ by = "header", name = "X-User" }'
    route = f'[[listener.routes]]\npath = "/a"\npool = "a"\n{options}\n'
    other = '[[listener.routes]]\npath = "/b"\npool = "b"\n'
    path = tmp_path / "meshlb.toml"
    path.write_text(MINIMAL + route + other + pool(rule) + pool(rule, name="b"))
    (warning,) = warnings(load(path))
    assert warning.startswith("pool.a.sticky[0]: reads X-User")
    assert source in warning


@pytest.mark.parametrize("name", ["JSESSIONID", "PHPSESSID", "connect.sid", "sessionid"])
def test_a_cookie_rule_with_a_well_known_name_gets_a_warning(name: str) -> None:
    (warning,) = advice("http", f'{{ by = "cookie", name = "{name}" }}')
    assert 'write `by = "app-cookie"`' in warning
    assert advice("http", f'{{ by = "app-cookie", name = "{name}" }}') == []
    assert advice("http", f'{{ by = "cookie", name = "LB{name}" }}') == []


@pytest.mark.parametrize(
    ("options", "is_warned"),
    [
        ('regex = "^/session/[^/]+", learn = "id"', True),
        ('regex = "^(?:/wd/hub)?/session/[^/]+", learn = "id"', True),
        ('regex = "^/session/([^/]+)", learn = "id"', False),
        ('regex = "[0-9a-f]{32}", learn = "id"', False),
        ('regex = "[^/]+$", learn = "id"', False),
        ('regex = "^/session/[^/]+"', False),
    ],
)
def test_a_learning_rule_whose_key_has_a_slash_gets_a_warning(options, is_warned) -> None:
    found = advice("http", f'{{ by = "url-path", {options} }}')
    assert ["has no group" in warning for warning in found] == [True] * is_warned


def test_udp_flows_and_parents_share_no_keys() -> None:
    assert "shared: the UDP flows" in faults_of(UDP + ADDRESS)[0]
    parent = '[[listener.parents]]\npool = "app"\n'
    assert "remove `shared`" in faults_of(FORWARD + ADDRESS + parent)[0]


def test_values_that_an_earlier_release_lacks_are_named() -> None:
    (fault,) = unknown_options("0.10.0", {"cluster": {"mode": "safe"}})
    assert fault.startswith('cluster.mode = "safe": meshlb 0.10.0 does not have this value')


def test_a_max_age_that_an_earlier_release_accepts_only_with_a_ttl_is_named() -> None:
    lifetimes = [{"max_age": "10m"}, {"max_age": "20m"}, {"max_age": "10m", "ttl": "5m"}, {}]
    rules = [{"by": "app-cookie", "name": "sid", **each} for each in lifetimes]
    [fault] = unknown_options("0.10.0", {"pool": {"app": {"sticky": rules}}})
    assert fault.startswith("pool.app.sticky[0].max_age: ")
    assert fault.endswith('add ttl = "10m"')


TCP = 'protocol = "tcp"\npool = "a"'
DEVICE = '{ by = "mqtt", ignore_case = true }'


@pytest.mark.parametrize(
    ("listener", "rules", "expected"),
    [
        (TCP, DEVICE, []),
        ('protocol = "tcp"\nsplit = { a = 1, b = 1 }', DEVICE, []),
        (TCP, f'{{ by = "source-ip" }}, {DEVICE}', ["is never used"]),
        ('pool = "a"', DEVICE, ["finds no key"]),
        ('protocol = "udp"\npool = "a"\nfrom = ["10.0.0.0/8"]', DEVICE, ["not pinned", "no key"]),
        (f'{TCP}\nsni = [{{ names = ["a.test"], pool = "a" }}]', DEVICE, ["not pinned", "no key"]),
    ],
)
def test_a_rule_on_first_bytes_that_no_client_reaches_gets_a_warning(
    tmp_path: Path, listener: str, rules: str, expected: list[str]
) -> None:
    file = tmp_path / "node.toml"
    pools = pool(rules, 'health.protocol = "tcp"') + pool(rules, name="b")
    file.write_text(f'[[listener]]\nname = "a"\nbind = "127.0.0.1:1883"\n{listener}\n{pools}')
    found = [warning for warning in warnings(load(file)) if "pool.a" in warning]
    assert len(found) == len(expected), found
    assert all(part in warning for part, warning in zip(expected, found, strict=True))


IN_HEADER = 'by = "header", name = "Authorization", jwt_claim = "sub"'
IN_QUERY = 'by = "query", name = "access_token", jwt_claim = "sub"'


@pytest.mark.parametrize(
    ("first", "second", "is_warned"),
    [
        (IN_HEADER, IN_QUERY, True),
        (IN_HEADER, IN_QUERY.replace("sub", "tenant"), False),
        (f"{IN_HEADER}, shared = true", f"{IN_QUERY}, shared = true", False),
    ],
)
def test_one_claim_in_two_rules_gets_a_warning(first, second, is_warned) -> None:
    found = advice("http", f"{{ {first} }}, {{ {second} }}")
    assert ["may be at two backends" in warning for warning in found] == [True] * is_warned


@pytest.mark.parametrize(
    ("backends", "failover", "is_warned"),
    [
        ('discover = "dns:brokers.internal:1883"', "false", True),
        ('discover = "srv:_mqtt._tcp.brokers.internal"', "false", True),
        ('discover = "dns:brokers.internal:1883"', "true", False),
        ('backend = [{ name = "s1", address = "broker.internal:1883" }]', "false", False),
    ],
)
def test_no_failover_with_backends_from_dns_gets_a_warning(backends, failover, is_warned) -> None:
    listener = '[[listener]]\nname = "a"\nbind = "127.0.0.1:1883"\nprotocol = "tcp"\npool = "a"\n'
    pool = f'[pool.a]\n{backends}\nsticky = [{{ by = "mqtt", failover = {failover} }}]'
    found = warnings(parse(listener + pool, directory=Path("/")))
    assert ["leaves DNS" in warning for warning in found] == [True] * is_warned


@pytest.mark.parametrize(
    ("rule", "ttl_s"),
    [
        ('by = "app-cookie", name = "sid"', 7_200),
        ('by = "path", name = "sid"', 7_200),
        ('by = "soap", name = "{urn:a}Id"', 7_200),
        ('by = "url-path", learn = "id"', 7_200),
        ('by = "header", name = "Job", learn = "id", max_age = "5m"', 300),
        ('by = "app-cookie", name = "sid", max_age = "10m"', 600),
        ('by = "app-cookie", name = "sid", max_age = "1h"', 3_600),
        ('by = "app-cookie", name = "sid", max_age = "1d"', 7_200),
        ('by = "app-cookie", name = "sid", ttl = "20m"', 1_200),
        ('by = "cookie"', 1_200),
        ('by = "header", name = "User"', 1_200),
        ('by = "source-ip", max_age = "1h"', 1_200),
    ],
)
def test_the_default_ttl_of_an_issued_id_outlasts_the_session_of_its_application(rule, ttl_s):
    settings = parse(MINIMAL + pool(f"{{ {rule} }}"), directory=Path())
    assert settings.pools["a"].sticky[0].ttl_s == ttl_s
