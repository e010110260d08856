"""Translates the annotations of a canary into the routes that replace one route of its primary.

The primary is the ordinary Ingress for the same path. Its route is copied, with its access rules,
limits and headers; the canary only supplies other pods. As in ingress-nginx, a session's cookie
decides first, then `canary-by-header`, `canary-by-cookie` and `canary-weight`.
"""

import re
from collections.abc import Iterator
from fractions import Fraction
from typing import Final, NamedTuple

from meshlb.config.schema import RouteSettings
from meshlb.config.values.pool_weights import BACKUP
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.objects import Finding, Options, fault_of
from meshlb.model import WEIGHT_MAX

TOTAL_MIN: Final = 100
"""The least `canary-weight-total`; ingress-nginx uses it in place of a smaller one."""

ROUNDING_MAX: Final = Fraction(1, 100)
"""The relative error by which a canary's share may be rounded without a note."""

_ALWAYS: Final = "^always$"
_NEVER: Final = "^never$"


class Choice(NamedTuple):
    """A condition by which clients choose their version."""

    condition: Options
    is_for_canary: bool


class Canary(NamedTuple):
    """What a canary asks for.

    Attributes:
        share: its part of the new sessions for which no choice applies.
    """

    choices: tuple[Choice, ...]
    share: Fraction

    def routes(self, route: Options, pool: str, *, has_keys: bool) -> Iterator[Options]:
        """Yield the routes that replace `route`, in order.

        Args:
            pool: the canary's pool.
            has_keys: sessions have another key than a load-balancer cookie. A choice outranks
                these, because a tester cannot get rid of them.
        """
        primary = route["pool"]
        rest = {option: value for option, value in route.items() if option != "pool"}
        for condition, is_for_canary in self.choices:
            chosen: Options = {"split": _split(primary, pool, Fraction(is_for_canary))}
            if has_keys:
                chosen = {"pool": pool if is_for_canary else primary}
            yield {**rest, "also": [*rest.get("also", ()), condition], **chosen}
        yield {**rest, "split": _split(primary, pool, self.share)}


def _split(primary: str, canary: str, share: Fraction) -> Options:
    """Return the weights for a share. The primary always stands in for a canary without pods."""
    percent = share * 100
    part, total = (percent.numerator, 100) if percent.denominator == 1 else share.as_integer_ratio()
    return {primary: total - part or BACKUP, canary: part}


def canary_of(asked: Annotations) -> Canary:
    """Return what an object with `canary` asks for. An invalid annotation is noted and ignored."""
    if asked.text("affinity-canary-behavior") == "legacy":
        asked.note("affinity-canary-behavior", "sessions stay with the canary too")
    return Canary((*_by_header(asked), *_by_cookie(asked)), _share(asked))


def _share(asked: Annotations) -> Fraction:
    total = max(asked.number("canary-weight-total") or 0, TOTAL_MIN)
    exact = Fraction(min(asked.number("canary-weight") or 0, total), total)
    if not 0 < exact < 1:
        return exact
    least = Fraction(1, WEIGHT_MAX)
    share = min(max(exact.limit_denominator(WEIGHT_MAX), least), 1 - least)
    if abs(share - exact) > min(exact, 1 - exact) * ROUNDING_MAX:
        asked.note("canary-weight", f"is too fine, so the canary gets {share} of the new sessions")
    return share


def _by_header(asked: Annotations) -> tuple[Choice, ...]:
    if value := asked.text("canary-by-header-value"):
        subject = "canary-by-header-value"
        wanted = {f"^{re.escape(value)}$": True}
    elif pattern := asked.text("canary-by-header-pattern"):
        subject = "canary-by-header-pattern"
        wanted = {pattern: True}
    else:
        subject = "canary-by-header"
        wanted = {_ALWAYS: True, _NEVER: False}
    return _choices(asked, subject, "header_regex", asked.text("canary-by-header"), wanted)


def _by_cookie(asked: Annotations) -> tuple[Choice, ...]:
    name = asked.text("canary-by-cookie")
    wanted = {_ALWAYS: True, _NEVER: False}
    return _choices(asked, "canary-by-cookie", "cookie_regex", name, wanted)


def _choices(
    asked: Annotations, subject: str, option: str, name: str, wanted: dict[str, bool]
) -> tuple[Choice, ...]:
    """Return a choice for each expression that the header or cookie `name` may match."""
    if not name:
        return ()
    for expression in wanted:
        if fault := fault_of(RouteSettings, option, {name: expression}):
            asked.add(Finding(subject, f"{fault}; ignored", asked.text(subject)))
            return ()
    return tuple(Choice({option: {name: each}}, wanted[each]) for each in wanted)
