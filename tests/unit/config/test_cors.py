"""The table `cors` of a route."""

from pathlib import Path

import pytest

from meshlb.config import parse
from meshlb.config.schema.cors import CorsSettings
from meshlb.errors import ConfigError

LISTENER = '[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\n[[listener.routes]]\nrefuse = 404\n'


def cors(origins: str) -> CorsSettings | None:
    settings = parse(f"{LISTENER}cors.origins = [{origins}]", directory=Path())
    return settings.listeners[0].routes[0].cors


def test_an_origin_may_have_a_wildcard_a_port_or_the_scheme_of_an_app() -> None:
    assert cors('"https://*.a.test", "http://[::1]:3000", "capacitor://localhost"') is not None


@pytest.mark.parametrize("origins", ["", '"a.test"', '"https://a.test/"', '"https://a*.test"'])
def test_what_no_browser_sends_as_an_origin_is_refused(origins: str) -> None:
    with pytest.raises(ConfigError, match=r"cors\.origins.*expected"):
        cors(origins)
