"""Converts the URLs of logins, which have nginx's variables, into the options of `auth`."""

import re
from pathlib import Path
from typing import Final

from meshlb.config import paths
from meshlb.config.schema import RouteSettings
from meshlb.foreign_syntax.nginx.templates import has_literal_brace, substituted, variables_in

_SCHEME: Final = r"\$(?:pass_access_)?scheme\b"
_HOST: Final = r"\$(?:(?:best_http_|http_)?host|server_name)\b"
_REQUEST_URI: Final = r"\$(?:request_uri|uri\$is_args\$args)\b"
_OWN_ORIGIN: Final = re.compile(r"^\{scheme\}://\{host\}(?=/)")

_PLACEHOLDERS: Final = {
    rf"(?<==){_SCHEME}://{_HOST}(?:{_REQUEST_URI}|\$escaped_request_uri\b)": "{url}",
    rf"(?<==){_REQUEST_URI}|\$escaped_request_uri\b": "{path}",
    _REQUEST_URI: "{target}",
    _SCHEME: "{scheme}",
    _HOST: "{host}",
    r"\$request_method\b": "{method}",
}
"""Maps nginx variables in a login URL to placeholders, in the order of replacement.

After `=`, the URL-encoded placeholders are used, so that the client's query stays in that value.
"""


def auth_path_of(path: str) -> str:
    """Return `auth.path` for a service at `path`. nginx takes a page at `/` for approval too."""
    return "/?" if path == "/" else path


def with_placeholders(url: str) -> str:
    """Replace nginx's variables in a login URL with meshlb's placeholders, where these exist."""
    url = substituted(url, {})
    for variable, placeholder in _PLACEHOLDERS.items():
        url = re.sub(variable, placeholder, url)
    return url


def sign_in_of(url: str) -> str:
    """Convert a URL with nginx variables to `sign_in`; empty if that is impossible."""
    if has_literal_brace(url):
        return ""
    url = with_placeholders(url)
    has_no_path = "://" in url.partition("?")[0] and url.partition("?")[0].count("/") == 2
    if has_no_path:
        url = url.replace("?", "/?", 1) if "?" in url else f"{url}/"
    url = _OWN_ORIGIN.sub("", url)  # A URL on the same site becomes a path.
    try:
        paths.at(RouteSettings, ("auth", "sign_in")).read(url, Path())
    except ValueError:
        return ""
    return "" if variables_in(url) else url
