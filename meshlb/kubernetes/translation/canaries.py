"""Translates the annotations of a canary Ingress into routes that split traffic between two pools.

The canary's primary is the ordinary Ingress for the same path. Each route to the primary's pool is
copied, with its access rules, limits and headers; the canary only supplies other pods. As in
ingress-nginx, a session's cookie decides first, then `canary-by-header`, `canary-by-cookie` and
`canary-weight`.
"""

import re
from collections.abc import Iterator
from fractions import Fraction
from typing import Final, NamedTuple

from meshlb.config.schema import RouteSettings
from meshlb.config.values.pool_weights import BACKUP_WORD
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.objects import Finding, Options, schema_error
from meshlb.model import WEIGHT_MAX

WEIGHT_TOTAL_MIN: Final = 100
"""The smallest `canary-weight-total`; ingress-nginx uses it in place of a smaller value."""

ROUNDING_ERROR_MAX: Final = Fraction(1, 100)
"""The relative error by which a canary's share may be rounded without a warning."""

_ALWAYS: Final = "^always$"
_NEVER: Final = "^never$"


class CanaryCondition(NamedTuple):
    """A header or cookie condition that sends a request to the canary, or else to the primary."""

    condition: Options
    is_for_canary: bool


class CanaryRules(NamedTuple):
    """The rules by which a canary Ingress gets traffic.

    Attributes:
        conditions: the header and cookie conditions, in the order in which they are tried.
        share: the canary's fraction of the new sessions that meet none of these conditions.
    """

    conditions: tuple[CanaryCondition, ...]
    share: Fraction

    def routes(
        self, route: Options, canary_pool: str, *, has_non_cookie_affinity: bool
    ) -> Iterator[Options]:
        """Yield the routes that replace `route`, a route to the primary's pool, in order.

        Args:
            has_non_cookie_affinity: whether sessions are identified by something other than the
                load balancer's cookie, such as the client's address. A tester cannot get rid of
                such a session, so the header and cookie conditions then take precedence over it.
        """
        primary_pool = route["pool"]
        common = {option: value for option, value in route.items() if option != "pool"}
        for condition, is_for_canary in self.conditions:
            # A split of 100 % to 0 % steers only new sessions; existing ones keep their pool.
            target: Options = {
                "split": _split_weights(primary_pool, canary_pool, Fraction(is_for_canary))
            }
            if has_non_cookie_affinity:
                target = {"pool": canary_pool if is_for_canary else primary_pool}
            # `also` has further conditions of a route, all of which a request must meet.
            yield {**common, "also": [*common.get("also", ()), condition], **target}
        yield {**common, "split": _split_weights(primary_pool, canary_pool, self.share)}


def _split_weights(primary_pool: str, canary_pool: str, share: Fraction) -> Options:
    """Return the weights that give the canary `share`, as percentages if these are whole.

    A primary with weight 0 becomes the backup, so that it stands in for a canary without pods.
    """
    percent = share * 100
    if percent.denominator == 1:
        canary_weight, total = percent.numerator, 100
    else:
        canary_weight, total = share.as_integer_ratio()
    return {primary_pool: (total - canary_weight) or BACKUP_WORD, canary_pool: canary_weight}


def parse_canary(annotations: Annotations) -> CanaryRules:
    """Parse the annotations of a canary Ingress. An invalid one is reported and ignored."""
    if annotations.text("affinity-canary-behavior") == "legacy":
        annotations.warn("affinity-canary-behavior", "sessions stay with the canary too")
    return CanaryRules(
        (*_header_conditions(annotations), *_cookie_conditions(annotations)),
        _canary_share(annotations),
    )


def _canary_share(annotations: Annotations) -> Fraction:
    """Return the canary's share of new sessions, rounded to weights that a split accepts."""
    total = max(annotations.number("canary-weight-total") or 0, WEIGHT_TOTAL_MIN)
    exact = Fraction(min(annotations.number("canary-weight") or 0, total), total)
    if not 0 < exact < 1:
        return exact
    # Rounding must not turn a small share into 0, or a large one into 1.
    smallest = Fraction(1, WEIGHT_MAX)
    share = min(max(exact.limit_denominator(WEIGHT_MAX), smallest), 1 - smallest)
    if abs(share - exact) > min(exact, 1 - exact) * ROUNDING_ERROR_MAX:
        annotations.warn(
            "canary-weight", f"is too fine, so the canary gets {share} of the new sessions"
        )
    return share


def _header_conditions(annotations: Annotations) -> tuple[CanaryCondition, ...]:
    """Return the conditions for `canary-by-header`; a value takes precedence over a pattern."""
    if value := annotations.text("canary-by-header-value"):
        annotation = "canary-by-header-value"
        is_canary_by_regex = {f"^{re.escape(value)}$": True}
    elif pattern := annotations.text("canary-by-header-pattern"):
        annotation = "canary-by-header-pattern"
        is_canary_by_regex = {pattern: True}
    else:
        annotation = "canary-by-header"
        is_canary_by_regex = {_ALWAYS: True, _NEVER: False}
    return _regex_conditions(
        annotations,
        annotation,
        "header_regex",
        annotations.text("canary-by-header"),
        is_canary_by_regex,
    )


def _cookie_conditions(annotations: Annotations) -> tuple[CanaryCondition, ...]:
    name = annotations.text("canary-by-cookie")
    is_canary_by_regex = {_ALWAYS: True, _NEVER: False}
    return _regex_conditions(
        annotations, "canary-by-cookie", "cookie_regex", name, is_canary_by_regex
    )


def _regex_conditions(
    annotations: Annotations,
    annotation: str,
    option: str,
    name: str,
    is_canary_by_regex: dict[str, bool],
) -> tuple[CanaryCondition, ...]:
    """Return a condition for each regular expression that the header or cookie `name` may match.

    Args:
        annotation: the annotation to warn about if an expression is invalid.
        option: the option of a route that tests the header or cookie.
        is_canary_by_regex: for each expression, whether a match selects the canary or the primary.
    """
    if not name:
        return ()
    for expression in is_canary_by_regex:
        if fault := schema_error(RouteSettings, option, {name: expression}):
            annotations.add_finding(
                Finding(annotation, f"{fault}; ignored", annotations.text(annotation))
            )
            return ()
    return tuple(
        CanaryCondition({option: {name: regex}}, is_canary_by_regex[regex])
        for regex in is_canary_by_regex
    )
