"""Turns the `backendRefs` of a rule into a pool, or into a weighted split between pools.

The share of requests that would go to an invalid reference is answered with 500 (`UNAVAILABLE` with
gRPC). The share of a Service without ready pods is answered with 503, and its sticky sessions move
to another Service of the rule.

The `appProtocol` of a port may be `kubernetes.io/h2c`, `kubernetes.io/ws` or `kubernetes.io/wss`.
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
from meshlb.config.schema.table import shorten_to_label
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
from meshlb.kubernetes.gateway.rules import backend_header_edits
from meshlb.kubernetes.gateway.values import UnsupportedError, unexpected_value
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.pool_names import with_related
from meshlb.kubernetes.translation.objects import Options, RejectedError
from meshlb.model import PoolName, StickyBy

REFERENCES_MAX: Final = 16
REFERENCE_WEIGHT_MAX: Final = 1_000_000
"""The Gateway API's own limits on the number and the weights of a rule's `backendRefs`."""

_APP_PROTOCOLS: Final[Mapping[str, Options]] = {
    "kubernetes.io/h2c": {"protocol": "h2"},
    "grpc": {"protocol": "h2"},
    "kubernetes.io/ws": {},
    "kubernetes.io/wss": {"tls": {"verify": False}},
    "https": {"tls": {"verify": False}},
}
"""The pool options for each `appProtocol` of a port (GEP-1911).

Helm charts use many other values, such as `tcp`. These are ignored, except that an unknown value
which begins with `kubernetes.io/` makes the reference invalid.
"""


class _ServicePort(NamedTuple):
    """A port of a Service that a rule may use, with the Service's name and trimmed object."""

    service: Name
    service_object: Object
    number: int
    tls: BackendTls


def backends_of(
    route: ObjectId, manifest: Object, rule_index: int, lookup: Lookup, translator: HostTranslator
) -> RuleBackends:
    """Return where a rule sends its requests.

    Args:
        manifest: the route's Kubernetes object, trimmed to the fields that meshlb reads.
        lookup: reads other objects, and records them as dependencies of this translation.
        translator: makes the pools for Services, and writes CA certificates to files.

    Raises:
        OSError: a file with CA certificates cannot be written.
    """
    rules = manifest["spec"].get("rules")
    rule_path = f"rules[{rule_index}]"
    rule = rules[rule_index] if isinstance(rules, list) and rule_index < len(rules) else {}
    annotations = manifest["annotations"]
    try:
        references = _backend_references(rule, rule_path)
        resolved = [
            _resolve_reference(route, reference, lookup, translator) for reference, _ in references
        ]
        valid_ports = [port for port in resolved if isinstance(port, _ServicePort)]
        # Session persistence comes from the rule, or else the annotation, or else a policy.
        sticky, policies = rules_of_policies(sorted({port.service for port in valid_ports}), lookup)
        if "sessionPersistence" in rule:
            sticky = sticky_rules(rule["sessionPersistence"], f"{rule_path}.sessionPersistence")
        elif ANNOTATION in annotations and references:
            sticky = rules_of_annotation(annotations[ANNOTATION])
    except UnsupportedError as error:
        return RuleBackends({"refuse": 500}, refusal=error.fault)

    pools: dict[PoolName, PoolSettings] = {}
    weights = Counter[PoolName]()
    invalid_weight = 0
    first_fault = None
    edits_by_pool: dict[PoolName, Options] = {}
    for (reference, header_edits), port in zip(references, resolved, strict=True):
        pool_or_fault = (
            port if isinstance(port, Fault) else _pool_of(route, port, sticky, translator)
        )
        weight = reference.get("weight", 1)
        if isinstance(pool_or_fault, Fault):
            invalid_weight = invalid_weight + weight
            first_fault = first_fault or pool_or_fault
        elif weight or sticky:  # With the weight 0, a Service still keeps its sessions.
            name, pool = pool_or_fault
            pools[name] = pool
            weights[name] += weight
            # References to the same port share a pool, which can have only one set of edits.
            if edits_by_pool.setdefault(name, header_edits) != header_edits:
                advice = f"{rule_path}.backendRefs: expected the same filters for the same Service"
                return RuleBackends({"refuse": 500}, refusal=Fault("IncompatibleFilters", advice))

    # A pool without backends takes the share of the invalid references, or all new sessions if
    # every weight is 0. It answers 500, but 503 for gRPC, which its clients see as UNAVAILABLE.
    is_grpc = route.kind == "GRPCRoute"
    if pools and (invalid_weight or not weights.total()):
        suffix = "-grpc" if is_grpc else ""
        name = PoolName(shorten_to_label(f"{route.name.namespace}_unresolved{suffix}"))
        pools[name] = RemotePoolSettings() if is_grpc else UnresolvedPoolSettings()
        weights[name] = invalid_weight or 1
        edits_by_pool[name] = {}

    # With `FixedShares`, a pool keeps its share of the requests even if it has no backends.
    target: Options = {"split": FixedShares(weights.items())}
    if not pools:
        target = {"refuse": 503 if is_grpc else 500}
    elif len(pools) < 2:
        target = {"pool": next(iter(pools))}

    policies += (policy for valid_port in valid_ports for policy in valid_port.tls.policies)
    notes = tuple(
        f"{unknown}: has no effect; the only annotation for routes is {ANNOTATION}"
        for unknown in sorted(annotations.keys() - {ANNOTATION})[:1]
    )
    return RuleBackends(
        target, pools, first_fault, notes=notes, policies=tuple(policies), headers=edits_by_pool
    )


def _backend_references(rule: object, rule_path: str) -> list[tuple[Object, Options]]:
    """Validate the `backendRefs` of a rule, and return each with its header edits."""
    entries = rule.get("backendRefs", []) if isinstance(rule, dict) else None
    if not isinstance(entries, list) or len(entries) > REFERENCES_MAX:
        raise unexpected_value(
            f"{rule_path}.backendRefs", f"at most {REFERENCES_MAX} references", entries
        )
    references = []
    for index, reference in enumerate(entries):
        reference_path = f"{rule_path}.backendRefs[{index}]"
        references.append((reference, backend_header_edits(reference, reference_path)))
        if not 0 <= reference.get("weight", 1) <= REFERENCE_WEIGHT_MAX:
            raise unexpected_value(
                f"{reference_path}.weight", f"0 to {REFERENCE_WEIGHT_MAX}", reference["weight"]
            )
    return references


def _resolve_reference(
    route: ObjectId, reference: Object, lookup: Lookup, translator: HostTranslator
) -> _ServicePort | Fault:
    """Return the Service's port that an entry in `backendRefs` names, or why it is invalid."""
    group = reference.get("group", "")
    kind = reference.get("kind") or "Service"
    if (group, kind) != ("", "Service"):
        full_kind = f"{kind}.{group}" if group else kind
        return Fault("InvalidKind", f"expected a Service as the backend, but found {full_kind}")

    name = Name(reference.get("namespace") or route.name.namespace, reference.get("name", ""))
    # Check the grant first, so that a route without one learns nothing about the Service.
    if not lookup.permits_reference(route, ObjectId("Service", name)):
        advice = f"allow it with a ReferenceGrant in {name.namespace}"
        return Fault("RefNotPermitted", f"the Service {name} is in another namespace; {advice}")
    if (service := lookup.get("Service", name)) is None:
        return Fault("BackendNotFound", f"there is no Service {name}")
    if fault := fault_of_external_name(route, name, lookup):
        return fault

    port_number = reference.get("port", 0)
    is_undeclared = all(port != port_number for _, port in service["ports"])
    # An ExternalName Service need not declare its ports.
    if is_undeclared and not (service["external"] and port_number > 0):
        declared_ports = ", ".join(str(port) for _, port in service["ports"]) or "none"
        message = (
            f"expected a port of the Service {name} ({declared_ports}),"
            f" but found {port_number or 'none'}"
        )
        return Fault("BackendNotFound", message)
    # The last field has the TLS settings that BackendTLSPolicies give this port.
    return _ServicePort(
        name, service, port_number, backend_tls(name, port_number, lookup, translator.files)
    )


def _pool_of(
    route: ObjectId, port: _ServicePort, sticky: StickyRules, translator: HostTranslator
) -> tuple[PoolName, PoolSettings] | Fault:
    """Return the name and settings of the pool for a Service's port, or why it is unusable."""
    protocol = (port.service_object.get("app_protocols", {}).get(str(port.number)) or "").lower()
    if protocol.startswith("kubernetes.io/") and protocol not in _APP_PROTOCOLS:
        message = f"meshlb does not speak {protocol}, the appProtocol of the Service {port.service}"
        return Fault("UnsupportedProtocol", message)
    if port.tls.fault:
        return Fault("InvalidBackendTLSPolicy", port.tls.fault)

    options = dict(_APP_PROTOCOLS.get(protocol, {}))
    if port.tls.options:
        options["tls"] = port.tls.options
    if sticky:
        options["sticky"] = [
            PersistenceSettings.model_validate(sticky_rule) for sticky_rule in sticky
        ]
    if route.kind == "GRPCRoute":
        options["protocol"] = "h2"
    try:
        name, pool = translator.service_pool(
            port.service, port.service_object, str(port.number), options
        )
    except RejectedError as error:
        return Fault("BackendNotFound", f"the Service {port.service} cannot be used: {error}")

    is_cross_namespace = route.name.namespace != port.service.namespace
    if not (sticky or is_cross_namespace or port.tls.options):
        return name, pool
    # Give the pool its own name, so that objects with other options do not share it, and a route
    # does not change the usual pool of another namespace. Session cookies and header values are
    # still bound to the usual name (`seals_as`), so sessions survive a change of these options.
    options_json = json.dumps([sticky, bool(port.tls.options)], sort_keys=True)
    digest = hashlib.blake2b(options_json.encode(), digest_size=6).hexdigest()
    own_name = PoolName(shorten_to_label(f"{name}_{digest}"))
    if any(rule.by is StickyBy.HEADER for rule in pool.sticky):
        # Stored pins of header values may be under the pool's own name, so look there too.
        pool = with_related(pool, [(own_name, pool.sticky[0].key_name)])
    return own_name, pool.model_copy(update={"seals_as": name})
