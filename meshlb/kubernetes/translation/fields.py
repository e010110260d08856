"""The header fields that ingress-nginx adds to all requests and responses of a listener.

Pods get `X-Real-IP`, `X-Request-ID`, `X-Forwarded-Port`, `X-Forwarded-Scheme` and `X-Scheme`, and
never `Proxy`; clients get HSTS. A listener's `headers` take precedence. A listener without TLS
behind a trusted proxy sends neither the port nor the last two fields; pods read `X-Forwarded-Proto`
there. Pods get a client's own `X-Request-ID`; the access log has it only from a trusted proxy.
"""

from typing import Final

from meshlb.config.schema import HeaderSettings, ListenerSettings
from meshlb.config.values.kinds import HeaderFields
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.objects import Options, fault_of

_OF_THE_SCHEME: Final = ("X-Forwarded-Scheme", "X-Scheme")

_ORIGINAL: Final = {"X-Original-Forwarded-For": "{client}", "X-Original-Forwarded-Host": "{host}"}
"""The headers in which ingress-nginx passes on the `X-Forwarded-*` values that it received."""


def usual_fields(config: ControllerConfig, *, has_tls: bool, is_fronted: bool = False) -> Options:
    """Return the `headers` of a listener.

    Args:
        is_fronted: a proxy in front may have used another scheme and port than the listener.
    """
    added = {"X-Real-IP": "{client}"}
    removed = ["Proxy"]
    if is_fronted:  # Applications behind a cloud's load balancer look for their clients there.
        added |= _ORIGINAL
    else:
        removed += _ORIGINAL
    if is_fronted and not has_tls:
        headers: Options = {"set_request": added, "remove_request": [*removed, *_OF_THE_SCHEME]}
    else:
        added |= dict.fromkeys(_OF_THE_SCHEME, "https" if has_tls else "http")
        added["X-Forwarded-Port"] = "443" if has_tls else "80"
        headers = {"set_request": added, "remove_request": [*removed]}
    if config.flag("generate-request-id", default=True):
        headers["default_request"] = {"X-Request-ID": "{request_id}"}
    if has_tls and config.flag("hsts", default=True):
        age = config.values.get("hsts-max-age", "")
        policy = f"max-age={age if age.isascii() and age.isdecimal() else 31536000}"
        policy += "; includeSubDomains" * config.flag("hsts-include-subdomains", default=True)
        policy += "; preload" * config.flag("hsts-preload", default=False)
        headers["set_response"] = {"Strict-Transport-Security": policy}
    hidden = config.listed("hide-headers")
    if names := [each for each in hidden if not fault_of(HeaderSettings, "remove_response", each)]:
        headers["remove_response"] = names
    return headers


def headers_of(
    listener: ListenerSettings, config: ControllerConfig, *, public_port: int | None = None
) -> HeaderSettings:
    """Return the listener's `headers`, and the fields of ingress-nginx that these do not name."""
    own = listener.headers
    is_fronted = bool(listener.trusted_proxies or listener.proxy_protocol)
    usual = usual_fields(config, has_tls=listener.tls is not None, is_fronted=is_fronted)
    if public_port and "X-Forwarded-Port" in usual["set_request"]:
        usual["set_request"]["X-Forwarded-Port"] = str(public_port)
    usual["default_response"] = {"Server": "meshlb"}
    changes: Options = {}
    for side in ("request", "response"):
        removed = getattr(own, f"remove_{side}")
        options = [f"{action}_{side}" for action in ("set", "add", "default")]
        named = {name.lower() for option in options for name, _ in getattr(own, option)}
        named.update(name.lower() for name in removed)
        for option in usual.keys() & options:
            further = (each for each in usual[option].items() if each[0].lower() not in named)
            changes[option] = HeaderFields((*getattr(own, option), *further))
        unnamed = (each for each in usual.get(f"remove_{side}", ()) if each.lower() not in named)
        changes[f"remove_{side}"] = (*removed, *unnamed)
    return own.model_copy(update=changes)
