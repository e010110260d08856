"""Adds the headers that ingress-nginx adds to all requests and responses of a listener.

Pods get `X-Real-IP`, `X-Request-ID`, `X-Forwarded-Port`, `X-Forwarded-Scheme` and `X-Scheme`, and
never `Proxy`; clients get HSTS. The listener's own `headers` option takes precedence.

A listener without TLS behind a trusted proxy does not set `X-Forwarded-Port`, `X-Forwarded-Scheme`
or `X-Scheme`; pods read `X-Forwarded-Proto` there. If a client sends its own `X-Request-ID`, pods
get it, but the access log has it only if it comes from a trusted proxy.
"""

from typing import Final

from meshlb.config.schema import HeaderSettings, ListenerSettings
from meshlb.config.values.kinds import HeaderFields
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.objects import Options, schema_error

_SCHEME_HEADERS: Final = ("X-Forwarded-Scheme", "X-Scheme")

_ORIGINAL_FORWARDED_HEADERS: Final = {
    "X-Original-Forwarded-For": "{client}",
    "X-Original-Forwarded-Host": "{host}",
}
"""The headers in which ingress-nginx passes on the `X-Forwarded-*` values that it received."""


def ingress_nginx_headers(
    config: ControllerConfig, *, has_tls: bool, is_behind_proxy: bool = False
) -> Options:
    """Return the `headers` option that makes a listener add the headers of ingress-nginx.

    Args:
        config: the settings in the ConfigMap of ingress-nginx.
        is_behind_proxy: whether the listener is behind another proxy, at which clients may have
            used a different scheme and port.
    """
    added = {"X-Real-IP": "{client}"}
    removed = ["Proxy"]
    if is_behind_proxy:  # Applications behind a cloud's load balancer look for their clients there.
        added |= _ORIGINAL_FORWARDED_HEADERS
    else:
        removed += _ORIGINAL_FORWARDED_HEADERS

    if is_behind_proxy and not has_tls:
        # The proxy in front may have terminated TLS, so the client's scheme and port are unknown.
        headers: Options = {"set_request": added, "remove_request": [*removed, *_SCHEME_HEADERS]}
    else:
        added |= dict.fromkeys(_SCHEME_HEADERS, "https" if has_tls else "http")
        added["X-Forwarded-Port"] = "443" if has_tls else "80"
        headers = {"set_request": added, "remove_request": [*removed]}
    if config.flag("generate-request-id", default=True):
        # A `default_…` header is added only to a message that lacks it.
        headers["default_request"] = {"X-Request-ID": "{request_id}"}

    if has_tls and config.flag("hsts", default=True):
        max_age = config.values.get("hsts-max-age", "")
        is_number = max_age.isascii() and max_age.isdecimal()
        hsts = f"max-age={max_age if is_number else 31536000}"  # The default is one year.
        if config.flag("hsts-include-subdomains", default=True):
            hsts += "; includeSubDomains"
        if config.flag("hsts-preload", default=False):
            hsts += "; preload"
        headers["set_response"] = {"Strict-Transport-Security": hsts}

    hidden = config.get_list("hide-headers")
    valid_names = [
        name for name in hidden if not schema_error(HeaderSettings, "remove_response", name)
    ]
    if valid_names:
        headers["remove_response"] = valid_names
    return headers


def merged_listener_headers(
    listener: ListenerSettings, config: ControllerConfig, *, public_port: int | None = None
) -> HeaderSettings:
    """Return the listener's `headers` option, extended by the headers of ingress-nginx.

    A header that the listener itself sets, adds or removes is left as configured.

    Args:
        public_port: the port that clients connect to, for `X-Forwarded-Port`; None: 80 or 443.
    """
    configured = listener.headers
    is_behind_proxy = bool(listener.trusted_proxies or listener.proxy_protocol)
    defaults = ingress_nginx_headers(
        config, has_tls=listener.tls is not None, is_behind_proxy=is_behind_proxy
    )
    if public_port and "X-Forwarded-Port" in defaults["set_request"]:
        defaults["set_request"]["X-Forwarded-Port"] = str(public_port)
    defaults["default_response"] = {"Server": "meshlb"}

    changes: Options = {}
    for side in ("request", "response"):
        removed = getattr(configured, f"remove_{side}")
        options = [f"{action}_{side}" for action in ("set", "add", "default")]
        configured_names = {
            name.lower() for option in options for name, _ in getattr(configured, option)
        }
        configured_names.update(name.lower() for name in removed)

        for option in defaults.keys() & options:
            extra_headers = (
                header
                for header in defaults[option].items()
                if header[0].lower() not in configured_names
            )
            changes[option] = HeaderFields((*getattr(configured, option), *extra_headers))
        extra_removals = (
            name
            for name in defaults.get(f"remove_{side}", ())
            if name.lower() not in configured_names
        )
        changes[f"remove_{side}"] = (*removed, *extra_removals)
    return configured.model_copy(update=changes)
