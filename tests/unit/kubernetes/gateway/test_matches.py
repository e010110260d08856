"""The requests that a match selects, and its precedence."""

import pytest

from meshlb.kubernetes.gateway.matches import Match, translate_match
from meshlb.kubernetes.translation.locations import matches


def path_match(kind: str, value: str) -> Match:
    return translate_match({"path": {"type": kind, "value": value}}, "match", is_grpc=False)


def grpc_match(service: str, method: str, kind: str = "RegularExpression") -> Match:
    raw = {"method": {"type": kind, "service": service, "method": method}}
    return translate_match(raw, "match", is_grpc=True)


@pytest.mark.parametrize(
    "expression",
    [
        "/admin/(?!open).*",
        "^/admin/(u)\\1?sers",
        "/a/(?!open).*|/admin/.*",
        "(?i)/ADMIN/(?!open).*",
        ".*(?<!open)/users",
        "/admins?/(?=u).*",
    ],
)
def test_an_unsupported_expression_keeps_its_requests_and_its_precedence(expression: str) -> None:
    match = path_match("RegularExpression", expression)
    assert match.fault
    assert match.path_options == {"path": "/"} or matches(match.path_options, "/admin/users")
    assert path_match("Exact", "/admin/users").precedence < match.precedence
    assert match.precedence < path_match("RegularExpression", "/.*").precedence
    assert match.precedence < path_match("PathPrefix", "/admin/users").precedence


@pytest.mark.parametrize(("service", "method"), [("Shop", "(?!Get).*"), ("(?!X)Shop", "List")])
def test_an_unsupported_grpc_expression_keeps_its_precedence(service: str, method: str) -> None:
    match = grpc_match(service, method)
    assert match.fault
    assert match.precedence < grpc_match("Shop", "", "Exact").precedence


@pytest.mark.parametrize(
    "method",
    [
        "Get|List",
        "^Get$|^List$",
        "^(Get|List)$",
        "(^Get$)|(?:^List$)",
        "(?i)^get$|^list$",
        r"\AGet\z|\AList\z",
        r"^Get\$?$|[^$^G]ist$",
    ],
)
def test_anchors_in_a_grpc_expression_stand_for_the_ends_of_the_name(method: str) -> None:
    match = grpc_match("^Shop$|^Store$", method)
    calls = "/Shop/Get", "/Store/List", "/Shop/Other", "/Shop/GetAll", "/Shops/Get"
    assert not match.fault
    assert [call for call in calls if matches(match.path_options, call)] == [*calls[:2]]


@pytest.mark.parametrize("method", ["x?^Get", "Get$x?", "x*(^Get|List)"])
def test_an_anchor_within_a_grpc_name_is_unsupported(method: str) -> None:
    assert "anchors only at the ends" in str(grpc_match("Shop", method).fault)
