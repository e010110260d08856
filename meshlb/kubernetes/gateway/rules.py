"""Translates the rules of an HTTPRoute or a GRPCRoute into the options of meshlb's routes.

A rule with an unsupported feature, such as a `RequestMirror` filter, answers 500. Ignoring the
feature would change the rule's meaning, and dropping the rule would let a broader one match.
"""

import math
import re
from collections.abc import Iterator
from dataclasses import field
from typing import Any, Final

from meshlb.config.schema.route import RETRIES_MAX
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.filters import Filters, translate_filters
from meshlb.kubernetes.gateway.matches import Match, Precedence, match_below, translate_match
from meshlb.kubernetes.gateway.objects import Fault
from meshlb.kubernetes.gateway.values import (
    UnsupportedError,
    unexpected_value,
    validate_fields,
    validate_option,
)
from meshlb.kubernetes.translation.objects import Options
from meshlb.records import dataclass

FEATURES: Final = (
    "GRPCRouteNamedRouteRule",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteSchemeRedirect",
)
"""The extended features that rules support, as the status of a GatewayClass names them."""

_UNITS_MS: Final = {"h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_DURATION_PART: Final = r"([0-9]{1,5})(ms|h|m|s)"


@dataclass(slots=True)
class Rule:
    """The translation of one rule of an HTTPRoute or a GRPCRoute, except for its backends.

    Attributes:
        raw: the rule as it is written in the object.
        forwarding_options: the route options for its time-outs and retries.
        fault: why the rule answers 500; None if it is served.
    """

    raw: Object
    matches: list[Match]
    filters: Filters = field(default_factory=Filters)
    forwarding_options: Options = field(default_factory=dict)
    fault: Fault | None = None

    @property
    def needs_backends(self) -> bool:
        """Whether the rule forwards requests, as opposed to redirecting or answering 500."""
        return self.fault is None and self.filters.redirect is None

    @property
    def stream_timeout_s(self) -> float | None:
        """The longest silence within a response that the rule's `timeouts` allow.

        It is the shortest of these timeouts, where 0 means unlimited; None if the rule has none.
        """
        durations = self.raw.get("timeouts", {}).values()
        return min(
            (duration_ms(duration, "timeouts") / 1_000 or math.inf for duration in durations),
            default=None,
        )

    def routes(
        self, target: Options, *, scheme: str, port: int
    ) -> Iterator[tuple[Precedence, Options]]:
        """Yield (precedence, options) for each of the meshlb routes that make up this rule.

        The routes have no host yet.

        Args:
            target: the option that says where requests go: `pool`, `split` or `refuse`.
            scheme, port: how clients reach the listener; a redirect depends on these.
        """
        filters = self.filters
        if self.fault is not None:
            filters = Filters()
            target = {"refuse": 500}
        elif filters.redirect is not None:
            target = {}
        elif "refuse" in target:
            # Nothing is forwarded, so there is no path to rewrite.
            filters = Filters(filters.options)
        else:
            target = target | self.forwarding_options

        for match in self.matches:
            for options in filters.routes(match, scheme, port):
                yield match.precedence, options | target


def translate_rules(spec: Object, *, is_grpc: bool) -> list[Rule]:
    """Return all rules of a route, including the faulty ones."""
    # By default, an HTTPRoute has one rule that matches everything, and a GRPCRoute has none.
    raw_rules = spec.get("rules", [] if is_grpc else [{}])
    # Anything but a list counts as a single invalid rule.
    return [
        _translate_rule(raw, f"rules[{index}]", is_grpc=is_grpc)
        for index, raw in enumerate(raw_rules if isinstance(raw_rules, list) else [None])
    ]


def _translate_rule(raw: Any, field_path: str, *, is_grpc: bool) -> Rule:
    """Translate one rule. An invalid part sets `Rule.fault` and does not raise."""
    rule = Rule(raw if isinstance(raw, dict) else {}, [])
    # The matches come first, because even a faulty rule needs them to answer its requests.
    raw_matches = rule.raw.get("matches")
    if not (raw_matches and isinstance(raw_matches, list)):
        raw_matches = [{}]  # An empty match selects all requests.
    for index, raw_match in enumerate(raw_matches):
        match = translate_match(raw_match, f"{field_path}.matches[{index}]", is_grpc=is_grpc)
        rule.matches.append(match)
        rule.fault = rule.fault or match.fault

    list_fields = dict.fromkeys(("matches", "filters", "backendRefs"), list)
    http_fields = {} if is_grpc else {"timeouts": dict, "retry": dict}
    try:
        validate_fields(
            raw, field_path, name=str, sessionPersistence=dict, **list_fields, **http_fields
        )
        if raw.get("filters"):
            rule.filters = translate_filters(
                raw["filters"], f"{field_path}.filters", only_headers=is_grpc
            )
        if rule.filters.replaces_prefix:
            _check_prefixes(rule.matches, f"{field_path}.matches")
        # Only validate the references here; the module `backends` translates them.
        for index, reference in enumerate(raw.get("backendRefs", ())):
            backend_header_edits(reference, f"{field_path}.backendRefs[{index}]")
        rule.forwarding_options = _timeout_options(
            raw.get("timeouts", {}), f"{field_path}.timeouts"
        )
        if "retry" in raw:
            rule.forwarding_options |= _retry_options(raw["retry"], f"{field_path}.retry")
    except UnsupportedError as error:
        rule.fault = rule.fault or error.fault
    return rule


def _check_prefixes(matches: list[Match], field_path: str) -> None:
    """Raise `UnsupportedError` unless each match has a path prefix that can be replaced."""
    for match in matches:
        if match.prefix is None:
            raise UnsupportedError(
                field_path, "ReplacePrefixMatch needs paths of the type PathPrefix"
            )
        # Replacing a prefix needs a route for the paths below it, which must be valid too.
        for option, value in match_below(match.prefix).items():
            validate_option(option, value, field_path)


def backend_header_edits(raw: object, field_path: str) -> Options:
    """Validate an entry in `backendRefs`, and return the header edits that its filters ask for."""
    text_fields = dict.fromkeys(("group", "kind", "namespace", "name"), str)
    raw_filters = validate_fields(
        raw, field_path, port=int, weight=int, filters=list, **text_fields
    ).get("filters", [])
    filters = translate_filters(raw_filters, f"{field_path}.filters", only_headers=True)
    return dict(filters.options.get("headers", {}))


def _timeout_options(raw: object, field_path: str) -> Options:
    option_names = {"request": "timeout", "backendRequest": "try_timeout"}
    return {
        option_names[key]: _duration_option(option_names[key], text, f"{field_path}.{key}")
        for key, text in validate_fields(raw, field_path, request=str, backendRequest=str).items()
    }


def _retry_options(raw: object, field_path: str) -> Options:
    """Return the route options for a rule's `retry`.

    Without `codes` there are no options, as every route already retries if it cannot connect.
    """
    retry = validate_fields(raw, field_path, codes=list, attempts=int, backoff=str)
    options = {
        "retry_on": [
            validate_option("retry_on", status, f"{field_path}.codes")
            for status in retry.get("codes", ())
        ],
        "retries": min(retry.get("attempts", 1), RETRIES_MAX),
        "retry_backoff": _duration_option(
            "retry_backoff", retry.get("backoff", "0s"), f"{field_path}.backoff"
        ),
    }
    return options if retry.get("codes") and retry.get("attempts", 1) > 0 else {}


def duration_ms(text: str, field_path: str) -> int:
    """Parse a GEP-2257 duration, such as `1m30s`, into milliseconds."""
    if not re.fullmatch(f"(?:{_DURATION_PART}){{1,4}}", text):
        raise unexpected_value(field_path, "a duration, such as 500ms or 1m30s", text)
    return sum(int(count) * _UNITS_MS[unit] for count, unit in re.findall(_DURATION_PART, text))


def _duration_option(option: str, text: str, field_path: str) -> str:
    """Convert a duration of the Gateway API into a valid value for the route option `option`."""
    total_ms = duration_ms(text, field_path)
    return validate_option(
        option, f"{total_ms}ms" if total_ms % 1_000 else f"{total_ms // 1_000}s", field_path
    )
