"""Combines the routes of snippets with those of an Ingress's paths.

An exact or longer path of an Ingress wins over a prefix `location` of a `server-snippet`. The other
locations of the snippet come first.
"""

from collections.abc import Iterator, Sequence
from itertools import takewhile
from typing import Final
from urllib.parse import unquote

from meshlb.config.schema.route import CONDITIONS
from meshlb.core.protocols.http.paths import compared_path
from meshlb.kubernetes.translation.drafts import Location
from meshlb.kubernetes.translation.locations import literal_prefix
from meshlb.kubernetes.translation.objects import Options, RejectedError
from meshlb.kubernetes.translation.snippets.blocks import Snippet, SnippetRoute
from meshlb.kubernetes.translation.snippets.conditions import both
from meshlb.kubernetes.translation.snippets.directives import LOCATION_SNIPPET
from meshlb.kubernetes.translation.snippets.headers import HeaderEdits

_RARE_QUOTING: Final = ("[]", "[^]", "[:", "\\Q")
"""Rare ways to quote characters in a regex.

After these, `literal_prefix` may miscount parentheses, and so overlook an alternative.
"""


def _is_prefix(match: Options) -> bool:
    return "path" in match and not match.get("exact")


def precedes(match: Options, location: Location) -> bool:
    """Return whether the `location` of a snippet with `match` comes before a path of an Ingress."""
    if not _is_prefix(match):
        return True
    if location.match.get("exact"):
        return False
    # A long pattern may still match many paths, so only its literal prefix makes an exception.
    own = location.match
    prefix = own["path"].partition("*")[0] if "path" in own else literal_prefix(location.path.text)
    return bool(match["path"].lower().startswith(prefix.lower()))


def overlaps(match: Options, location: Location) -> bool:
    """Return whether the conditions `match` and a path of an Ingress may match the same request.

    Case and percent-encoding are ignored, so that no other spelling gets around a refusal.
    """
    if "path" not in match:
        return True
    path_text = location.path.text
    snippet_prefix = match["path"].lower()
    if "path_regex" in location.match:
        may_hide_alternative = "|" in path_text and any(
            quoting in path_text for quoting in _RARE_QUOTING
        )
        prefix = "/" if may_hide_alternative else literal_prefix(path_text).lower()
    else:
        path = location.match.get("path", "/").partition("*")[0]
        prefix = unquote(compared_path(path.encode())).lower()
    return prefix.startswith(snippet_prefix.removesuffix("*")) or (
        not location.match.get("exact") and snippet_prefix.startswith(prefix)
    )


def combined_routes(
    own_routes: Sequence[Options],
    snippet: Snippet | None,
    server_edits: HeaderEdits,
    *,
    has_own_pods: bool,
) -> Iterator[Options]:
    """Yield the routes of one path, without the options that match it.

    The refusals at the start of `own_routes` come before all routes of the snippet.

    Args:
        own_routes: the routes that the Ingress has at this path without snippets.
        snippet: its `configuration-snippet`, if it has one.
        server_edits: the edits of headers in the host's `server-snippet`.
        has_own_pods: False if the pods belong to another path, so that only conditions apply.

    Raises:
        RejectedError: the snippet and the Ingress rewrite the path differently.
    """
    refusals = list(takewhile(lambda route: "pool" not in route, own_routes[:-1]))
    yield from refusals
    for route in snippet.routes if snippet else [SnippetRoute({}, HeaderEdits())]:
        if not route.leads_to_pods:
            yield route.with_headers(server_edits)
            continue
        conditions = {key: value for key, value in route.options.items() if key in CONDITIONS}
        applied = route if has_own_pods else SnippetRoute(conditions, HeaderEdits())
        for own in own_routes[len(refusals) :]:
            if "pool" in own:
                yield _merged(own, applied.with_headers(server_edits))
            elif limited := both(own, conditions):
                yield limited


def _merged(own: Options, snippet_options: Options) -> Options:
    """Return a route to the pods with the options of both; the snippet's headers win."""
    if "rewrite" in own and "rewrite" in snippet_options:
        raise RejectedError(LOCATION_SNIPPET, "rewrites paths, as `rewrite-target` does; use one")
    merged = {**own, **snippet_options}
    if "headers" in own and "headers" in snippet_options:
        merged["headers"] = headers = {**own["headers"], **snippet_options["headers"]}
        # Annotations only set and remove the headers of requests.
        for action in own["headers"].keys() & snippet_options["headers"].keys():
            old, new = own["headers"][action], snippet_options["headers"][action]
            if isinstance(old, dict):
                replaced = {name.lower() for name in new}
                old = {name: old[name] for name in old if name.lower() not in replaced}
            headers[action] = old | new if isinstance(old, dict) else old + new
    return merged
