"""Translates `sessionPersistence` (GEP-1619) into the `sticky` rules of a pool.

Up to version 1.6 of the Gateway API, that field has `sessionName` and `cookieConfig`; later it has
`cookie` or `header`. The same settings may also come from the route's annotation `ANNOTATION`, or
from an XBackendTrafficPolicy.

meshlb deviates from GEP-1619 in these ways:

- Rules with the same Service and session name share their sessions.
- A pod loses its sessions when its Service no longer selects it.
- Cookies are `HttpOnly`, and `Secure` over TLS, but not `SameSite=Strict`: a user who returns from
  a login or a payment at another site would lose the pod.
- A policy's `retryConstraint` has no effect.
"""

import json
from collections.abc import Iterable
from typing import Final

from meshlb.config.schema import PoolSettings
from meshlb.config.schema.pool import StickySettings
from meshlb.config.values.kinds import show_duration
from meshlb.core.affinity.keys.key_kinds import KINDS
from meshlb.core.affinity.learning.issued_session_ids import ID_SOURCES
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault, Lookup, PolicyFindings
from meshlb.kubernetes.gateway.policies import conflict_findings, policies_for
from meshlb.kubernetes.gateway.rules import duration_ms
from meshlb.kubernetes.gateway.values import UnsupportedError, unexpected_value, validate_fields
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.objects import Options, option_kind, schema_error
from meshlb.model import StickyBy

FEATURES: Final = (
    "GRPCRouteSessionPersistence",
    "GRPCRouteSessionPersistenceHeader",
    "HTTPRouteSessionPersistence",
    "HTTPRouteSessionPersistenceCookieLifetimeTypePermanent",
)
"""The supported features of session persistence, as the status of a GatewayClass names them."""

ANNOTATION: Final = "meshlb.io/session-persistence"
"""The annotation of a route that gives session persistence to its rules that have none."""

ANNOTATION_CHARACTERS_MAX: Final = 800
"""The longest annotation: enough for all fields, too short to overflow the JSON parser's stack."""

DEFAULT_HEADER: Final = "Meshlb-Session"

_RESERVED_HEADERS: Final = frozenset(
    ("connection", "cookie", "date", "expect", "host", "keep-alive", "location", "set-cookie", "te")
) | {"trailer", "transfer-encoding", "upgrade"}
_RESERVED_PREFIXES: Final = ("content-", "grpc-", "proxy-", "sec-websocket-")
"""Headers that cannot carry a session, because overwriting them would break the message."""

_NESTED_FIELDS: Final = {
    "cookieConfig": ("lifetimeType",),
    "cookie": ("name", "path", "lifetimeType"),
    "header": ("name",),
}
"""The objects that may be nested in `sessionPersistence`, each with the fields that it may have."""

StickyRules = tuple[Options, ...]


def rules_of_policies(
    services: Iterable[Name], lookup: Lookup
) -> tuple[StickyRules, list[PolicyFindings]]:
    """Return the sticky rules that XBackendTrafficPolicies ask for, and each policy's findings.

    The rules are those of the oldest policy for any of `services`. They apply to all `services`;
    otherwise all clients would end up at the one sticky Service.
    """
    findings = []
    rules_by_age = {}
    for service in services:
        winner = None  # The oldest policy of this Service that has sticky rules.
        for policy, manifest, _ in policies_for("XBackendTrafficPolicy", service, lookup):
            rules, fault = _translate_policy(manifest["spec"])
            if rules and winner:
                findings.append(conflict_findings(policy, manifest, winner))
                continue
            findings.append(PolicyFindings(policy, manifest, fault))
            if rules:
                winner = policy
                rules_by_age[manifest["created"], policy] = rules

    oldest_rules = rules_by_age[min(rules_by_age)] if rules_by_age else ()
    return oldest_rules, findings


def _translate_policy(spec: Object) -> tuple[StickyRules, Fault | None]:
    """Return a policy's sticky rules, and its fault if it has one.

    The rules are read first, and are returned even if the policy also has an unsupported field.
    Otherwise adding such a field would end the sessions.
    """
    rules: StickyRules = ()
    try:
        if "sessionPersistence" in spec:
            rules = sticky_rules(spec["sessionPersistence"], "spec.sessionPersistence")
        validate_fields(spec, "spec", targetRefs=list, sessionPersistence=dict)
    except UnsupportedError as error:
        return rules, Fault("Invalid", str(error))
    return rules, None


def rules_of_annotation(text: str) -> StickyRules:
    """Return the sticky rules for an `ANNOTATION` value: `cookie`, `header`, or JSON."""
    if text.strip().lower() in ("cookie", "header"):
        return sticky_rules({"type": text.strip().capitalize()}, ANNOTATION)
    try:
        persistence = json.loads(text) if len(text) <= ANNOTATION_CHARACTERS_MAX else None
    except ValueError:
        persistence = None
    if not isinstance(persistence, dict):
        raise unexpected_value(ANNOTATION, "cookie, header, or sessionPersistence as JSON", text)
    return sticky_rules(persistence, ANNOTATION)


def sticky_rules(raw: object, field_path: str) -> StickyRules:
    """Return the `sticky` rules of a pool for a `sessionPersistence`.

    Raises:
        UnsupportedError: the value is invalid, or asks for something that meshlb does not support.
    """
    text_fields = dict.fromkeys(("type", "sessionName", "absoluteTimeout", "idleTimeout"), str)
    persistence = validate_fields(
        raw, field_path, cookieConfig=dict, cookie=dict, header=dict, **text_fields
    )
    session_type = persistence.get("type") or ("Header" if "header" in persistence else "Cookie")
    if session_type not in ("Cookie", "Header"):
        raise unexpected_value(f"{field_path}.type", "Cookie or Header", session_type)
    wrong_field = "header" if session_type == "Cookie" else "cookie"
    if wrong_field in persistence:
        raise UnsupportedError(
            f"{field_path}.{wrong_field}", f"does not fit the type {session_type}; remove it"
        )

    # Flatten the nested objects, so that the old and the new form of the API are read alike.
    nested: Options = {}
    for key, fields in _NESTED_FIELDS.items():
        nested |= validate_fields(
            persistence.get(key, {}), f"{field_path}.{key}", **dict.fromkeys(fields, str)
        )
    name = nested.get("name") or persistence.get("sessionName", "")
    timeouts = _timeout_options(persistence, field_path)
    # This is the syntax of a cookie's name; it applies to the name of a header here too.
    name_syntax = KINDS[StickyBy.COOKIE].name_syntax
    assert name_syntax is not None
    if name and (
        schema_error(PoolSettings, "sticky.*.name", name) or not name_syntax.is_valid(name)
    ):
        raise unexpected_value(field_path, f"as the name {name_syntax.expected}", name)

    # meshlb issues the cookie. Without an idle timeout, that cookie restores its session even
    # after the session's entry in the stick table (its pin) has expired.
    cookie_rule = {"by": "cookie", **timeouts, "outlives_pin": "idleTimeout" not in persistence}
    if session_type == "Cookie":
        return (cookie_rule | _cookie_options(name, nested, timeouts, field_path),)

    name = (name or DEFAULT_HEADER).lower()
    if name in _RESERVED_HEADERS or name.startswith(_RESERVED_PREFIXES):
        raise unexpected_value(
            field_path, "a header without another meaning, such as X-Session", name
        )
    header_rule = {"by": "header", "name": name, **timeouts}
    if (StickyBy.HEADER, name) in ID_SOURCES:
        # This is the session id of the Model Context Protocol, which only the pod may issue.
        return (header_rule,)
    # The first rule sends the cookie's value in the header. The second one is for clients that
    # choose their own values.
    return cookie_rule | {"name": name, "is_in_header": True}, header_rule


def _timeout_options(persistence: Object, field_path: str) -> Options:
    """Return the options `max_age` and `ttl` for `absoluteTimeout` and `idleTimeout`.

    A timeout of 0 means none, as elsewhere in the Gateway API. Other values are clamped to the
    range that meshlb allows.
    """
    timeouts_s: dict[str, float] = {}
    for name, option in (("absoluteTimeout", "max_age"), ("idleTimeout", "ttl")):
        if name in persistence and (
            total_ms := duration_ms(persistence[name], f"{field_path}.{name}")
        ):
            min_s, max_s = option_kind(PoolSettings, f"sticky.*.{option}").value_range
            timeouts_s[option] = min(max(total_ms // 1_000, min_s), max_s)
    if "max_age" in timeouts_s:
        ttl_s = timeouts_s.get("ttl", StickySettings.model_fields["ttl_s"].default)
        timeouts_s["ttl"] = min(ttl_s, timeouts_s["max_age"])
    return {option: show_duration(seconds) for option, seconds in timeouts_s.items()}


def _cookie_options(
    name: str, cookie_config: Object, timeouts: Options, field_path: str
) -> Options:
    """Return the name, path and lifetime of the session cookie, as options of a sticky rule."""
    lifetime = cookie_config.get("lifetimeType") or "Session"
    path = cookie_config.get("path") or "/"
    if lifetime not in ("Session", "Permanent"):
        raise unexpected_value(field_path, "the lifetimeType Session or Permanent", lifetime)
    if lifetime == "Permanent" and "max_age" not in timeouts:
        raise UnsupportedError(field_path, "a Permanent cookie needs an absoluteTimeout; add one")
    if fault := schema_error(PoolSettings, "sticky.*.path", path):
        raise UnsupportedError(f"{field_path}.cookie.path", fault)
    if path != "/" and name.lower().startswith("__host-"):
        raise unexpected_value(
            f"{field_path}.cookie.path", "/, as browsers do for a __Host- cookie", path
        )
    return {"path": path, "persistent": lifetime == "Permanent", **({"name": name} if name else {})}
