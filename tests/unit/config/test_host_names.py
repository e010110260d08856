"""A host name may be in any alphabet, wherever the configuration has one."""

from pathlib import Path

import pytest

from meshlb.config import Settings, parse, paths
from meshlb.config.faults.wording import show_value
from meshlb.errors import ConfigError

TYPED, SENT = "Bücher.straße.example", "xn--bcher-kva.xn--strae-oqa.example"

ROUTE = ("listener", 0, "routes", 0)
TLS = ("listener", 0, "tls")


@pytest.mark.parametrize(
    ("place", "form"),
    [
        ((*ROUTE, "host"), "*.{}"),
        ((*ROUTE, "redirect"), "https://{}:8443/new"),
        ((*ROUTE, "auth", "host"), "{}:8443"),
        ((*ROUTE, "auth", "sign_in"), "https://{}/?rd={{url}}"),
        ((*TLS, "certificates", 0, "names", 0), "*.{}"),
        ((*TLS, "acme", "names", 0), "{}"),
        ((*TLS, "acme", "directory"), "https://{}/directory"),
        (("listener", 0, "sni", 0, "names", 0), "{}"),
        (("listener", 0, "allow", 0), ".{}:443"),
        (("listener", 0, "parent"), "http://{}:3128"),
        (("pool", "app", "backend", 0, "address"), "{}:80"),
        (("pool", "app", "discover"), "dns:{}:80"),
        (("pool", "app", "discover"), "srv:_http._tcp.{}"),
        (("pool", "app", "health", "host"), "{}"),
        (("pool", "app", "sticky", 0, "domain"), "{}"),
        (("pool", "app", "tls", "server_name"), "{}"),
        (("cluster", "join", 0), "dns:{}:7946"),
        (("kubernetes", "api"), "https://{}:6443"),
        (("kubernetes", "status_addresses", 0), "{}"),
        (("dns", "names", 0), "{}"),
    ],
)
def test_an_option_reads_a_name_as_browsers_send_it(place: paths.OptionPath, form: str) -> None:
    read = paths.at(Settings, place).read
    assert read(form.format(TYPED), Path()) == read(form.format(SENT), Path())


def with_routes(routes: str) -> Settings:
    text = f'[[listener]]\nname = "web"\nbind = "127.0.0.1:80"\nroutes = [{routes}]\n'
    return parse(text, directory=Path())


def test_a_host_in_a_header_field_is_read_in_the_same_way() -> None:
    route = f'{{ header = {{ Origin = "https://{TYPED}", X-Name = "Jürgen" }}, refuse = 403 }}'
    (read,) = with_routes(route).listeners[0].routes
    assert dict(read.header) == {"Origin": f"https://{SENT}", "X-Name": "Jürgen"}
    kind = paths.at(Settings, ("listener", 0, "headers", "set_request"))
    assert dict(kind.read({"Host": TYPED}, Path())) == {"Host": SENT}


def test_both_spellings_are_the_same_host() -> None:
    with pytest.raises(ConfigError, match=r"routes\[1\]: is never used"):
        with_routes(f'{{ host = "{TYPED}", refuse = 403 }}, {{ host = "{SENT}", refuse = 404 }}')


def test_a_label_without_a_form_in_ascii_is_named() -> None:
    with pytest.raises(ConfigError, match=r"host: .* found 'bü\*'; write it .* with `xn--`"):
        with_routes('{ host = "bü*.example", refuse = 403 }')


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("bücher.example", "bücher.example"),
        ("例え.jp", "例え.jp"),
        ("\N{CYRILLIC SMALL LETTER ES}ookie", r"\u0441ookie"),
        ("10\N{NO-BREAK SPACE}s\x1b\n\\", r"10\u00a0s\u001b\n\\"),
    ],
)
def test_a_fault_shows_a_value_as_typed_unless_that_would_hide_the_mistake(
    value: str, shown: str
) -> None:
    assert show_value(value) == f'"{shown}"'
