"""Turns the `backendRefs` of a rule into a pool, or into a split between pools.

The share of an invalid reference gets 500 (`UNAVAILABLE` with gRPC), and that of a Service without
ready pods 503; its sessions move to another Service of the rule. The `appProtocol` of a port may be
`kubernetes.io/h2c`, `kubernetes.io/ws` or `kubernetes.io/wss`.
"""

import hashlib
import json
from collections import Counter
from collections.abc import Mapping
from typing import Final, NamedTuple

from meshlb.config.schema import PoolSettings
from meshlb.config.schema.pool import (
    PersistenceSettings,
    RemotePoolSettings,
    UnresolvedPoolSettings,
)
from meshlb.config.schema.table import shortened
from meshlb.config.values.pool_weights import FixedShares
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.backend_tls import BackendTls, backend_tls
from meshlb.kubernetes.gateway.external_names import fault_of_external_name
from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId, RuleBackends
from meshlb.kubernetes.gateway.persistence import (
    ANNOTATION,
    StickyRules,
    rules_of_annotation,
    rules_of_policies,
    sticky_rules,
)
from meshlb.kubernetes.gateway.rules import backend_headers
from meshlb.kubernetes.gateway.values import UnsupportedError, unexpected
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.objects import Options, RejectedError
from meshlb.model import PoolName

REFERENCES_MAX: Final = 16
REFERENCE_WEIGHT_MAX: Final = 1_000_000
"""The API's own limits for the `backendRefs` of one rule."""

_APP_PROTOCOLS: Final[Mapping[str, Options]] = {
    "kubernetes.io/h2c": {"protocol": "h2"},
    "grpc": {"protocol": "h2"},
    "kubernetes.io/ws": {},
    "kubernetes.io/wss": {"tls": {"verify": False}},
    "https": {"tls": {"verify": False}},
}
"""The options for the `appProtocol` of a port (GEP-1911). Charts name many more, such as `tcp`."""


class _Port(NamedTuple):
    """A port of a Service that a rule may use."""

    service: Name
    known: Object
    number: int
    tls: BackendTls


def backends_of(
    route: ObjectId, manifest: Object, rule_index: int, lookup: Lookup, hosts: HostTranslator
) -> RuleBackends:
    """Return where a rule sends its requests; raise `OSError` if a file cannot be written."""
    rules = manifest["spec"].get("rules")
    where = f"rules[{rule_index}]"
    rule = rules[rule_index] if isinstance(rules, list) and rule_index < len(rules) else {}
    annotations = manifest["annotations"]
    try:
        references = _references(rule, where)
        ports = [_resolve(route, each, lookup, hosts) for each, _ in references]
        valid = [each for each in ports if isinstance(each, _Port)]
        sticky, policies = rules_of_policies(sorted({each.service for each in valid}), lookup)
        if "sessionPersistence" in rule:
            sticky = sticky_rules(rule["sessionPersistence"], f"{where}.sessionPersistence")
        elif ANNOTATION in annotations and references:
            sticky = rules_of_annotation(annotations[ANNOTATION])
    except UnsupportedError as error:
        return RuleBackends({"refuse": 500}, refused=error.fault)
    pools: dict[PoolName, PoolSettings] = {}
    weights = Counter[PoolName]()
    invalid_weight = 0
    unresolved = None
    headers: dict[PoolName, Options] = {}
    for (reference, own), port in zip(references, ports, strict=True):
        found = port if isinstance(port, Fault) else _pool_of(route, port, sticky, hosts)
        weight = reference.get("weight", 1)
        if isinstance(found, Fault):
            invalid_weight = invalid_weight + weight
            unresolved = unresolved or found
        elif weight or sticky:  # With the weight 0, a Service still keeps its sessions.
            name, pools[name] = found
            weights[name] += weight
            if headers.setdefault(name, own) != own:
                advice = f"{where}.backendRefs: expected the same filters for the same Service"
                return RuleBackends({"refuse": 500}, refused=Fault("IncompatibleFilters", advice))
    is_grpc = route.kind == "GRPCRoute"  # Its clients are to see UNAVAILABLE, which is 503.
    if pools and (invalid_weight or not weights.total()):
        name = PoolName(shortened(f"{route.name.namespace}_unresolved{'-grpc' * is_grpc}"))
        pools[name] = RemotePoolSettings() if is_grpc else UnresolvedPoolSettings()
        weights[name], headers[name] = invalid_weight or 1, {}
    target: Options = {"split": FixedShares(weights.items())}
    if len(pools) < 2:
        target = {"pool": next(iter(pools))} if pools else {"refuse": 503 if is_grpc else 500}
    policies += (policy for each in valid for policy in each.tls.policies)
    notes = tuple(
        f"{unknown}: has no effect; the only annotation for routes is {ANNOTATION}"
        for unknown in sorted(annotations.keys() - {ANNOTATION})[:1]
    )
    return RuleBackends(
        target, pools, unresolved, notes=notes, policies=tuple(policies), headers=headers
    )


def _references(rule: object, where: str) -> list[tuple[Object, Options]]:
    """Return the `backendRefs` of a rule, each with its changes to header fields."""
    listed = rule.get("backendRefs", []) if isinstance(rule, dict) else None
    if not isinstance(listed, list) or len(listed) > REFERENCES_MAX:
        raise unexpected(f"{where}.backendRefs", f"at most {REFERENCES_MAX} references", listed)
    found = []
    for number, each in enumerate(listed):
        here = f"{where}.backendRefs[{number}]"
        found.append((each, backend_headers(each, here)))
        if not 0 <= each.get("weight", 1) <= REFERENCE_WEIGHT_MAX:
            raise unexpected(f"{here}.weight", f"0 to {REFERENCE_WEIGHT_MAX}", each["weight"])
    return found


def _resolve(
    route: ObjectId, reference: Object, lookup: Lookup, hosts: HostTranslator
) -> _Port | Fault:
    """Return the port that a reference names. Without a grant, tell nothing about the Service."""
    group = reference.get("group", "")
    kind = reference.get("kind") or "Service"
    if (group, kind) != ("", "Service"):
        found = f"{kind}.{group}" if group else kind
        return Fault("InvalidKind", f"expected a Service as the backend, but found {found}")
    name = Name(reference.get("namespace") or route.name.namespace, reference.get("name", ""))
    if not lookup.permits(route, ObjectId("Service", name)):
        advice = f"allow it with a ReferenceGrant in {name.namespace}"
        return Fault("RefNotPermitted", f"the Service {name} is in another namespace; {advice}")
    if (known := lookup.get("Service", name)) is None:
        return Fault("BackendNotFound", f"there is no Service {name}")
    if fault := fault_of_external_name(route, name, lookup):
        return fault
    number = reference.get("port", 0)
    if all(port != number for _, port in known["ports"]) and not (known["external"] and number > 0):
        listed = ", ".join(str(port) for _, port in known["ports"]) or "none"
        message = f"expected a port of the Service {name} ({listed}), but found {number or 'none'}"
        return Fault("BackendNotFound", message)
    return _Port(name, known, number, backend_tls(name, number, lookup, hosts.files))


def _pool_of(
    route: ObjectId, port: _Port, sticky: StickyRules, hosts: HostTranslator
) -> tuple[PoolName, PoolSettings] | Fault:
    protocol = (port.known.get("app_protocols", {}).get(str(port.number)) or "").lower()
    if protocol.startswith("kubernetes.io/") and protocol not in _APP_PROTOCOLS:
        message = f"meshlb does not speak {protocol}, the appProtocol of the Service {port.service}"
        return Fault("UnsupportedProtocol", message)
    if port.tls.fault:
        return Fault("InvalidBackendTLSPolicy", port.tls.fault)
    options = dict(_APP_PROTOCOLS.get(protocol, {}))
    if port.tls.options:
        options["tls"] = port.tls.options
    if sticky:
        options["sticky"] = [PersistenceSettings.model_validate(each) for each in sticky]
    if route.kind == "GRPCRoute":
        options["protocol"] = "h2"
    try:
        name, pool = hosts.service_pool(port.service, port.known, str(port.number), options)
    except RejectedError as error:
        return Fault("BackendNotFound", f"the Service {port.service} cannot be used: {error}")
    is_foreign = route.name.namespace != port.service.namespace
    if not (sticky or is_foreign or port.tls.options):
        return name, pool
    # Give the pool its own name, so that objects with other options do not share it. Cookies are
    # still sealed with the usual name, so sessions survive a change of these options.
    requested = json.dumps([sticky, bool(port.tls.options)], sort_keys=True)
    digest = hashlib.blake2b(requested.encode(), digest_size=6).hexdigest()
    return PoolName(shortened(f"{name}_{digest}")), pool.model_copy(update={"seals_as": name})
