"""Translates the rules of an HTTPRoute or a GRPCRoute into the options of routes.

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
from meshlb.kubernetes.gateway.filters import Filters, filters_of
from meshlb.kubernetes.gateway.matches import Match, Precedence, below, match_of
from meshlb.kubernetes.gateway.objects import Fault
from meshlb.kubernetes.gateway.values import UnsupportedError, accepted, fields_of, unexpected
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
"""The extended features of rules, by their names in the status of a GatewayClass."""

_UNITS_MS: Final = {"h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_DURATION_PART: Final = r"([0-9]{1,5})(ms|h|m|s)"


@dataclass(slots=True)
class Rule:
    """A rule of a route.

    Attributes:
        raw: the rule as the object has it.
        forwarding: the options for its time-outs and retries.
        fault: why it answers 500; None: it is served.
    """

    raw: Object
    matches: list[Match]
    filters: Filters = field(default_factory=Filters)
    forwarding: Options = field(default_factory=dict)
    fault: Fault | None = None

    @property
    def needs_backends(self) -> bool:
        """Whether the rule forwards requests, as opposed to redirecting or answering 500."""
        return self.fault is None and self.filters.redirect is None

    @property
    def pause_s(self) -> float | None:
        """The longest pause in a response that its `timeouts` allow; None if it has none."""
        texts = self.raw.get("timeouts", {}).values()
        return min((duration_ms(e, "timeouts") / 1_000 or math.inf for e in texts), default=None)

    def routes(
        self, target: Options, *, scheme: str, port: int
    ) -> Iterator[tuple[Precedence, Options]]:
        """Yield the routes without their host, for a listener that clients reach at this port.

        `target` has `pool`, `split` or `refuse`.
        """
        filters = self.filters
        if self.fault is not None:
            filters = Filters()
            target = {"refuse": 500}
        elif filters.redirect is not None:
            target = {}
        elif "refuse" in target:
            filters = Filters(filters.options)
        else:
            target = target | self.forwarding
        for match in self.matches:
            for options in filters.routes(match, scheme, port):
                yield match.precedence, options | target


def rules_of(spec: Object, *, is_grpc: bool) -> list[Rule]:
    """Return all rules of a route, including the faulty ones."""
    listed = spec.get("rules", [] if is_grpc else [{}])
    return [
        _rule_of(raw, f"rules[{number}]", is_grpc=is_grpc)
        for number, raw in enumerate(listed if isinstance(listed, list) else [None])
    ]


def _rule_of(raw: Any, where: str, *, is_grpc: bool) -> Rule:
    rule = Rule(raw if isinstance(raw, dict) else {}, [])
    listed = rule.raw.get("matches")
    for number, each in enumerate(listed if listed and isinstance(listed, list) else [{}]):
        rule.matches.append(match := match_of(each, f"{where}.matches[{number}]", is_grpc=is_grpc))
        rule.fault = rule.fault or match.fault
    lists = dict.fromkeys(("matches", "filters", "backendRefs"), list)
    of_http = {} if is_grpc else {"timeouts": dict, "retry": dict}
    try:
        fields_of(raw, where, name=str, sessionPersistence=dict, **lists, **of_http)
        if raw.get("filters"):
            rule.filters = filters_of(raw["filters"], f"{where}.filters", only_headers=is_grpc)
        if rule.filters.replaces_prefix:
            _check_prefixes(rule.matches, f"{where}.matches")
        for number, each in enumerate(raw.get("backendRefs", ())):
            backend_headers(each, f"{where}.backendRefs[{number}]")
        rule.forwarding = _timeouts(raw.get("timeouts", {}), f"{where}.timeouts")
        if "retry" in raw:
            rule.forwarding |= _retry(raw["retry"], f"{where}.retry")
    except UnsupportedError as error:
        rule.fault = rule.fault or error.fault
    return rule


def _check_prefixes(matches: list[Match], where: str) -> None:
    for match in matches:
        if match.prefix is None:
            raise UnsupportedError(where, "ReplacePrefixMatch needs paths of the type PathPrefix")
        for option, value in below(match.prefix).items():
            accepted(option, value, where)


def backend_headers(raw: object, where: str) -> Options:
    """Check an entry in `backendRefs`, and return the `headers` for its filters."""
    texts = dict.fromkeys(("group", "kind", "namespace", "name"), str)
    listed = fields_of(raw, where, port=int, weight=int, filters=list, **texts).get("filters", [])
    filters = filters_of(listed, f"{where}.filters", only_headers=True)
    return dict(filters.options.get("headers", {}))


def _timeouts(raw: object, where: str) -> Options:
    options = {"request": "timeout", "backendRequest": "try_timeout"}
    return {
        options[key]: _duration(options[key], text, f"{where}.{key}")
        for key, text in fields_of(raw, where, request=str, backendRequest=str).items()
    }


def _retry(raw: object, where: str) -> Options:
    """Return the options for `retry`. Every route tries again if it cannot connect."""
    asked = fields_of(raw, where, codes=list, attempts=int, backoff=str)
    options = {
        "retry_on": [
            accepted("retry_on", each, f"{where}.codes") for each in asked.get("codes", ())
        ],
        "retries": min(asked.get("attempts", 1), RETRIES_MAX),
        "retry_backoff": _duration("retry_backoff", asked.get("backoff", "0s"), f"{where}.backoff"),
    }
    return options if asked.get("codes") and asked.get("attempts", 1) > 0 else {}


def duration_ms(text: str, where: str) -> int:
    """Parse a GEP-2257 duration, such as `1m30s`, into milliseconds."""
    if not re.fullmatch(f"(?:{_DURATION_PART}){{1,4}}", text):
        raise unexpected(where, "a duration, such as 500ms or 1m30s", text)
    return sum(int(count) * _UNITS_MS[unit] for count, unit in re.findall(_DURATION_PART, text))


def _duration(option: str, text: str, where: str) -> str:
    total_ms = duration_ms(text, where)
    return accepted(option, f"{total_ms}ms" if total_ms % 1_000 else f"{total_ms // 1_000}s", where)
