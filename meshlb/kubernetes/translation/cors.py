"""Translates `enable-cors` and its annotations into the option `cors` of a route."""

from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.cors import ANY_ORIGIN
from meshlb.config.values.kinds import show_duration
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.objects import Finding, Options, fault_of, kind_of

WORDS_MAX: Final = 256
"""The most origins, methods or header names in one annotation. Further ones are left out."""

MAX_AGE_S: Final = 1_728_000
"""The default of `cors-max-age` in ingress-nginx."""

_LISTS: Final = (
    ("origins", "cors-allow-origin", ANY_ORIGIN),
    ("methods", "cors-allow-methods", "GET, PUT, POST, DELETE, PATCH, OPTIONS"),
    (
        "headers",
        "cors-allow-headers",
        "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,"
        "Range,Authorization",
    ),
    ("expose", "cors-expose-headers", ""),
)
"""The CORS options that are lists, as (meshlb's option, annotation, default of ingress-nginx)."""


def cors_of(asked: Annotations) -> Options:
    """Return the route options for CORS; empty if it is off, or if no valid origin is allowed.

    An invalid origin is left out. ingress-nginx would allow all origins in its place.
    """
    if not asked.flag("enable-cors"):
        return {}
    cors: Options = {
        option: values
        for option, annotation, default in _LISTS
        if (values := _words(asked, annotation, option, default))
    }
    max_age_s = asked.number("cors-max-age")
    limit_s = kind_of(RouteSettings, "cors.max_age").between[1]
    cors["max_age"] = show_duration(min(MAX_AGE_S if max_age_s is None else max_age_s, limit_s))
    cors["credentials"] = asked.flag("cors-allow-credentials", default=True)
    return {"cors": cors} if "origins" in cors else {}


def _words(asked: Annotations, name: str, option: str, default: str) -> list[str]:
    """Return the items of a list annotation that are valid for `cors.<option>`; warn of others."""
    values = (asked.text(name) or default).replace(",", " ").split()
    if len(values) > WORDS_MAX:
        asked.add(Finding(name, f"expected at most {WORDS_MAX} values; the others are left out"))
    valid = []
    for value in values[:WORDS_MAX]:
        if "**" in value:  # It would allow more origins than in ingress-nginx.
            asked.add(Finding(name, "expected at most one `*`; left out", value))
        elif fault := fault_of(RouteSettings, f"cors.{option}", value):
            asked.add(Finding(name, f"{fault}; left out", value))
        else:
            valid.append(value)
    return valid
