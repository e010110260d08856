"""Translates an `auth_request` whose `location` is in the same `server-snippet`."""

import re
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.foreign_syntax.nginx.login_urls import auth_path_of
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import has_literal_brace
from meshlb.kubernetes.translation.locations import matches
from meshlb.kubernetes.translation.logins import LoginService
from meshlb.kubernetes.translation.objects import schema_error
from meshlb.kubernetes.translation.snippets.conditions import regex_of
from meshlb.kubernetes.translation.snippets.directives import UnsupportedError, harmless_advice

_ADVICE: Final = (
    "expected a `location =` for its path in the same `server-snippet`, with `internal` and a"
    " `proxy_pass` to a fixed URL; or use `auth-url`"
)
_is_done_anyway = re.compile(
    r"""internal|proxy_pass_request_body\ off
    |proxy_set_header\ (?i:content-length\ |x-original-uri\ \$request_uri
    |x-original-method\ \$request_method|x-real-ip\ \$remote_addr)""",
    re.VERBOSE,
).fullmatch
_split_url = re.compile(r"(https?)://([\w.:-]+)(/[^${]*)?", re.ASCII).fullmatch


def login_of(auth_request: Directive, location: Directive | None) -> LoginService:
    """Return the service that `auth_request` asks; `location` is the exact one for its path."""
    if location is None or "internal" not in location.child_names or "?" in auth_request.value:
        raise UnsupportedError(auth_request, _ADVICE)
    passes = [*location.find_all("proxy_pass")]
    url = _split_url(" ".join(word for each in passes for word in each.words))
    # That upstream exists only in ingress-nginx.
    if url is None or url[2] == "upstream_balancer":
        raise UnsupportedError(auth_request, _ADVICE)
    path = url[3] or auth_request.value
    if has_literal_brace(path) or schema_error(RouteSettings, "auth.path", path):
        raise UnsupportedError(auth_request, _ADVICE)

    for directive in location.block or ():
        if not (
            directive in passes
            or _is_done_anyway(directive.text)
            or harmless_advice(directive) is not None
            or _keeps_path(directive, auth_request.value, path)
        ):
            raise UnsupportedError(directive, "is not supported in the location of a login")
    return LoginService(url[2].lower(), url[1] == "https", {"path": auth_path_of(path)})


def _keeps_path(directive: Directive, asked_path: str, service_path: str) -> bool:
    """Return whether a directive is a `rewrite` after which the service gets `service_path`."""
    return directive.name == "rewrite" and (
        directive.words[1:] == (service_path, "break")
        or not matches({"path_regex": regex_of(directive, directive.value)}, asked_path)
    )
