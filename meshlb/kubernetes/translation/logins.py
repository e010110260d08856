"""Translates the annotations for authenticating clients.

There are two kinds of login: basic authentication against the users in a Secret (`auth-type`), and
an external login service that is asked about each request (`auth-url`), like nginx's
`auth_request`.
"""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.config.values.kinds import HOST_PORT_OR_UNIX
from meshlb.foreign_syntax.nginx.login_urls import auth_path_of, sign_in_of, with_placeholders
from meshlb.foreign_syntax.nginx.templates import has_literal_brace
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.objects import (
    Finding,
    HostIngress,
    Options,
    RejectedError,
    TranslationContext,
    schema_error,
)
from meshlb.model import Address
from meshlb.records import dataclass
from meshlb.text.host_port import split_port

URL_CHARACTERS_MAX: Final = 2_048
"""The longest `auth-url` or `auth-signin`, which is the longest that a route accepts."""

RESPONSE_HEADERS_MAX: Final = 64
"""The most names in `auth-response-headers`. An Ingress with more is rejected."""

_URL: Final = re.compile(r"(https?)://((?:[^/?$@{]|\{host\})+)([^$@][^$]*|)")
"""Splits a URL into its scheme, its host and port, and the rest; no nginx variable may be left."""
_SERVICE_SUFFIXES: Final = ("url", "method", "signin", "signin-redirect-param", "response-headers")
"""The endings that the annotations `auth-*` and the ConfigMap's keys `global-auth-*` share."""


@dataclass(frozen=True, slots=True)
class LoginService:
    """The external service that authenticates clients, from `auth-url`.

    Attributes:
        authority: its host, with the port if the URL has one.
        options: the `auth` option of a route, except for `pool` and `host`.
    """

    authority: str
    has_tls: bool
    options: Options

    def auth_with_own_pool(self, ingress: HostIngress, context: TranslationContext) -> Options:
        """Add a pool for the service's own address, and return the complete `auth` of a route."""
        address = None
        if not schema_error(RouteSettings, "auth.host", self.authority):
            host, port = split_port(self.authority)
            with suppress(ValueError):
                text = str(Address(host, int(port or (443 if self.has_tls else 80))))
                address = HOST_PORT_OR_UNIX.read(text, Path())
        if type(address) is not Address:
            raise RejectedError(
                "auth-url", "expected a host, with or without a port", self.authority
            )

        backend_name = re.sub(r"[^A-Za-z0-9._-]+", "-", address.host).strip("-.")[:63] or "unnamed"
        pool: Options = {"backend": [{"name": backend_name, "address": str(address)}]}
        if self.has_tls:
            is_ip_address = address.host.replace(".", "").isdecimal() or ":" in address.host
            pool["tls"] = {} if is_ip_address else {"server_name": address.host}
        return {
            **self.options,
            "pool": context.add_static_pool(ingress, pool),
            "host": self.authority,
        }


def password_login(
    ingress: HostIngress, annotations: Annotations, context: TranslationContext
) -> Options:
    """Return the route options for basic authentication; empty if the Ingress has none."""
    auth_type = annotations.text("auth-type")
    if auth_type != "basic":
        if auth_type:
            # With `is_access_rule`, a running node rejects the Ingress rather than serve it without
            # a login.
            annotations.warn("auth-type", "expected basic", is_access_rule=True)
        return {}
    secret_type = annotations.text("auth-secret-type")
    secret = annotations.text("auth-secret")
    if secret_type not in ("", "auth-file", "auth-map"):
        raise RejectedError("auth-secret-type", "expected auth-file or auth-map", secret_type)
    try:
        path = context.users_file(ingress, secret, is_map=secret_type == "auth-map")
    except ValueError as error:
        raise RejectedError("auth-secret", str(error)) from None
    login = {"users_file": str(path)}
    if realm := annotations.text("auth-realm"):
        if fault := schema_error(RouteSettings, "realm", realm):
            annotations.warn("auth-realm", f"{fault}; ignored")
        else:
            login["realm"] = realm
    return login


def login_service(
    host: str, annotations: Annotations, config: ControllerConfig
) -> LoginService | None:
    """Return the Ingress's login service, or else the global one of the ConfigMap.

    Return None if there is none. If its URL cannot be translated, add a finding and return None.
    """
    if annotations.has("auth-url"):
        url, method, sign_in_page, redirect_parameter, response_headers = (
            annotations.text(f"auth-{suffix}") for suffix in _SERVICE_SUFFIXES
        )
    elif config.values.get("global-auth-url"):
        if not annotations.flag("enable-global-auth", default=True):
            return None
        url, method, sign_in_page, redirect_parameter, response_headers = (
            config.values.get(f"global-auth-{suffix}", "") for suffix in _SERVICE_SUFFIXES
        )
    else:
        # The Ingress relies on a global login, which may be in a ConfigMap that meshlb lacks.
        if annotations.flag("enable-global-auth") and not config.has_config_map:
            advice = "set `kubernetes.config_map` to the ConfigMap with `global-auth-url`"
            annotations.add_finding(Finding("enable-global-auth", advice, is_access_rule=True))
        return None

    # nginx variables such as `$host` become meshlb's placeholders, such as `{host}`.
    match = _URL.fullmatch(with_placeholders(url)) if len(url) <= URL_CHARACTERS_MAX else None
    if match is None:
        path = ""
    elif match[3].startswith(("/", "{")):
        path = match[3]
    else:
        path = f"/{match[3]}"
    if match is None or has_literal_brace(url) or schema_error(RouteSettings, "auth.path", path):
        advice = "expected a URL with no other variables than scheme, host, method and request_uri"
        annotations.add_finding(Finding("auth-url", advice, url, is_access_rule=True))
        return None

    options: Options = {"path": auth_path_of(path)}
    if annotations.has("auth-url"):
        always_sets_cookie = annotations.flag("auth-always-set-cookie")
    else:
        always_sets_cookie = config.flag("global-auth-always-set-cookie", default=False)
    if not always_sets_cookie:
        options["cookies_on_errors"] = False
    if method.upper() not in ("", "GET"):
        if fault := schema_error(RouteSettings, "auth.method", method):
            annotations.add_finding(Finding("auth-method", fault, method, is_access_rule=True))
        else:
            options["method"] = method
    if header_names := _parse_response_headers(response_headers):
        options["fields"] = header_names
    if sign_in_page and (sign_in := _sign_in_url(sign_in_page, redirect_parameter or "rd")):
        options["sign_in"] = sign_in
    elif sign_in_page:
        annotations.add_finding(
            Finding("auth-signin", "cannot be translated; clients get the 401", sign_in_page)
        )

    authority = match[2].replace("{host}", host).lower()
    has_tls = match[1] == "https"
    return LoginService(authority, has_tls, options)


def _parse_response_headers(text: str) -> list[str]:
    """Parse `auth-response-headers`, which pods get from the login service, never from a client."""
    names = list(dict.fromkeys(filter(None, map(str.strip, text.split(",")))))
    if len(names) > RESPONSE_HEADERS_MAX:
        raise RejectedError(
            "auth-response-headers", f"expected at most {RESPONSE_HEADERS_MAX} names"
        )
    # Clients get the service's cookies anyway, and `Set-Cookie` is not a request header.
    names = [name for name in names if name.lower() != "set-cookie"]
    for name in names:
        if "=" in name or schema_error(RouteSettings, "auth.fields", name):
            raise RejectedError("auth-response-headers", "meshlb cannot set this header", name)
    return names


def _sign_in_url(page_url: str, parameter: str) -> str:
    """Return the `sign_in` option for the URL of a login page; empty if it cannot be translated.

    The query parameter named `parameter` tells that page where to send the client afterwards.
    """
    if len(page_url) + len(parameter) > URL_CHARACTERS_MAX:
        return ""
    if f"?{parameter}=" not in page_url and f"&{parameter}=" not in page_url:
        page_url += f"{'&' if '?' in page_url else '?'}{parameter}=$scheme://$host$request_uri"
    return sign_in_of(page_url)
