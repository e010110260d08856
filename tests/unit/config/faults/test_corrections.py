from pathlib import Path

import pytest

from meshlb.config import parse
from tests.unit.config.samples import faults_of


@pytest.mark.parametrize(
    ("text", "correction"),
    [
        ("[node]\nname = 7", 'write name = "7", in quotes'),
        ("[node]\nname = true", 'write name = "true", in quotes'),
        ("[node]\nworkers = '2'", "write workers = 2"),
        ("[node]\non_unusable_store = 'Stop'", 'write on_unusable_store = "stop"'),
        ("[node]\nshutdown_timeout = 10", 'write shutdown_timeout = "10s", in quotes'),
        ("[node]\nshutdown_timeout = '10'", 'write shutdown_timeout = "10s"'),
        ("[node]\nshutdown_timeout = '2 min'", 'write shutdown_timeout = "2m"'),
        ("[admin]\nbind = 7900", "put it in quotes"),
        ("[[listener]]\nbind = ':80'", 'for all IPv4 addresses write bind = "0.0.0.0:80"'),
        ("[[listener]]\nbind = '*:80'", 'for all IPv4 addresses write bind = "0.0.0.0:80"'),
        ("[cluster]\nbind = ['10.0.0.1:7946']", 'write bind = "10.0.0.1:7946"'),
        ("[cluster]\njoin = '10.0.0.1:7946'", 'write join = ["10.0.0.1:7946"]'),
        ("[[listener]]\nhttp2 = 'yes'", "write http2 = true"),
        ("[[listener]]\nmax_head = 32768", 'write max_head = "32KiB", in quotes'),
        ("[[listener]]\nmax_head = '32kb'", 'write max_head = "32KiB"'),
        ("[[listener]]\ntrusted_proxies = ['10.0.0.0/8', 7]", "put it in quotes"),
        ("[pool.app]\nhealth = { fall = '3' }", "write fall = 3"),
        ("[[listener]]\nroutes = [{ max_body = '10M' }]", 'write max_body = "10MiB"'),
        ("[[listener]]\nroutes = [{ max_body = '2 GB' }]", 'write max_body = "2GiB"'),
        ("[[listener]]\nroutes = [{ method = ['post'] }]", 'write "POST"'),
        ("[[listener]]\nroutes = [{ from = ['10.0.0.1/8'] }]", 'write "10.0.0.0/8"'),
        (
            "[[listener]]\ntrusted_proxies = '2001:db8::1/32'",
            'write trusted_proxies = ["2001:db8::/32"]',
        ),
    ],
)
def test_a_value_of_the_wrong_type_gets_a_suggested_correction(text: str, correction: str) -> None:
    assert any(fault.endswith(f"; {correction}") for fault in faults_of(text)), faults_of(text)


def test_nothing_is_proposed_where_no_value_would_do() -> None:
    fault = faults_of("[node]\nworkers = 'many'")[0]
    assert fault.endswith('from 0 to 256, or "auto"')


@pytest.mark.parametrize(
    ("text", "correction"),
    [
        (
            "[pool.app]\nbackend = ['10.0.1.1:80']",
            '[[pool.app.backend]]; write { name = "backend-1", address = "10.0.1.1:80" }',
        ),
        (
            "[pool.app]\nbackend = '10.0.1.1:80'",
            'write backend = [{ name = "backend-1", address = "10.0.1.1:80" }]',
        ),
        ("[pool.app]\nsticky = ['cookie']", 'write { by = "cookie" }'),
        ("[[listener]]\nroutes = ['shop.example']", "expected a table, [[listener.routes]]"),
        (
            "[pool]\nsticky = []",
            "expected a table with a name, [pool.NAME], with `sticky` inside it",
        ),
    ],
)
def test_a_string_in_place_of_a_table_gets_the_table_as_a_correction(
    text: str, correction: str
) -> None:
    assert any(fault.endswith(correction) for fault in faults_of(text)), faults_of(text)


def test_a_list_of_backends_can_be_written_as_its_fault_says() -> None:
    listener = "[[listener]]\nname = 'web'\nbind = '127.0.0.1:80'\npool = 'app'\n"
    (fault,) = faults_of(f"{listener}[pool.app]\nbackend = ['10.0.1.1:80']")
    advised = fault.partition("; write ")[2]
    parse(f"{listener}[pool.app]\nbackend = [{advised}]", directory=Path("/nowhere"))


def test_a_table_of_the_wrong_shape_is_one_fault_without_missing_options() -> None:
    (fault,) = faults_of("[listener]\nname = 'web'\nbind = '127.0.0.1:80'")
    assert fault == "listener = a table: expected a list of tables, [[listener]]"


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("name = lb-1", 'strings need quotes: name = "…"'),
        ("interval = 2s # often", 'strings need quotes: interval = "…"'),
        ("persistent = True", "write persistent = true, in lower case"),
        ("name = “lb”", "(left double quotation mark); retype it in ASCII"),
        ("name\u00a0= 'lb'", "(no-break space); retype it in ASCII"),
        ('name = "lb', "the closing quote is missing"),
        ("name = 'a'\nname = 'b'", "`name` is already set"),
        ("keys = []\nkeys = [\n'c2VjcmV0cw==']", "; this key or table is already set"),
    ],
)
def test_a_text_that_is_no_toml_is_told_what_to_write(line: str, hint: str) -> None:
    fault, *_ = faults_of(f"[node]\r\n{line}\n")
    assert fault.startswith(f"line {2 + line.count(chr(10))}: not valid TOML: ")
    assert fault.endswith(hint)


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("---\nkind: Ingress\n", 1),
        ('{\n  "node": {}\n}\n', 1),
        ("# Production\n\nglobal\n  maxconn 100\n", 3),
        ("server {\n  listen 80;\n}\n", 1),
    ],
)
def test_a_mistake_before_the_first_table_points_to_the_import(text: str, line: int) -> None:
    (fault,) = faults_of(text)
    assert fault.startswith(f"line {line}: not valid TOML: ")
    assert fault.endswith("convert it with `meshlb import FILE`")


def test_a_mistake_at_the_end_of_the_text_has_its_line() -> None:
    (fault,) = faults_of("[node]\r\nname = 'a'\r\nzone = [")
    assert fault == "line 3: not valid TOML: Invalid value at column 9"


def test_a_secret_without_quotes_is_not_repeated() -> None:
    (fault,) = faults_of("[cluster]\nsecret = c2VjcmV0LXNlY3JldC1zZWNyZXQ=\n")
    assert "c2Vj" not in fault
