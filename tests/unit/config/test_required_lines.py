"""A file that would leave a door open is refused, and the error has the line that mends it."""

import re
from pathlib import Path

import pytest

from meshlb.config import parse
from tests.unit.config.samples import MINIMAL, faults_of

LOGIN = 'routes = [{ pool = "app", auth = { pool = "app", path = "/verify" } }]'


def with_listener(lines: str) -> str:
    return MINIMAL.replace('pool = "app"', f'pool = "app"\n{lines}', 1)


@pytest.mark.parametrize(
    "lines",
    [
        "proxy_protocol = true",
        'proxy_protocol = true\nprotocol = "tcp"',
        f'trusted_proxies = ["10.0.0.1"]\n{LOGIN}',
    ],
)
@pytest.mark.parametrize("mark", ["", "#0.11: "])
def test_each_line_that_the_error_offers_makes_the_file_valid(lines: str, mark: str) -> None:
    (fault,) = faults_of(with_listener(lines))
    offered = re.findall(r"`(\w+ = [^`]*)`", fault)
    assert len(offered) == 2, fault
    for line in offered:
        parse(with_listener(f"{lines}\n{mark}{line}"), directory=Path())


def test_an_empty_list_names_no_sender() -> None:
    assert faults_of(with_listener("proxy_protocol = true\nproxy_protocol_from = []"))


@pytest.mark.parametrize("lines", [LOGIN, 'trusted_proxies = ["10.0.0.1"]'])
def test_a_login_or_a_proxy_alone_needs_no_host(lines: str) -> None:
    assert parse(with_listener(lines), directory=Path()).listeners[0].login_host is None


def test_a_login_service_needs_a_path_and_the_error_does_not_suggest_the_root() -> None:
    (fault,) = faults_of(with_listener(LOGIN.replace(', path = "/verify"', "")))
    assert "routes[0].auth: has no `path`" in fault
    assert '"/"' not in fault


@pytest.mark.parametrize("option", ["unless", "also"])
@pytest.mark.parametrize(
    "table",
    [
        "{}",
        "{ method = [] }",
        '{ path = "/a", method = [] }',
        "{ exact = true }",
        "{ header = {} }",
        "{ cookie_regex = {} }",
        '{ path_regex = "" }',
        '{ host = "" }',
    ],
)
def test_an_empty_condition_is_refused(option: str, table: str) -> None:
    route = f'routes = [{{ refuse = 403, {option} = [{{ path = "/b" }}, {table}] }}]'
    (fault,) = faults_of(with_listener(route))
    assert f"routes[0].{option}[1]" in fault


@pytest.mark.parametrize("option", ["unless", "also"])
@pytest.mark.parametrize("table", ["{}", "{ method = [] }", "{ not_from = [] }", "{ to = [] }"])
def test_an_empty_condition_of_an_access_rule_is_refused(option: str, table: str) -> None:
    rule = f'{{ deny = ["a.test:*"], {option} = [{{ not_from = ["10.0.0.1"] }}, {table}] }}'
    proxy = f'name = "out"\nbind = "127.0.0.1:3128"\nprotocol = "forward"\naccess = [{rule}]'
    (fault,) = faults_of(f"{MINIMAL}\n[[listener]]\n{proxy}")
    assert f"access[0].{option}[1]" in fault
