"""Turns one HTTPRoute or GRPCRoute into the settings of routes and pools, for all of its hosts.

A rule that cannot be served answers 500: if it were dropped, a broader rule would get its requests.

Each match counts as a path for the limits of a namespace. So does each of its expressions, header
fields and parameters, and again for every 64 characters. A match also counts again for each KiB of
its rule's filters.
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
from meshlb.kubernetes.gateway.filters import headers_of
from meshlb.kubernetes.gateway.matches import Precedence
from meshlb.kubernetes.gateway.objects import Fault, Lookup, ObjectId, RouteFindings, RuleBackends
from meshlb.kubernetes.gateway.rules import Rule, rules_of
from meshlb.kubernetes.hosts import HostTranslator
from meshlb.kubernetes.translation.objects import kind_of
from meshlb.model import PoolName
from meshlb.records import dataclass


class RankedRoute(NamedTuple):
    """A route without a host; that with the lowest `precedence` is tried first."""

    precedence: Precedence
    settings: RouteSettings


@dataclass(frozen=True, slots=True)
class GatewayRoute:
    """The translation of an object.

    Attributes:
        findings: those that do not depend on other objects at its hosts.
        sites: see `Attachment`.
        routes: keyed by the listener's (has TLS, port), such as `(True, 443)`.
        pools: what its rules ask of each pool.
        is_solver: it asks for nothing but ACME challenges, at hosts without wildcards.
    """

    findings: RouteFindings
    sites: Mapping[str, Mapping[bool, int]] = field(default_factory=dict)
    routes: Mapping[tuple[bool, int], Sequence[RankedRoute]] = field(default_factory=dict)
    pools: Sequence[tuple[PoolName, PoolSettings]] = ()
    matches_count: int = 0
    is_solver: bool = False


def refused(findings: RouteFindings, fault: Fault) -> RouteFindings:
    """Return `findings` with `fault` as the refusal of each parent that had accepted the route."""
    parents = tuple(replace(each, refused=each.refused or fault) for each in findings.parents)
    return replace(findings, parents=parents, partly_invalid=None)


def translate_route(
    name: ObjectId, attachment: Attachment, lookup: Lookup, hosts: HostTranslator
) -> GatewayRoute:
    """Return the translation of a route; raises `OSError` if a file cannot be written."""
    manifest = attachment.manifest
    rules = rules_of(manifest["spec"], is_grpc=name.kind == "GRPCRoute")
    routes: dict[tuple[bool, int], list[RankedRoute]] = {
        side: [] for sides in attachment.sites.values() for side in sides.items()
    }
    targets = []
    pools = list[tuple[PoolName, PoolSettings]]()
    faults = {}
    for index, rule in enumerate(rules):
        backends = backends_of(name, manifest, index, lookup, hosts)
        targets.append(backends)
        if fault := _add_rule(rule, backends, routes):
            faults[index] = fault
        elif rule.needs_backends:
            wanted = ((n, _with_pause(pool, rule.pause_s)) for n, pool in backends.pools.items())
            pools += (each for each in wanted if each not in pools)
    findings = RouteFindings(
        manifest,
        attachment.parents,
        next(filter(None, (each.unresolved for each in targets)), None),
        notes=tuple(dict.fromkeys(note for each in targets for note in each.notes)),
        policies=tuple({p.id: p for each in targets for p in each.policies}.values()),
    )
    if faults:
        reason = next(iter(faults.values())).reason
        listed = "; ".join(f"{e.message} (rules[{i}] answers 500)" for i, e in faults.items())
        if len(faults) == len(rules):
            findings = refused(findings, Fault(reason, listed))
        else:  # The API prescribes these first words.
            findings = replace(findings, partly_invalid=Fault(reason, f"Dropped Rule: {listed}"))
    kinds = {is_challenge(each.settings) for listed in routes.values() for each in listed}
    is_solver = kinds == {True} and not any("*" in key for key in attachment.sites)
    return GatewayRoute(
        findings, attachment.sites, routes, pools, attachment.matches_count, is_solver
    )


def closed_route(name: ObjectId, attachment: Attachment, fault: Fault) -> GatewayRoute:
    """Return a translation that reads only the matches of a route, and answers 503 to them."""
    listed = attachment.manifest["spec"].get("rules", [{}])
    bare = [{"matches": each["matches"]} if "matches" in each else {} for each in listed]
    routes = [
        RankedRoute(precedence, RouteSettings.model_validate(options | {"refuse": 503}))
        for rule in rules_of({"rules": bare}, is_grpc=name.kind == "GRPCRoute")
        for precedence, options in replace(rule, fault=fault).routes({}, scheme="http", port=80)
    ]
    return GatewayRoute(
        refused(RouteFindings(attachment.manifest, attachment.parents), fault),
        attachment.sites,
        {side: routes for sides in attachment.sites.values() for side in sides.items()},
        matches_count=attachment.matches_count,
    )


def may_restrict(manifest: Object) -> bool:
    """Return whether a route does more than send paths to backends, and so may keep clients out."""
    try:
        return any(
            not rule.get("backendRefs")
            or any(each.get("filters") for each in (rule, *rule["backendRefs"]))
            or any(each.keys() - {"path"} for each in rule.get("matches") or ())
            for rule in manifest["spec"].get("rules") or [{}]
        )
    except (AttributeError, TypeError):  # Other versions of the definitions may allow other forms.
        return True


def _with_pause(pool: PoolSettings, pause_s: float | None) -> PoolSettings:
    """Return `pool` with `pause_s` as its `stream_timeout`; None leaves the default."""
    if pause_s is None:
        return pool
    least_s, most_s = kind_of(PoolSettings, "stream_timeout").between
    return pool.model_copy(update={"stream_timeout_s": max(least_s, min(pause_s, most_s))})


def _add_rule(
    rule: Rule, backends: RuleBackends, routes: Mapping[tuple[bool, int], list[RankedRoute]]
) -> Fault | None:
    """Add the routes of a rule to each of `routes`, and return why they answer 500, if they do."""
    fault = rule.fault or backends.refused
    try:
        made = _routes_of(replace(rule, fault=fault), backends, routes)
    except ValidationError as error:
        advice = error.errors()[0]["msg"].removeprefix("Value error, ")
        fault = Fault("UnsupportedValue", f"meshlb does not accept a value: {advice}")
        made = _routes_of(replace(rule, fault=fault), backends, routes)
    for side, route in made:
        routes[side].append(route)
    return fault


def _routes_of(
    rule: Rule, backends: RuleBackends, sides: Iterable[tuple[bool, int]]
) -> list[tuple[tuple[bool, int], RankedRoute]]:
    """Return the routes for each (has TLS, port); these differ only if the rule redirects."""
    made = []
    before = None
    routes = []
    common = rule.filters.options.get("headers", {})
    by_pool = backends.headers
    edits = {}
    if rule.fault is None and (common or any(by_pool.values())):
        edits["headers"] = headers_of(common, by_pool if rule.needs_backends else {})
    for has_tls, port in sides:
        drafts = list(
            rule.routes(backends.target, scheme="https" if has_tls else "http", port=port)
        )
        if drafts != before:
            routes = [
                RankedRoute(p, RouteSettings.model_validate(each | edits)) for p, each in drafts
            ]
        made += [((has_tls, port), each) for each in routes]
        before = drafts
    return made
