"""Interprets Ingress objects for the load balancers of AWS, Azure and Google: paths and actions."""

import json
import re
from typing import Any, Final

from meshlb.foreign_config.draft import Options, fits, fixed_answer, refusal
from meshlb.foreign_config.notes import ROUTE_LOST, Notes
from meshlb.migration.ingress.yaml_nodes import YamlNode

ACTIONS: Final = "alb.ingress.kubernetes.io/actions."

_CLOUDS: Final = {
    "AWS": re.compile(r"alb\b|alb\.ingress\.kubernetes\.io/"),
    "Azure": re.compile(r"azure[/-]application-gateway|appgw\.ingress\.kubernetes\.io/"),
    "Google": re.compile(
        r"gce\b|networking\.gke\.io/|ingress\.gcp\.kubernetes\.io/|"
        r"kubernetes\.io/ingress\.(?:allow-http|(?:global|regional)-static-ip-name)"
    ),
}
"""Matches the classes and annotations of each cloud's load balancer."""


def cloud_of(class_name: str, annotations: YamlNode) -> str:
    """Return the cloud whose load balancer reads an Ingress; empty for other controllers."""
    names = [class_name, *(key for key, _ in annotations.items())]
    if any("nginx" in name for name in names):
        return ""
    return next((cloud for cloud, pattern in _CLOUDS.items() if any(map(pattern.match, names))), "")


def is_exact(path: YamlNode, cloud: str) -> bool:
    """Return whether a cloud defaults to an exact match for this path, which has no `*`."""
    text = path["path"].text
    is_typed = path["pathType"].text in ("Exact", "Prefix")
    # For Azure `/` always is the whole site.
    return bool(cloud and text) and not is_typed and (text, cloud) != ("/", "Azure")


def action_of(annotations: YamlNode, name: str, notes: Notes) -> Options | None:
    """Return the route options for an AWS ALB action, which a rule names in place of a Service.

    None, with a note, if it has no counterpart.
    """
    action = annotations[ACTIONS + name]
    try:
        options = _options_of(_with_lower_case_keys(json.loads(action.text)))
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        options = None
    if options is None:
        instead = "cannot be converted: write a route with `redirect` or `refuse` in its place"
        notes.add(action.place, f"actions.{name}", ROUTE_LOST + instead)
    return options


def _options_of(action: Any) -> Options | None:
    if action["type"] == "fixed-response":
        fixed_response = action["fixedresponseconfig"]
        status = str(fixed_response["statuscode"])
        text = fixed_response.get("messagebody", "")
        answer = fixed_answer(status, text, fixed_response.get("contenttype", ""))
        if int(status) >= 400 and not (text and answer):
            return refusal(int(status))
        return None if answer is None else {"answer": answer}
    to = action["redirectconfig"]
    protocol = to.get("protocol", "HTTPS").lower().replace("#{protocol}", "https")
    host = to.get("host", "#{host}").replace("#{host}", "{host}")
    url = f"{protocol}://{host}{to.get('path', '').replace('/#{path}', '')}"
    if url == "https://{host}" or not fits("listener.*.routes.*.redirect", url):
        return None
    return {"redirect": url, "redirect_status": 301 if to.get("statuscode") == "HTTP_301" else 302}


def _with_lower_case_keys(found: Any) -> Any:
    """Return `found` with keys in lower case, because people write both `Type` and `type`."""
    if isinstance(found, dict):
        return {key.lower(): _with_lower_case_keys(value) for key, value in found.items()}
    return found
