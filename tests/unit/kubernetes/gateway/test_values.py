"""Whatever a rule has, it becomes valid routes, or is refused with the name of its field."""

import pytest

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.route import RETRIES_MAX
from meshlb.kubernetes.gateway.filters import CORS_AGE_S_MAX
from meshlb.kubernetes.gateway.rules import translate_rules
from meshlb.kubernetes.gateway.values import unexpected_value

VALUES = [{"type": "RegularExpression", "name": "a", "value": "b"}, {"name": "c", "value": "d"}]
URL = {"hostname": "a", "path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/b"}}
REWRITE = {"type": "URLRewrite", "urlRewrite": URL}
REDIRECT = {
    "type": "RequestRedirect",
    "requestRedirect": URL | {"scheme": "https", "port": 1, "statusCode": 301},
}
ODD = (
    *(None, True, -1, 1 << 40, [], [[]], {}, {"new": 1}),
    *("", "*", "/*", "//", "(", "\\Q", "é\r\n", "\ud800", "/{1}", "RegularExpression"),
    *("/" + "a" * 1023, "/" + "*" * 1023, "." * 4096),
)


def editing(**edits):
    return {"type": "RequestHeaderModifier", "requestHeaderModifier": edits}


WHOLE = {
    "matches": [
        {"path": {"type": "PathPrefix", "value": "/a"}, "method": "GET", "queryParams": VALUES}
    ],
    "filters": [
        REWRITE,
        editing(set=VALUES[1:], remove=["e"]),
        {"type": "CORS", "cors": {"allowOrigins": ["*"], "allowMethods": ["PUT"], "maxAge": 10**9}},
    ],
    "backendRefs": [{"name": "app", "port": 80}],
    "timeouts": {"request": "1h1m500ms", "backendRequest": "0s"},
    "retry": {"codes": [503], "attempts": 99, "backoff": "100ms"},
}
CALL = {
    "matches": [{"method": {"type": "Exact", "service": "a", "method": "b"}, "headers": VALUES}]
}


def translated(raw, *, is_grpc=False):
    (rule,) = translate_rules({"rules": [raw]}, is_grpc=is_grpc)
    routes = rule.routes({"pool": "app"}, scheme="http", port=80)
    return rule.fault, [RouteSettings.model_validate(options) for _, options in routes]


def damaged(value):
    """Yield `value` with each of its parts missing, and replaced by each odd value."""
    yield from ODD
    if isinstance(value, dict):
        for key, part in value.items():
            yield {other: each for other, each in value.items() if other != key}
            yield from (value | {key: each} for each in damaged(part))
    elif isinstance(value, list):
        for at, part in enumerate(value):
            yield from ([*value[:at], each, *value[at + 1 :]] for each in damaged(part))


def test_a_long_value_is_shortened_in_a_message():
    assert len(unexpected_value("path", "a path", "a" * 4096).fault.message) < 200


def test_times_are_converted_and_excessive_numbers_are_lowered():
    _, (route, _) = translated(WHOLE)
    assert (route.timeout_s, route.try_timeout_s, route.retry_backoff_s) == (3660.5, 0, 0.1)
    assert (route.retry_on, route.retries) == ((503,), RETRIES_MAX)
    assert route.cors.max_age_s == CORS_AGE_S_MAX


@pytest.mark.parametrize("whole", [WHOLE, CALL, {"filters": [REDIRECT]}])
def test_any_damage_leaves_valid_routes(whole):
    for raw in damaged(whole):
        fault, routes = translated(raw, is_grpc=whole is CALL)
        assert {route.refuse for route in routes} == {500 if fault else None}, raw


@pytest.mark.parametrize(
    ("raw", "words"),
    [
        ({"filters": [{"type": "RequestMirror"}]}, "found 'RequestMirror'"),
        ({"filters": [{"type": "ExtensionRef"}]}, "found 'ExtensionRef'"),
        ({"filters": [REWRITE, REDIRECT]}, "filters[1]: RequestRedirect repeats or contradicts"),
        ({"filters": [REWRITE], "matches": [{"path": {"type": "Exact"}}]}, "type PathPrefix"),
        ({"filters": [editing(set=[{"name": "a", "value": "{cert_sha1}"}])]}, "placeholders"),
        ({"filters": [editing(set=[{"name": "Content-Length", "value": "1"}])]}, "cannot be set"),
        ({"filters": [editing(add=[{"name": "host", "value": "a"}])]}, "only one `Host`"),
        ({"filters": [editing(remove=["Host"])]}, "cannot be removed"),
        ({"backendRefs": [{"filters": [REWRITE]}]}, "backendRefs[0].filters"),
        ({"timeouts": {"request": "1.5s"}}, "timeouts.request: expected a duration"),
        ({"authorization": {}}, "rules[0].authorization: meshlb does not support it"),
    ],
)
def test_a_refusal_names_its_cause(raw, words):
    fault, (route,) = translated(raw)
    assert words in fault.message
    assert (route.refuse, route.pool) == (500, None)
