"""Closes or notes the requests that an AWS ALB treated differently, by the order of its rules.

An ALB tries the rules of its Ingresses in the order in which they are listed, whereas the imported
routes put exact hosts and long paths first. So a fixed response or a login for `/admin` in a first
rule without a host would no longer hide `/admin` of the hosts in later rules. An ALB also goes on
to rules without a host, and to its default backend, where the routes of a host end in 404.
"""

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import product
from typing import Final, NamedTuple

from meshlb.config.schema.route import CONDITIONS
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.foreign_config.draft import (
    NOT_FOUND,
    Draft,
    ListenerDraft,
    LostRule,
    Options,
    Requests,
    Row,
)
from meshlb.foreign_config.notes import ROUTE_LOST
from meshlb.foreign_config.source import SourceLine
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.locations import (
    EXACT,
    PREFIX,
    WILDCARDS,
    IngressPath,
    matches,
    plain_match,
    wider_hosts,
)
from meshlb.kubernetes.translation.objects import RejectedError, with_condition
from meshlb.kubernetes.translation.routes import redirect_route
from meshlb.migration.ingress import clouds
from meshlb.migration.ingress.yaml_nodes import YamlNode

_ORDER_ADVICE: Final = (
    "the ALB tried this rule before later rules: add its path to the hosts of those rules"
)
_REVIEW_ADVICE: Final = (
    "the ALB tried its rules in order, and this one could not be converted exactly; use `meshlb "
    "explain --url` to check that no other route admits the requests that it refused"
)
_OTHER_HOSTS_ADVICE: Final = (
    "the ALB also applied it to {}, which now gets 404: add it to that host"
)
_LOST_ACTION: Final = {"options": {"refuse": 403}}
"""Stands for a redirect or response that cannot be converted; it kept requests from later rules."""
_LAST: Final = (1_001, "", 0, 0)
"""The rank of a default backend; `group.order` is at most 1,000."""


class AlbPath(NamedTuple):
    """A path of an Ingress for an ALB.

    Attributes:
        rank: its sort key among the paths of that ALB; the lowest is tried first.
        match: the route options that match the path.
        backend: its Service, or the route options of its action.
        has_route: false if its action is left out, if an annotation adds its host or path, or if it
            stands for a pattern that routes take literally.
    """

    rank: tuple[int, str, int, int]
    owner: Name
    host: str
    match: Options
    backend: Options
    place: SourceLine
    has_route: bool = True

    @property
    def subject(self) -> str:
        """The name of the path in a note."""
        return "defaultBackend" if self.rank == _LAST else f"path {self.match.get('path', '/')}"

    @property
    def action(self) -> Options:
        """The route options of its fixed response or redirect; empty if it leads to a Service."""
        return dict(self.backend.get("options", {}))


def sorted_paths(rule: YamlNode) -> list[YamlNode]:
    """Return a rule's paths in an ALB's order: exact ones, prefixes by length, then the others."""

    def sort_key(node: YamlNode) -> tuple[int, int]:
        by_type = {EXACT: (0, 0), PREFIX: (1, -len(node["path"].text))}
        return by_type.get(node["pathType"].text, (2, 0))

    return sorted(rule.at("http", "paths").elements(), key=sort_key)


def alb_paths(
    name: Name,
    ingress: YamlNode,
    rules: Sequence[Sequence[Options]],
    default: Options | None,
) -> Iterator[AlbPath]:
    """Yield the paths of an Ingress, and then its `default` backend at each host without `/`.

    `rules` has the converted `sorted_paths` of each rule; one that is left out has no `backend`.
    """
    order = 0
    annotations = ingress.at("metadata", "annotations")
    with suppress(ValueError):
        order = int(annotations["alb.ingress.kubernetes.io/group.order"].text)
    has_root = {"": False}
    for rule_index, rule in enumerate(ingress.at("spec", "rules").elements()):
        host = rule["host"].text.lower()
        has_root.setdefault(host, False)
        nodes = sorted_paths(rule)
        for index, (node, path) in enumerate(zip(nodes, rules[rule_index], strict=True)):
            service = clouds.service_of(node["backend"])[0]
            backend = path["backend"]
            if not (backend or clouds.is_forward_action(annotations, service)):
                if clouds.only_changes_protocol(annotations, service, host):
                    continue
                backend = _LOST_ACTION
            rank = order, str(name), rule_index, index
            own = IngressPath(path["path"], path["pathType"], {})
            more_hosts, patterns = clouds.alb_alternatives(annotations, service)
            if wider_pattern := clouds.wider_alb_pattern(node, annotations):
                patterns.append(wider_pattern)
            more_paths = (IngressPath(p, WILDCARDS if "*" in p else EXACT, {}) for p in patterns)
            for each_host, each_path in product((host, *more_hosts), (own, *more_paths)):
                with suppress(RejectedError):  # The translation reports it.
                    match = plain_match(each_path)
                    has_route = bool(path["backend"]) and (each_host, each_path) == (host, own)
                    has_root[host] |= has_route and not match
                    yield AlbPath(rank, name, each_host, match, backend, node.place, has_route)
    if default:
        place = (ingress.at("spec", "defaultBackend") or ingress).place
        for host in has_root:
            if not has_root[host]:
                yield AlbPath(_LAST, name, host, {}, default, place)


def check_order(
    draft: Draft, albs: Collection[Sequence[AlbPath]], closed: Mapping[Name, set[str]]
) -> None:
    """Report each path whose requests now go elsewhere; close them if that path kept clients out.

    Args:
        albs: the paths of each ALB.
        closed: for each Ingress, the advice for its access rules that cannot be converted.
    """
    rows = {
        (listener.name, *_key(row.title, row.options)): (index, row)
        for listener in draft.listeners
        for index, row in enumerate(listener.routes)
    }
    routed_hosts = {(listener_name, host) for listener_name, _, host, *_ in rows}

    def row_of(listener: ListenerDraft, path: AlbPath) -> tuple[int, Row] | None:
        # A redirect that captures the request's path has a regex in place of its path.
        options = {"host": path.host, **redirect_route(path.match, path.action)}
        return rows.get((listener.name, *_key(str(path.owner), options)))

    def is_routed(path: AlbPath) -> bool:
        # Only the oldest Ingress of a host gets a route for its default backend there.
        found = filter(None, (row_of(listener, path) for listener in draft.listeners))
        has_row = any(row.options.get("refuse") != NOT_FOUND for _, row in found)
        return has_row or path.rank != _LAST or not path.host

    def overtaking_routes(first: AlbPath, later: AlbPath) -> Iterator[tuple[ListenerDraft, Row]]:
        # The `*` of a route stands for one label, so longer names go on to the wider hosts.
        is_narrower = not _covers(first.host, later.host) and "*" not in first.host
        for listener in draft.listeners:
            if is_narrower and (listener.name, first.host) in routed_hosts:
                continue  # The routes of a host take all its requests.
            own = row_of(listener, first) if first.has_route and first.host == later.host else None
            other = row_of(listener, later)
            if other and (own is None or other[0] < own[0]):
                yield listener, other[1]

    # A host whose paths are all left out still gets a route for 404, if it has an access rule.
    ends = {key[2] for key, (_, row) in rows.items() if row.options.get("refuse") == NOT_FOUND}
    pathless_hosts = ends - {"", *(path.host for alb in albs for path in alb if path.has_route)}
    for paths in albs:
        routed = [path for path in paths if path.has_route and is_routed(path)]
        for path, listener in product(routed, draft.listeners):
            if found := row_of(listener, path):
                found[1].options = _case_sensitive(path.match, found[1].options)
        _note_other_hosts(draft, routed, sorted(map(str, pathless_hosts)))
        _advise_review(draft, paths, closed)
        for first in paths:
            access_rules = closed.get(first.owner, set())
            exposing: list[tuple[ListenerDraft, Row]] = []
            for later in filter(partial(_hides, first), paths):
                routes = [*overtaking_routes(first, later)]
                is_stricter = access_rules.difference(closed.get(later.owner, ()))
                if first.action or (is_stricter and not later.action):
                    exposing += [(each, row) for each, row in routes if "pool" in row.options]
                elif routes and first.has_route and not _has_same_service(first, later):
                    draft.notes.add(first.place, first.subject, ROUTE_LOST + _ORDER_ADVICE)
            if exposing:
                affected = partial(_common_requests, first, exposing)
                draft.lost.append(LostRule(first.place, first.subject, _ORDER_ADVICE, affected))


def _case_sensitive(match: Options, route: Options) -> Options:
    """Return `route` so that a pattern such as `/*.js` respects letter case, as in an ALB."""
    pattern = match.get("path", "")
    condition = {"path_regex": f"(?s)^{'.*'.join(map(re.escape, pattern.split('*')))}$"}
    # A regex sees decoded paths, so it would miss a pattern with an escape.
    is_needed = (
        is_pattern(pattern) and "%" not in pattern and condition not in route.get("also", ())
    )
    return with_condition(route, condition) if is_needed else route


def _advise_review(draft: Draft, paths: Sequence[AlbPath], closed: Collection[Name]) -> None:
    """Note an ALB's first inexact rule that kept clients out, if other rules may get its requests.

    The overlaps that `check_order` closes are an approximation of how an ALB matches requests.
    """
    inexact = (
        path for path in paths if path.owner in closed or (path.action and not path.has_route)
    )
    first = min(inexact, key=lambda path: path.rank, default=None)
    if first and any(path.owner not in closed and not path.action for path in paths):
        draft.notes.add(first.place, first.subject, _REVIEW_ADVICE)


def _note_other_hosts(draft: Draft, paths: Sequence[AlbPath], more_hosts: Sequence[str]) -> None:
    """Note the paths that also served a host with its own rules, whose routes end in 404."""
    matches_by_host: dict[str, list[Options]] = {host: [] for host in more_hosts}
    for path in paths:
        matches_by_host.setdefault(path.host, []).append(path.match)
    for path in paths:
        hosts = [
            host
            for host, own in matches_by_host.items()
            if _covers(path.host, host) and {} not in own and path.match not in own
        ]
        if hosts and path.action.keys().isdisjoint(("refuse", "answer")):
            advice = ROUTE_LOST + _OTHER_HOSTS_ADVICE.format(hosts[0])
            draft.notes.add(path.place, path.subject, advice)


def _has_same_service(first: AlbPath, second: AlbPath) -> bool:
    return (first.owner.namespace, first.backend) == (second.owner.namespace, second.backend)


def _covers(pattern: str, host: str) -> bool:
    """Return whether an ALB's rule for the host `pattern` applies to all requests for `host`."""
    return pattern in ("", host) or (pattern.startswith("*") and host.endswith(pattern[1:]))


def _key(title: str, options: Options) -> tuple[object, ...]:
    return title, options.get("host", ""), *map(options.get, ("path", "path_regex", "exact"))


def _hides(first: AlbPath, second: AlbPath) -> bool:
    """Return whether the ALB gave some requests for `second` to `first`."""
    is_for_host = _covers(first.host, second.host) or second.host in wider_hosts(first.host)
    # The ALB omits a redirect to HTTPS at its listener for HTTPS.
    is_to_https = first.action.get("redirect") == f"https://{second.host}"
    if first.rank >= second.rank or not is_for_host or is_to_https:
        return False
    for exact, other in ((first.match, second.match), (second.match, first.match)):
        if exact.get("exact"):
            return matches(other, exact["path"])
    shorter, longer = sorted(
        (f"{each.match.get('path', '')}/".partition("*")[0] for each in (first, second)), key=len
    )
    return longer.startswith(shorter)


def _common_requests(
    path: AlbPath, routes: Sequence[tuple[ListenerDraft, Row]]
) -> Iterator[Requests]:
    """Yield the requests of `routes` that also match `path`."""
    for listener, row in routes:
        conditions = {key: row.options[key] for key in CONDITIONS if key in row.options}
        if not _covers(path.host, conditions.get("host", "")):
            conditions["host"] = path.host.replace("*", "**")
        if path.match:
            conditions = with_condition(conditions, path.match)
        yield Requests(listener, conditions, row.position)
