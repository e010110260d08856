"""Turns one HTTPRoute or GRPCRoute into meshlb's routes and pools, for all of its hosts.

A rule that cannot be served answers 500: if it were dropped, a broader rule would get its requests.

Each match counts as one path towards the limits of a namespace. So does each of its regular
expressions, headers and query parameters, and every 64 characters in these. A match also counts
again for each KiB of its rule's filters.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import field, replace
from typing import NamedTuple

from pydantic import ValidationError

from meshlb.config.schema import PoolSettings, RouteSettings
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.challenges import is_challenge
from meshlb.kubernetes.gateway.attachment import Attachment
from meshlb.kubernetes.gateway.backends import backends_of
from meshlb.kubernetes.gateway.filters import combine_header_edits
from meshlb.kubernetes.gateway.matches import Precedence
from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId, RouteFindings, RuleBackends
from meshlb.kubernetes.gateway.rules import Rule, translate_rules
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.translation.objects import option_kind
from meshlb.model import PoolName
from meshlb.records import dataclass


class RankedRoute(NamedTuple):
    """A meshlb route that has no host yet; the lowest `precedence` is tried first."""

    precedence: Precedence
    settings: RouteSettings


@dataclass(frozen=True, slots=True)
class GatewayRoute:
    """The translation of an HTTPRoute or a GRPCRoute.

    Attributes:
        findings: the outcome for its status, before conflicts with other objects at its hosts.
        sites: maps the key of each site (one for each host) to the ports of its listeners, keyed
            by whether they have TLS. An example is `{"a.example": {False: 80, True: 443}}`.
        routes: its meshlb routes, keyed by the listener's (has TLS, port), such as `(True, 443)`.
        pools: the pools that its rules use, with the settings that they ask for. A name occurs
            more than once if the rules ask for different settings.
        matches_cost: how much it counts towards the limit on matches at each host.
        is_acme_solver: whether it only answers ACME challenges, and its hosts have no wildcards.
    """

    findings: RouteFindings
    sites: Mapping[str, Mapping[bool, int]] = field(default_factory=dict)
    routes: Mapping[tuple[bool, int], Sequence[RankedRoute]] = field(default_factory=dict)
    pools: Sequence[tuple[PoolName, PoolSettings]] = ()
    matches_cost: int = 0
    is_acme_solver: bool = False


def with_refusal(findings: RouteFindings, fault: Fault) -> RouteFindings:
    """Return `findings` with `fault` as the refusal of each parent that had accepted the route."""
    parents = tuple(replace(parent, refusal=parent.refusal or fault) for parent in findings.parents)
    return replace(findings, parents=parents, rules_fault=None)


def translate_route(
    name: ObjectId, attachment: Attachment, lookup: Lookup, translator: HostTranslator
) -> GatewayRoute:
    """Translate an HTTPRoute or a GRPCRoute for the listeners to which it is attached.

    Args:
        attachment: the route's Kubernetes object, its parent Gateways, and its listeners' ports at
            each host.
        lookup: reads other objects, and records them as dependencies of this translation.
        translator: makes the pools for Services.

    Raises:
        OSError: a file with CA certificates cannot be written.
    """
    manifest = attachment.manifest
    rules = translate_rules(manifest["spec"], is_grpc=name.kind == "GRPCRoute")
    routes: dict[tuple[bool, int], list[RankedRoute]] = {
        tls_and_port: [] for ports in attachment.sites.values() for tls_and_port in ports.items()
    }
    all_backends = []
    pools = list[tuple[PoolName, PoolSettings]]()
    faults_by_rule = {}
    for index, rule in enumerate(rules):
        backends = backends_of(name, manifest, index, lookup, translator)
        all_backends.append(backends)
        if fault := _add_rule(rule, backends, routes):
            faults_by_rule[index] = fault
        elif rule.needs_backends:
            rule_pools = (
                (pool_name, _with_stream_timeout(pool, rule.stream_timeout_s))
                for pool_name, pool in backends.pools.items()
            )
            pools += (named_pool for named_pool in rule_pools if named_pool not in pools)

    reference_fault = next(
        filter(None, (backends.reference_fault for backends in all_backends)), None
    )
    # Several rules may have the same notes and policies, so remove the duplicates.
    notes = tuple(dict.fromkeys(note for backends in all_backends for note in backends.notes))
    policies = {policy.id: policy for backends in all_backends for policy in backends.policies}
    findings = RouteFindings(
        manifest,
        attachment.parents,
        reference_fault,
        notes=notes,
        policies=tuple(policies.values()),
    )
    if faults_by_rule:
        reason = next(iter(faults_by_rule.values())).reason
        message = "; ".join(
            f"{fault.message} (rules[{index}] answers 500)"
            for index, fault in faults_by_rule.items()
        )
        if len(faults_by_rule) == len(rules):
            findings = with_refusal(findings, Fault(reason, message))
        else:  # The Gateway API prescribes that this message begins with "Dropped Rule".
            findings = replace(findings, rules_fault=Fault(reason, f"Dropped Rule: {message}"))

    # An ACME solver has at least one route, and all of its routes are for challenges.
    challenge_flags = {is_challenge(route.settings) for table in routes.values() for route in table}
    is_solver = challenge_flags == {True} and not any("*" in key for key in attachment.sites)
    return GatewayRoute(
        findings, attachment.sites, routes, pools, attachment.matches_cost, is_solver
    )


def fail_closed_route(name: ObjectId, attachment: Attachment, fault: Fault) -> GatewayRoute:
    """Return a translation that answers 503 to all requests which a route matches.

    It is the fallback if a bug interrupts the normal translation, so it reads only the `matches`.
    """
    raw_rules = attachment.manifest["spec"].get("rules", [{}])
    match_only_rules = [
        {"matches": raw["matches"]} if "matches" in raw else {} for raw in raw_rules
    ]
    routes = [
        RankedRoute(precedence, RouteSettings.model_validate(options | {"refuse": 503}))
        for rule in translate_rules({"rules": match_only_rules}, is_grpc=name.kind == "GRPCRoute")
        # The scheme and port matter only for redirects, which a faulty rule does not make.
        for precedence, options in replace(rule, fault=fault).routes({}, scheme="http", port=80)
    ]
    return GatewayRoute(
        with_refusal(RouteFindings(attachment.manifest, attachment.parents), fault),
        attachment.sites,
        {
            tls_and_port: routes
            for ports in attachment.sites.values()
            for tls_and_port in ports.items()
        },
        matches_cost=attachment.matches_cost,
    )


def may_restrict_access(manifest: Object) -> bool:
    """Return whether a route may keep clients out, as it does more than send paths to backends.

    That is so if a rule has no backends, has filters, or matches on more than the path.
    """
    try:
        return any(
            not rule.get("backendRefs")
            or any(rule_or_ref.get("filters") for rule_or_ref in (rule, *rule["backendRefs"]))
            or any(match.keys() - {"path"} for match in rule.get("matches") or ())
            for rule in manifest["spec"].get("rules") or [{}]
        )
    except AttributeError, TypeError:  # Other versions of the CRDs may allow other structures.
        return True


def _with_stream_timeout(pool: PoolSettings, timeout_s: float | None) -> PoolSettings:
    """Return `pool` with this `stream_timeout`, clamped to its range; None keeps the default."""
    if timeout_s is None:
        return pool
    min_s, max_s = option_kind(PoolSettings, "stream_timeout").value_range
    return pool.model_copy(update={"stream_timeout_s": max(min_s, min(timeout_s, max_s))})


def _add_rule(
    rule: Rule, backends: RuleBackends, routes: Mapping[tuple[bool, int], list[RankedRoute]]
) -> Fault | None:
    """Append the meshlb routes of a rule to each listener's list in `routes`.

    Return the fault for which they answer 500, or None if the rule is served.
    """
    fault = rule.fault or backends.refusal
    try:
        new_routes = _routes_of(replace(rule, fault=fault), backends, routes)
    except ValidationError as error:
        # Make the routes again, now as those of a faulty rule.
        advice = error.errors()[0]["msg"].removeprefix("Value error, ")
        fault = Fault("UnsupportedValue", f"meshlb does not accept a value: {advice}")
        new_routes = _routes_of(replace(rule, fault=fault), backends, routes)
    for tls_and_port, route in new_routes:
        routes[tls_and_port].append(route)
    return fault


def _routes_of(
    rule: Rule, backends: RuleBackends, listeners: Iterable[tuple[bool, int]]
) -> list[tuple[tuple[bool, int], RankedRoute]]:
    """Return ((has TLS, port), route) for each meshlb route of a rule at each of `listeners`."""
    all_routes = []
    previous_drafts = None
    routes = []
    rule_edits = rule.filters.options.get("headers", {})
    edits_by_pool = backends.headers
    header_options = {}
    if rule.fault is None and (rule_edits or any(edits_by_pool.values())):
        header_options["headers"] = combine_header_edits(
            rule_edits, edits_by_pool if rule.needs_backends else {}
        )

    for has_tls, port in listeners:
        drafts = list(
            rule.routes(backends.target, scheme="https" if has_tls else "http", port=port)
        )
        # The routes differ between listeners only if the rule redirects; otherwise reuse them.
        if drafts != previous_drafts:
            routes = [
                RankedRoute(precedence, RouteSettings.model_validate(options | header_options))
                for precedence, options in drafts
            ]
        all_routes += [((has_tls, port), route) for route in routes]
        previous_drafts = drafts
    return all_routes
