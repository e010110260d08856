"""Translates `sessionPersistence` (GEP-1619) into sticky rules.

The field has `sessionName` and `cookieConfig` up to version 1.6, and `cookie` or `header` since.
The same settings may also come from `ANNOTATION`, or from an XBackendTrafficPolicy.

Unlike in GEP-1619, rules with the same Service and name share their sessions, and a pod that its
Service no longer selects loses them. Cookies are `HttpOnly`, and `Secure` over TLS, but not
`SameSite=Strict`: a user who returns from a login or a payment at another site would lose the pod.
A policy's `retryConstraint` has no effect.
"""

import json
from collections.abc import Iterable
from typing import Final

from meshlb.config.schema import PoolSettings
from meshlb.config.schema.pool import StickySettings
from meshlb.config.values.kinds import show_duration
from meshlb.core.affinity.issued_session_ids import PLACES
from meshlb.core.affinity.key_kinds import KINDS
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.objects import Fault, Lookup, PolicyFindings
from meshlb.kubernetes.gateway.policies import conflicted, policies_for
from meshlb.kubernetes.gateway.rules import duration_ms
from meshlb.kubernetes.gateway.values import UnsupportedError, fields_of, unexpected
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.objects import Options, fault_of, kind_of
from meshlb.model import StickyBy

FEATURES: Final = (
    "GRPCRouteSessionPersistence",
    "GRPCRouteSessionPersistenceHeader",
    "HTTPRouteSessionPersistence",
    "HTTPRouteSessionPersistenceCookieLifetimeTypePermanent",
)

ANNOTATION: Final = "meshlb.io/session-persistence"

ANNOTATION_CHARACTERS_MAX: Final = 800
"""More than all fields need together, and too few to exhaust the stack of the JSON parser."""

DEFAULT_HEADER: Final = "Meshlb-Session"

_RESERVED_HEADERS: Final = frozenset(
    ("connection", "cookie", "date", "expect", "host", "keep-alive", "location", "set-cookie", "te")
) | {"trailer", "transfer-encoding", "upgrade"}
_RESERVED_PREFIXES: Final = ("content-", "grpc-", "proxy-", "sec-websocket-")
"""Headers that cannot carry a session, because overwriting them would break the message."""

_PARTS: Final = {
    "cookieConfig": ("lifetimeType",),
    "cookie": ("name", "path", "lifetimeType"),
    "header": ("name",),
}

StickyRules = tuple[Options, ...]


def rules_of_policies(
    services: Iterable[Name], lookup: Lookup
) -> tuple[StickyRules, list[PolicyFindings]]:
    """Return the rules of the oldest policy for one of `services`, and what became of each policy.

    The rules apply to all `services`; otherwise all clients would end up at the sticky one.
    """
    found = []
    applied = {}
    for service in services:
        winner = None
        for policy, manifest, _ in policies_for("XBackendTrafficPolicy", service, lookup):
            rules, fault = _of_policy(manifest["spec"])
            if rules and winner:
                found.append(conflicted(policy, manifest, winner))
                continue
            found.append(PolicyFindings(policy, manifest, fault))
            if rules:
                winner, applied[manifest["created"], policy] = policy, rules
    return applied[min(applied)] if applied else (), found


def _of_policy(spec: Object) -> tuple[StickyRules, Fault | None]:
    """Return a policy's rules and fault. An unsupported extra field must not end its sessions."""
    rules: StickyRules = ()
    try:
        if "sessionPersistence" in spec:
            rules = sticky_rules(spec["sessionPersistence"], "spec.sessionPersistence")
        fields_of(spec, "spec", targetRefs=list, sessionPersistence=dict)
    except UnsupportedError as error:
        return rules, Fault("Invalid", str(error))
    return rules, None


def rules_of_annotation(text: str) -> StickyRules:
    """Return the sticky rules for an `ANNOTATION` value: `cookie`, `header`, or JSON."""
    if text.strip().lower() in ("cookie", "header"):
        return sticky_rules({"type": text.strip().capitalize()}, ANNOTATION)
    try:
        asked = json.loads(text) if len(text) <= ANNOTATION_CHARACTERS_MAX else None
    except ValueError:
        asked = None
    if not isinstance(asked, dict):
        raise unexpected(ANNOTATION, "cookie, header, or sessionPersistence as JSON", text)
    return sticky_rules(asked, ANNOTATION)


def sticky_rules(raw: object, where: str) -> StickyRules:
    """Return the rules of a pool for a `sessionPersistence`.

    Raises:
        UnsupportedError: it is invalid, or asks for something that meshlb lacks.
    """
    texts = dict.fromkeys(("type", "sessionName", "absoluteTimeout", "idleTimeout"), str)
    asked = fields_of(raw, where, cookieConfig=dict, cookie=dict, header=dict, **texts)
    carrier = asked.get("type") or ("Header" if "header" in asked else "Cookie")
    if carrier not in ("Cookie", "Header"):
        raise unexpected(f"{where}.type", "Cookie or Header", carrier)
    if (other := "header" if carrier == "Cookie" else "cookie") in asked:
        raise UnsupportedError(f"{where}.{other}", f"does not fit the type {carrier}; remove it")
    own: Options = {}
    for part, names in _PARTS.items():
        own |= fields_of(asked.get(part, {}), f"{where}.{part}", **dict.fromkeys(names, str))
    name = own.get("name") or asked.get("sessionName", "")
    times = _times(asked, where)
    syntax = KINDS[StickyBy.COOKIE].names
    assert syntax is not None
    if name and (fault_of(PoolSettings, "sticky.*.name", name) or not syntax.allow(name)):
        raise unexpected(where, f"as the name {syntax.expected}", name)
    sealed = {"by": "cookie", **times, "outlives_pin": "idleTimeout" not in asked}
    if carrier == "Cookie":
        return (sealed | _cookie(name, own, times, where),)
    name = (name or DEFAULT_HEADER).lower()
    if name in _RESERVED_HEADERS or name.startswith(_RESERVED_PREFIXES):
        raise unexpected(where, "a header without another meaning, such as X-Session", name)
    as_key = {"by": "header", "name": name, **times}  # Clients may also choose their own values.
    if (StickyBy.HEADER, name) in PLACES:  # Its protocol lets only the pod issue it.
        return (as_key,)
    return sealed | {"name": name, "is_in_header": True}, as_key


def _times(asked: Object, where: str) -> Options:
    """Return `max_age` and `ttl`. A timeout of 0 is none, as elsewhere in the API."""
    times: dict[str, float] = {}
    for name, option in (("absoluteTimeout", "max_age"), ("idleTimeout", "ttl")):
        if name in asked and (total_ms := duration_ms(asked[name], f"{where}.{name}")):
            least, most = kind_of(PoolSettings, f"sticky.*.{option}").between
            times[option] = min(max(total_ms // 1_000, least), most)
    if "max_age" in times:
        ttl_s = times.get("ttl", StickySettings.model_fields["ttl_s"].default)
        times["ttl"] = min(ttl_s, times["max_age"])
    return {option: show_duration(seconds) for option, seconds in times.items()}


def _cookie(name: str, asked: Object, times: Options, where: str) -> Options:
    lifetime = asked.get("lifetimeType") or "Session"
    path = asked.get("path") or "/"
    if lifetime not in ("Session", "Permanent"):
        raise unexpected(where, "the lifetimeType Session or Permanent", lifetime)
    if lifetime == "Permanent" and "max_age" not in times:
        raise UnsupportedError(where, "a Permanent cookie needs an absoluteTimeout; add one")
    if fault := fault_of(PoolSettings, "sticky.*.path", path):
        raise UnsupportedError(f"{where}.cookie.path", fault)
    if path != "/" and name.lower().startswith("__host-"):
        raise unexpected(f"{where}.cookie.path", "/, as browsers do for a __Host- cookie", path)
    return {"path": path, "persistent": lifetime == "Permanent", **({"name": name} if name else {})}
