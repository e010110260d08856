"""Closes the requests that an AWS ALB refused because of the order of its rules.

An ALB tries the rules of its Ingresses in the order in which they are listed, whereas the imported
routes put exact hosts and long paths first. So a fixed response for `/admin` in a first rule
without a host would no longer hide `/admin` of the hosts in later rules.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from meshlb.config.schema.route import CONDITIONS
from meshlb.foreign_config.draft import Draft, ListenerDraft, LostRule, Options, Requests, Row
from meshlb.foreign_config.source import SourceLine
from meshlb.kubernetes.kinds import Name
from meshlb.kubernetes.translation.locations import EXACT, PREFIX, IngressPath, matches, plain_match
from meshlb.kubernetes.translation.objects import RejectedError
from meshlb.kubernetes.translation.snippets import with_condition
from meshlb.migration.ingress.yaml_nodes import YamlNode

_ADVICE: Final = (
    "the ALB tried this fixed response before later rules: add its path to the hosts of those rules"
)


class AlbPath(NamedTuple):
    """A path of an Ingress for an ALB.

    Attributes:
        group: the name of the ALB, which several Ingresses may share.
        rank: its sort key among the paths of that ALB; the lowest is tried first.
        match: the route options that match the path.
    """

    group: str
    rank: tuple[int, str, int, int, int, int]
    owner: Name
    host: str
    match: Options
    is_fixed_response: bool
    place: SourceLine


def alb_paths(
    group: str,
    name: Name,
    ingress: YamlNode,
    rule_index: int,
    rule: YamlNode,
    paths: Sequence[Options | None],
) -> Iterator[AlbPath]:
    """Yield the paths of a rule; `paths` has each in converted form, or None if it is left out."""
    annotations = ingress.at("metadata", "annotations")
    order = 0
    with suppress(ValueError):
        order = int(annotations["alb.ingress.kubernetes.io/group.order"].text)
    nodes = rule.at("http", "paths").elements()
    for index, (node, path) in enumerate(zip(nodes, paths, strict=True)):
        if path is None:
            continue
        # Within a rule, exact paths come first, then prefixes by length, then the others.
        by_type = {EXACT: (0, 0), PREFIX: (1, -len(path["path"]))}
        rank = order, str(name), rule_index, *by_type.get(node["pathType"].text, (2, 0)), index
        is_fixed = bool(path["backend"].get("options", {}).keys() & {"refuse", "answer"})
        with suppress(RejectedError):  # The translation reports it.
            match = plain_match(IngressPath(path["path"], path["pathType"], {}))
            yield AlbPath(group, rank, name, rule["host"].text.lower(), match, is_fixed, node.place)


def close_overtaking_routes(draft: Draft, paths: Sequence[AlbPath]) -> None:
    """Record a lost rule for each fixed response whose requests now reach the pods of a route."""
    rows = {
        (listener.name, *_key(row.title, row.options)): (index, row)
        for listener in draft.listeners
        for index, row in enumerate(listener.routes)
    }

    def row_of(listener: ListenerDraft, path: AlbPath) -> tuple[int, Row] | None:
        return rows.get((listener.name, *_key(str(path.owner), {"host": path.host, **path.match})))

    for fixed in (path for path in paths if path.is_fixed_response):
        overtaking: list[tuple[ListenerDraft, Row]] = []
        for later in (path for path in paths if _hides(fixed, path)):
            for listener in draft.listeners:
                own = row_of(listener, fixed) if fixed.host == later.host else None
                other = row_of(listener, later)
                if other and "pool" in other[1].options and (own is None or other[0] < own[0]):
                    overtaking.append((listener, other[1]))
        if overtaking:
            subject = f"path {fixed.match.get('path', '/')}"
            affected = partial(_common_requests, fixed.match, overtaking)
            draft.lost.append(LostRule(fixed.place, subject, _ADVICE, affected))


def _key(title: str, options: Options) -> tuple[object, ...]:
    return title, options.get("host", ""), options.get("path"), options.get("exact")


def _hides(first: AlbPath, second: AlbPath) -> bool:
    """Return whether the ALB gave some requests for `second` to `first`."""
    is_for_host = first.host in ("", second.host) or (
        first.host.startswith("*") and second.host.endswith(first.host[1:])
    )
    if first.group != second.group or first.rank >= second.rank or not is_for_host:
        return False
    for exact, other in ((first.match, second.match), (second.match, first.match)):
        if exact.get("exact"):
            return matches(other, exact["path"])
    shorter, longer = sorted(
        (f"{each.match.get('path', '')}/".partition("*")[0] for each in (first, second)), key=len
    )
    return longer.startswith(shorter)


def _common_requests(
    match: Options, routes: Sequence[tuple[ListenerDraft, Row]]
) -> Iterator[Requests]:
    """Yield the requests of `routes` that also meet `match`."""
    for listener, row in routes:
        conditions = {key: row.options[key] for key in CONDITIONS if key in row.options}
        yield Requests(
            listener, with_condition(conditions, match) if match else conditions, row.position
        )
