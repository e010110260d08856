import tomllib
from typing import Any

import pytest

from meshlb.cli.proxy import ListenAddress
from tests.unit.cli.conftest import Invoke, one_line


def printed(invoke: Invoke, *arguments: str) -> dict[str, Any]:
    result = invoke("proxy", *arguments, "--print-config")
    assert result.exit_code == 0, result.stderr
    return tomllib.loads(result.stdout)


@pytest.mark.parametrize(
    ("typed", "address"),
    [
        ("3000", "localhost:3000"),
        (":3000", "localhost:3000"),
        ("localhost:3000", "localhost:3000"),
        ("localhost", "localhost:80"),
        ("http://localhost:3000/", "localhost:3000"),
        ("HTTP://LOCALHOST:3000", "localhost:3000"),
        ("ws://localhost:3000", "localhost:3000"),
        ("http://0.0.0.0:3000", "localhost:3000"),
        ("http://[::]:3000", "localhost:3000"),
        ("[::1]:3000", "[::1]:3000"),
        ("https://shop.example", "shop.example:443"),
        ("unix:/run/app.sock", "unix:/run/app.sock"),
    ],
)
def test_a_server_may_be_typed_in_many_ways(invoke: Invoke, typed: str, address: str) -> None:
    (backend,) = printed(invoke, typed)["pool"]["app"]["backend"]
    assert backend["address"] == address


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        ("http://localhost:3000/app", "without a path"),
        ("http://localhost:3000/?a=b", "without a path"),
        ("http://me:secret@localhost:3000", "without a user name"),
        ("ftp://localhost", "http and https"),
        ("99999", "expected a port"),
        ("0", "port from 1"),
        ("3000,3001", "such as"),
        ("", "such as"),
        ("::1", "such as"),
        ("local host:3000", "such as"),
    ],
)
def test_anything_else_is_refused_with_what_is_expected(
    invoke: Invoke, typed: str, told: str
) -> None:
    result = invoke("proxy", "--print-config", "--", typed)
    assert result.exit_code == 2
    assert told in one_line(result)


@pytest.mark.parametrize(
    ("arguments", "told"),
    [
        (["3000", "localhost:3000"], "named twice"),
        (["http://localhost:3000", "https://localhost:3001"], "must use the same scheme"),
        (["3000", "--port=3000"], "port of a server"),
        (["3000", "--port=99999"], "expected a port"),
        (["3000", "--listen=shop.example:80"], "IP address of this machine"),
        ([], "SERVER"),
    ],
)
def test_conflicting_or_invalid_arguments_are_refused(
    invoke: Invoke, arguments: list[str], told: str
) -> None:
    result = invoke("proxy", *arguments, "--print-config")
    assert result.exit_code == 2
    assert told in one_line(result)


@pytest.mark.parametrize(
    ("listen", "bind"),
    [
        ("--port=9000", "127.0.0.1:9000"),
        ("--listen=:9000", "127.0.0.1:9000"),
        ("--listen=localhost:9000", "127.0.0.1:9000"),
        ("--listen=0.0.0.0:9000", "0.0.0.0:9000"),
        ("--listen=[::1]:9000", "[::1]:9000"),
    ],
)
def test_port_and_listen_set_the_bind_address(invoke: Invoke, listen: str, bind: str) -> None:
    (listener,) = printed(invoke, "3000", listen)["listener"]
    assert listener["bind"] == bind


def test_the_default_port_avoids_the_ports_of_the_servers(invoke: Invoke) -> None:
    (listener,) = printed(invoke, "8080", "8081")["listener"]
    assert int(listener["bind"].rpartition(":")[2]) > 8081


def test_certificates_are_verified_unless_the_server_is_on_this_machine(invoke: Invoke) -> None:
    assert printed(invoke, "https://localhost:3000")["pool"]["app"]["tls"] == {"verify": False}
    elsewhere = printed(invoke, "https://shop.example")
    assert elsewhere["pool"]["app"]["tls"] == {}
    assert elsewhere["listener"][0]["headers"]["set_request"] == {"Host": "shop.example"}


def test_with_rooms_the_path_is_a_shared_key(invoke: Invoke) -> None:
    pool = printed(invoke, "1234", "1235", "--rooms")["pool"]["app"]
    assert pool["sticky"] == [{"by": "url-path", "shared": True, "ttl": "1d"}]
    assert pool["balance"] == "rendezvous"


def test_a_remote_server_gets_its_port_in_the_host_field(invoke: Invoke) -> None:
    (listener,) = printed(invoke, "https://shop.example:8443")["listener"]
    assert listener["headers"]["set_request"] == {"Host": "shop.example:8443"}


@pytest.mark.parametrize(
    ("host", "shown"),
    [("127.0.0.1", "localhost"), ("::", "localhost"), ("127.0.0.2", "127.0.0.2")],
)
def test_the_url_says_localhost_only_if_that_leads_to_the_proxy(host: str, shown: str) -> None:
    assert ListenAddress(host, 8080).url == f"http://{shown}:8080/"
