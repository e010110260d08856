from pathlib import Path

from meshlb.cli.setup.starter_config import listener_and_pool
from meshlb.config.loader import parse


def test_the_starter_configuration_is_valid(tmp_path: Path) -> None:
    text = listener_and_pool(
        "127.0.0.1:8080", ["localhost:3000", "[::1]:3001"], pool_lines=['balance = "rendezvous"']
    )
    settings = parse(text, directory=tmp_path)
    (listener,), pool = settings.listeners, settings.pools["app"]
    assert str(listener.bind) == "127.0.0.1:8080"
    assert {each.name: str(each.address) for each in pool.backends} == {
        "s1": "localhost:3000",
        "s2": "[::1]:3001",
    }
    assert pool.balance == "rendezvous"


def test_the_path_of_a_socket_may_have_any_character(tmp_path: Path) -> None:
    address = "unix:/run/caf\xe9/\N{ROCKET}.sock"
    text = listener_and_pool("127.0.0.1:8080", [address])
    assert text.isascii(), "the text would depend on the locale in which it is printed"
    settings = parse(text, directory=tmp_path)
    assert str(settings.pools["app"].backends[0].address) == address
