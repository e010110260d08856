"""Translates `enable-cors` and its annotations into the option `cors` of a route."""

from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.schema.cors import ANY_ORIGIN
from meshlb.config.values.kinds import show_duration
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.objects import Finding, Options, option_kind, schema_error

LIST_ITEMS_MAX: Final = 256
"""The most origins, methods or header names in one annotation. Further ones are left out."""

DEFAULT_MAX_AGE_S: Final = 1_728_000
"""The default of `cors-max-age` in ingress-nginx."""

_LIST_OPTIONS: Final = (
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


def cors_options(annotations: Annotations) -> Options:
    """Return the route options for CORS; empty if it is off, or if no valid origin is allowed.

    An invalid origin is left out. ingress-nginx would allow all origins in its place.
    """
    if not annotations.flag("enable-cors"):
        return {}
    cors: Options = {
        option: values
        for option, annotation, default in _LIST_OPTIONS
        if (values := _valid_items(annotations, annotation, option, default))
    }
    max_age_s = annotations.number("cors-max-age")
    # This is the largest `max_age` that a route accepts.
    limit_s = option_kind(RouteSettings, "cors.max_age").value_range[1]
    cors["max_age"] = show_duration(
        min(DEFAULT_MAX_AGE_S if max_age_s is None else max_age_s, limit_s)
    )
    cors["credentials"] = annotations.flag("cors-allow-credentials", default=True)
    return {"cors": cors} if "origins" in cors else {}


def _valid_items(annotations: Annotations, annotation: str, option: str, default: str) -> list[str]:
    """Return the items of a list annotation that are valid for `cors.<option>`; warn of others."""
    values = (annotations.text(annotation) or default).replace(",", " ").split()
    if len(values) > LIST_ITEMS_MAX:
        annotations.add_finding(
            Finding(
                annotation, f"expected at most {LIST_ITEMS_MAX} values; the others are left out"
            )
        )
    valid = []
    for value in values[:LIST_ITEMS_MAX]:
        if "**" in value:  # It would allow more origins than in ingress-nginx.
            annotations.add_finding(
                Finding(annotation, "expected at most one `*`; left out", value)
            )
        elif fault := schema_error(RouteSettings, f"cors.{option}", value):
            annotations.add_finding(Finding(annotation, f"{fault}; left out", value))
        else:
            valid.append(value)
    return valid
