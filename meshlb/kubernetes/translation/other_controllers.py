"""Reports annotations for other controllers, such as Traefik or Kong, which meshlb cannot apply.

Ignoring a login, an address list or a firewall would expose the application. These are recognized
by words such as `auth` or `allowlist` in their names, which also works for unlisted controllers.
"""

import re
from typing import Final

from meshlb.kubernetes.translation.objects import Finding

LOGIN_ADVICE: Final = (
    "refuse these requests with a route that has `refuse` and `from` or `method`, or "
    "`users_file`; or in the application"
)
ADDRESS_LIST_ADVICE: Final = (
    "refuse these requests with a route that has `refuse`, and `from` or `not_from`"
)
_OFF_VALUES: Final = ("", "false", "off", "0", "none", "disabled", "no", "internet-facing")
"""The values that turn a restriction off. `internet-facing` is the public `scheme` of an AWS ALB.
"""

INTERNAL_ADVICE: Final = (
    "only clients inside the network could reach it: make the Service of the nodes internal too"
)
_MIDDLEWARE_ADVICE: Final = (
    "may have asked for a login or refused requests: do so in the application or in front of the "
    "nodes"
)
_PLAIN_HTTP_ADVICE: Final = (
    "plain HTTP was refused: remove the listener `http`, or have it redirect"
)

_CONTROLLER_DOMAINS: Final = re.compile(
    r"(?:^|\.)(?:nginx\.(?:org|com)|traefik\.\w+|traefik\.ingress\.kubernetes\.io|konghq\.com|"
    r"haproxy\.(?:org|com)|haproxy-ingress\.github\.io|haproxy\.router\.openshift\.io|"
    r"(?:alb|appgw|mse|kong)\.ingress\.kubernetes\.io|projectcontour\.io|contour\.heptio\.com|"
    r"getambassador\.io|apisix\.apache\.org|zalando\.org|ingress\.(?:gcp\.kubernetes\.io|citrix\.com|"
    r"appscode\.com)|networking\.gke\.io|cloud\.google\.com|appprotect\.f5\.com)$"
)
"""Matches the annotation domains (the part before the slash) of known Ingress controllers."""
_TOOL_DOMAINS: Final = re.compile(
    r"(?:^|\.)(?:kubectl\.kubernetes\.io|helm\.sh|argoproj\.io|cert-manager\.io|werf\.io|"
    r"external-dns\.\S+|service(?:\.beta)?\.kubernetes\.io|cattle\.io|toolkit\.fluxcd\.io|stakater\.com)$"
)
"""Matches the annotation domains of tools such as Helm, which do not configure a controller."""

_ADVICE_BY_NAME: Final = (
    (r"^scheme$|private-ip|^internal", INTERNAL_ADVICE),
    (r"allow-http$", _PLAIN_HTTP_ADVICE),
    (
        r"(?:allow|white|deny|black)-?list|source-?range|cidrs?\b|security-group|ip_whitelist|"
        r"(?:allow|deny|block)-ip",
        ADDRESS_LIST_ADVICE,
    ),
    (
        r"\bo?auth(?!ors?$)|oidc|jwt|login|basic-?auth|client-(?:ca|cert|crt)|mtls|mutual|"
        r"verify-client|\bwaf|firewall|modsecurity|app-protect|\biap\b|^deny|blacklist|"
        r"^allowed_(?:users|groups|domains|idp_claims)$|_authenticated_",
        LOGIN_ADVICE,
    ),
    (
        r"middlewares?$|plugins?$|plugin-config|policies$|policy$|backend-config$|frontendconfig|"
        r"conditions\.|skipper-(?:filter|predicate)|tls\.options|snippets?$|override$|getambassador",
        _MIDDLEWARE_ADVICE,
    ),
)
"""Pairs of a regular expression for the names of access rules, and the advice; the first match
wins.
"""
_HARMLESS_NAMES: Final = re.compile(
    r"auth-(?:realm|scope|session|on-un|header|cache|response)|realm$|snippet-version|cors|"
    r"(?:ssl|tls)-policy$|^global-rate-limit-ignored-cidrs$|^manage-backend-security-group-rules$"
)
"""Matches names that resemble an access rule, but only refine another annotation or refuse nobody.
"""


def exposure_advice(name: str, value: str) -> str:
    """Return advice if ignoring an annotation may expose the application; otherwise ""."""
    text = value.strip().lower()
    # Unlike the other annotations, `allow-http` restricts access when it is false.
    is_unrestricted = text == "true" if name == "allow-http" else _is_off(text)
    if re.search("deny|black|block", name.lower()):
        is_unrestricted = text in _OFF_VALUES  # In a deny list, `0.0.0.0/0` is a restriction.
    if name == "scheme" and text in ("http", "https"):
        return ""  # This is a protocol, as in `prometheus.io/scheme`, and not the reach of an ALB.
    # The rest of `conditions.NAME` is the name of a Service, which may have any word in it.
    is_harmless = _HARMLESS_NAMES.search(name.lower()) and not name.startswith("conditions.")
    if is_unrestricted or is_harmless:
        return ""
    return next((advice for regex, advice in _ADVICE_BY_NAME if re.search(regex, name.lower())), "")


def _is_off(text: str) -> bool:
    """Return whether a value turns a restriction off, or is an allow list with `0.0.0.0/0`."""
    # `::/0` alone is not everybody: it keeps all IPv4 clients out.
    return text in _OFF_VALUES or "0.0.0.0/0" in re.split(r"[,\s]+", text)


def finding_of(key: str, value: str) -> Finding | None:
    """Return the warning for an annotation of an Ingress or Service; None if it needs none."""
    domain, _, name = key.rpartition("/")
    if not domain or is_for_tool(key):
        return None
    name = name.removeprefix("ingress.")
    if advice := exposure_advice(name, value):
        return Finding(key, advice, value, is_access_rule=True)
    if name.endswith("static-ip-name"):
        return Finding(key, "give this address to the Service of the nodes")
    if is_for_controller(key) and not _is_off(value.strip().lower()):
        return Finding(key, "meshlb reads only the annotations of ingress-nginx")
    return None


def is_for_tool(key: str) -> bool:
    """Return whether an annotation is for a tool such as Helm, and so for no controller."""
    return bool(_TOOL_DOMAINS.search(key.rpartition("/")[0]))


def is_for_controller(key: str) -> bool:
    """Return whether an annotation is for a known controller other than ingress-nginx."""
    return bool(_CONTROLLER_DOMAINS.search(key.rpartition("/")[0]))
