"""Says which part of a request a built-in variable of nginx reads, in the terms of sticky rules."""

from typing import Final

CLIENT_ADDRESS_VARIABLES: Final = ("binary_remote_addr", "realip_remote_addr", "remote_addr")
"""The variables that have the client's address. The first is binary, the others are text."""

_CERTIFICATE_VARIABLES: Final = (
    "ssl_client_escaped_cert",
    "ssl_client_fingerprint",
    "ssl_client_raw_cert",
)
_SOURCE_BY_PREFIX: Final = {"cookie": "app-cookie", "http": "header", "arg": "query"}
"""The `by` of a sticky rule for each prefix of a variable, such as `cookie` in `$cookie_id`."""
_UPPER_CASE_COOKIES: Final = ("jsessionid", "phpsessid")
"""Cookies whose names are always in upper case."""
_LOWER_CASE_COOKIES: Final = ("csrftoken", "laravel_session", "route", "sessionid", "srv_id")
"""Cookies of applications and proxies whose names are always in lower case."""


def request_parts(variable: str) -> list[tuple[str, str]]:
    """Return the `by` and the `name` of a sticky rule for each part that a variable may read.

    nginx ignores the case of a cookie's name, and people write variables in lower case:
    `$cookie_jsessionid` is for `JSESSIONID`. So a lower-case name that is not well known gets a
    rule for each case. The result is empty for other variables, such as those for the URL.
    """
    if variable in CLIENT_ADDRESS_VARIABLES:
        return [("source-ip", "")]
    if variable in _CERTIFICATE_VARIABLES:
        return [("certificate", "")]
    prefix, _, name = variable.partition("_")
    if prefix not in _SOURCE_BY_PREFIX or not name:
        return []
    names = [name.replace("_", "-") if prefix == "http" else name]
    if prefix == "cookie" and name == name.lower() and name not in _LOWER_CASE_COOKIES:
        names = [name.upper()] if name in _UPPER_CASE_COOKIES else [name, name.upper()]
    return [(_SOURCE_BY_PREFIX[prefix], spelling) for spelling in names]
