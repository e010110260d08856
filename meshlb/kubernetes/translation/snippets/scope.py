"""Says which requests a snippet may guard or hide, whether it can be translated or not.

If an Ingress is rejected, its `server-snippet` is gone, and another Ingress of the host would serve
the `/internal` that it refused or redirected. So these requests are blocked.
"""

from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.kubernetes.translation.objects import Options, RejectedError, may_refuse_clients
from meshlb.kubernetes.translation.snippets import directives
from meshlb.kubernetes.translation.snippets.conditions import if_condition, location_match, regex_of
from meshlb.kubernetes.translation.snippets.directives import UnsupportedError
from meshlb.kubernetes.translation.snippets.headers import is_sent_anyway

GUARDED_CONDITIONS_MAX: Final = 32
"""The most conditions that are blocked one by one, at each path. More block the whole host."""

WHOLE_HOST: Final[list[Options]] = [{}]
"""The one condition that all requests meet."""

_OPEN_DIRECTIVES: Final = directives.HEADER_EDITS | {
    "allow",
    "default_type",
    "if",
    "return",
    "rewrite",
}
"""The directives that refuse nobody, except for a `return` with an error status."""


def guarded_requests(server_snippet: str) -> list[Options]:
    """Return the conditions of the requests that a `server-snippet` may keep from the pods."""
    try:
        top_level = directives.read(directives.SERVER_SNIPPET, server_snippet)
        conditions = [_requests_of(each) for each in top_level if not _guards_nothing(each)]
    except RejectedError, UnsupportedError:
        return WHOLE_HOST
    return (
        WHOLE_HOST if {} in conditions or len(conditions) > GUARDED_CONDITIONS_MAX else conditions
    )


def _guards_nothing(directive: Directive) -> bool:
    if directive.name in directives.PASSED_HEADER_EDITS:
        return bool(is_sent_anyway(" ".join(directive.words)))
    is_named_location = directive.name == "location" and directive.value.startswith("@")
    return (
        is_named_location
        or directive.name in directives.RESPONSE_EDITS
        or directives.harmless_advice(directive) is not None
    )


def _requests_of(directive: Directive) -> Options:
    """Return the condition of the requests to which a directive applies; empty if it is unknown."""
    if directive.name == "location":
        return location_match(directive)
    if directive.name == "rewrite":
        regex = regex_of(directive, directive.value)
        return {} if regex == "^" else {"path_regex": regex}
    return if_condition(directive) if directive.name == "if" else {}


def may_refuse(location_snippet: str) -> bool:
    """Return whether a `configuration-snippet` may refuse clients, as any unknown directive may."""
    try:
        top_level = directives.read(directives.LOCATION_SNIPPET, location_snippet)
    except RejectedError:
        return True
    return any(
        bool(may_refuse_clients(directive.text))
        or not (
            directive.name in _OPEN_DIRECTIVES or directives.harmless_advice(directive) is not None
        )
        for directive in directives.at_any_depth(top_level)
    )
