"""Translates the annotations for logins: a Secret with users, or a service that is asked."""

import re
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.foreign_config.addresses import backend_address
from meshlb.foreign_config.nginx.logins import sign_in_of, with_placeholders
from meshlb.kubernetes.translation.annotations import Annotations
from meshlb.kubernetes.translation.config_map import ControllerConfig
from meshlb.kubernetes.translation.objects import (
    Finding,
    HostIngress,
    Options,
    RejectedError,
    Surroundings,
    fault_of,
)
from meshlb.records import dataclass

URL_CHARACTERS_MAX: Final = 2_048
"""The longest `auth-url` or `auth-signin`; a route accepts no longer one."""

FIELDS_MAX: Final = 64
"""The most `auth-response-headers`. An object with more is rejected."""

_URL: Final = re.compile(r"(https?)://((?:[^/?$@{]|\{host\})+)([^$@][^$]*|)")
_SERVICE_PARTS: Final = ("url", "method", "signin", "signin-redirect-param", "response-headers")


@dataclass(frozen=True, slots=True)
class LoginService:
    """The service of `auth-url`.

    Attributes:
        site: its host, with the port if the URL has one.
        options: the `auth` of a route, without `pool` and `host`.
    """

    site: str
    has_tls: bool
    options: Options

    def elsewhere(self, ingress: HostIngress, surroundings: Surroundings) -> Options:
        """Return the `auth` of a route, if the service is not a path of the same host."""
        address = backend_address(self.site, 443 if self.has_tls else 80)
        if address is None or fault_of(RouteSettings, "auth.host", self.site):
            raise RejectedError("auth-url", "expected a host, with or without a port", self.site)
        name = re.sub(r"[^A-Za-z0-9._-]+", "-", address.host).strip("-.")[:63] or "unnamed"
        pool: Options = {"backend": [{"name": name, "address": str(address)}]}
        if self.has_tls:
            is_named = not address.host.replace(".", "").isdecimal() and ":" not in address.host
            pool["tls"] = {"server_name": address.host} if is_named else {}
        return {**self.options, "pool": surroundings.listed_pool(ingress, pool), "host": self.site}


def password_login(ingress: HostIngress, asked: Annotations, surroundings: Surroundings) -> Options:
    """Return the options of a route for `auth-type`; empty if there is none."""
    kind = asked.text("auth-type")
    if kind != "basic":
        if kind:
            asked.note("auth-type", "expected basic", is_access_rule=True)
        return {}
    form = asked.text("auth-secret-type")
    secret = asked.text("auth-secret")
    if form not in ("", "auth-file", "auth-map"):
        raise RejectedError("auth-secret-type", "expected auth-file or auth-map", form)
    try:
        path = surroundings.users_file(ingress, secret, is_map=form == "auth-map")
    except ValueError as error:
        raise RejectedError("auth-secret", str(error)) from None
    login = {"users_file": str(path)}
    if realm := asked.text("auth-realm"):
        if fault := fault_of(RouteSettings, "realm", realm):
            asked.note("auth-realm", f"{fault}; ignored")
        else:
            login["realm"] = realm
    return login


def login_service(host: str, asked: Annotations, config: ControllerConfig) -> LoginService | None:
    """Return the service that an object names, or else the one of the ConfigMap."""
    if asked.has("auth-url"):
        url, method, page, parameter, fields = (
            asked.text(f"auth-{each}") for each in _SERVICE_PARTS
        )
    elif config.values.get("global-auth-url"):
        if not asked.flag("enable-global-auth", default=True):
            return None
        url, method, page, parameter, fields = (
            config.values.get(f"global-auth-{each}", "") for each in _SERVICE_PARTS
        )
    else:
        if asked.flag("enable-global-auth") and not config.is_read:
            advice = "set `kubernetes.config_map` to the ConfigMap with `global-auth-url`"
            asked.add(Finding("enable-global-auth", advice, is_access_rule=True))
        return None
    match = _URL.fullmatch(with_placeholders(url)) if len(url) <= URL_CHARACTERS_MAX else None
    path = "" if match is None else match[3] if match[3].startswith(("/", "{")) else f"/{match[3]}"
    if match is None or "{" in url.replace("${", "") or fault_of(RouteSettings, "auth.path", path):
        advice = "expected a URL with no other variables than scheme, host, method and request_uri"
        asked.add(Finding("auth-url", advice, url, is_access_rule=True))
        return None
    options: Options = {"path": path}
    if not (
        asked.flag("auth-always-set-cookie")
        if asked.has("auth-url")
        else config.flag("global-auth-always-set-cookie", default=False)
    ):
        options["cookies_on_errors"] = False
    if method.upper() not in ("", "GET"):
        if fault := fault_of(RouteSettings, "auth.method", method):
            asked.add(Finding("auth-method", fault, method, is_access_rule=True))
        else:
            options["method"] = method
    if names := _granted(fields):
        options["fields"] = names
    if page and (sign_in := _sign_in(page, parameter or "rd")):
        options["sign_in"] = sign_in
    elif page:
        asked.add(Finding("auth-signin", "cannot be translated; clients get the 401", page))
    return LoginService(match[2].replace("{host}", host).lower(), match[1] == "https", options)


def _granted(text: str) -> list[str]:
    """Parse `auth-response-headers`, which pods get from the login service, never from a client."""
    names = list(dict.fromkeys(filter(None, map(str.strip, text.split(",")))))
    if len(names) > FIELDS_MAX:
        raise RejectedError("auth-response-headers", f"expected at most {FIELDS_MAX} names")
    # Clients get the service's cookies anyway, and a request has no such field.
    names = [name for name in names if name.lower() != "set-cookie"]
    for name in names:
        if "=" in name or fault_of(RouteSettings, "auth.fields", name):
            raise RejectedError("auth-response-headers", "meshlb cannot set this header", name)
    return names


def _sign_in(page: str, parameter: str) -> str:
    if len(page) + len(parameter) > URL_CHARACTERS_MAX:
        return ""
    if f"?{parameter}=" not in page and f"&{parameter}=" not in page:
        page += f"{'&' if '?' in page else '?'}{parameter}=$scheme://$host$request_uri"
    return sign_in_of(page)
