"""Each option says what it is and for which protocols, and the checks follow that."""

from typing import get_args

import pytest

from meshlb.config import reference, required_lines
from meshlb.config.schema import ListenerSettings, PoolSettings, RouteSettings
from meshlb.config.schema.declarations import (
    ALL_PROTOCOLS,
    HTTP,
    Role,
    declarations,
    filter_,
    keys_with_role,
    option_for,
    options_in_python,
)
from meshlb.config.schema.pool import StickySettings
from meshlb.config.schema.route import FILTERS


@pytest.mark.parametrize("table", [ListenerSettings, RouteSettings, PoolSettings])
def test_an_option_without_a_declaration_cannot_be_defined(table):
    with pytest.raises(TypeError, match=r"Later\.issuer must be declared with"):

        class Later(table):
            issuer: str = ""


def test_an_option_of_a_route_needs_a_role():
    with pytest.raises(TypeError, match=r"condition\(\), filter_\(\) or action\(\)"):

        class Later(RouteSettings):
            issuer: str | None = option_for(HTTP)


def test_a_new_filter_is_listed_and_does_not_need_python():
    class Later(RouteSettings):
        delay_s: int | None = filter_(alias="delay")

    assert keys_with_role(Role.FILTER, Later) == (*FILTERS, "delay")
    assert not [*options_in_python(Later.model_construct(delay=1))]


def test_declarations_name_only_options_and_protocols_that_exist():
    declared = declarations(RouteSettings)
    assert {key for each in declared.values() for key in each.requires} <= declared.keys()
    assert get_args(ListenerSettings.model_fields["protocol"].annotation) == ALL_PROTOCOLS


@pytest.mark.parametrize(("value", "option"), [(True, "tls.use_request_host"), (False, "")])
def test_an_option_needs_python_unless_it_has_its_default(value, option):
    pool = PoolSettings.model_validate({"tls": {"use_request_host": value}})
    assert next(options_in_python(pool), "") == option


def test_an_option_within_a_list_can_need_python():
    class Later(StickySettings):
        part: int | None = option_for(HTTP, in_python=True)

    rules = (Later.model_construct(), Later.model_construct(part=1))
    assert [*options_in_python(PoolSettings.model_construct(sticky=rules))] == ["sticky.part"]


def test_a_route_that_needs_python_does_not_slow_down_its_listener():
    listener = ListenerSettings.model_construct(routes=(RouteSettings(status_page=True),))
    assert not [*options_in_python(listener)]


@pytest.mark.parametrize(
    ("protocol", "option", "value"),
    [
        ("http", "allow", []),
        ("udp", "proxy_protocol", True),
        ("tcp", "routes", []),
        ("forward", "routes", []),
        ("tcp", "http2", True),
        ("forward", "http2", False),
        ("tcp", "max_head", "1KiB"),
    ],
)
def test_an_option_of_another_protocol_is_refused(protocol, option, value):
    faults = required_lines.faults({"listener": [{"protocol": protocol, option: value}]})
    assert any(each.startswith(f"listener[0].{option}:") for each in faults)


def test_the_reference_shows_the_declarations_of_options_and_of_tables():
    parts = {each.split()[1]: each for each in reference.render().split("\n#")}
    assert "- Kind: action.\n- Protocols: `http`.\n" in parts["`redirect`"]
    assert "- Kind: filter.\n" in parts["`[listener.routes.cors]`"]
    assert "- Protocols: `http`, `forward`.\n" in parts["`max_head`"]
