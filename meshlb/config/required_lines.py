"""Refuses a file that would leave a door open because it lacks a line, and names that line.

Like `checks`, these read the raw TOML document, and skip values of a wrong type. 0.10.0 accepts
such files, so the Debian package runs this module and `marked_lines` within the installed release,
before it replaces that; both may import only what 0.10.0 has.
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final

from meshlb.config import paths

_FORM_FOR_0_10_0: Final = "as long as 0.10.0 reads this file, begin that line with `#0.11: `"
"""The end of each error whose line has an option that 0.10.0 would reject."""


def faults(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each line that the document lacks."""
    for option_path, listener in paths.find(document, "listener.*"):
        if isinstance(listener, Mapping):
            yield from _proxy_header_has_senders(option_path, listener)
            yield from _login_has_a_host(option_path, listener)
    yield from _login_has_a_path(document)
    yield from _conditions_are_not_empty(document)


def _proxy_header_has_senders(
    option_path: paths.OptionPath, listener: Mapping[str, Any]
) -> Iterator[str]:
    # For UDP, `checks` refuses the option itself.
    reads_header = listener.get("proxy_protocol") is True and listener.get("protocol") != "udp"
    if reads_header and not listener.get("proxy_protocol_from"):
        yield (
            f"{paths.show(option_path, 'proxy_protocol')}: anybody could claim any address; name"
            ' the proxies that may send the header, as in `proxy_protocol_from = ["192.0.2.0/24"]`,'
            ' or allow all by `proxy_protocol_from = ["0.0.0.0/0", "::/0"]`;'
            f" {_FORM_FOR_0_10_0}"
        )


def _login_has_a_host(option_path: paths.OptionPath, listener: Mapping[str, Any]) -> Iterator[str]:
    has_login_service = any(paths.find(listener, "routes.*.auth"))
    if has_login_service and listener.get("trusted_proxies") and "login_host" not in listener:
        yield (
            f"{paths.show(option_path, 'trusted_proxies')}: a route has `auth`, so say which host"
            ' the login service judges; add `login_host = "host"` if the proxy in front keeps'
            ' `Host`, or `login_host = "forwarded"` if it replaces `X-Forwarded-Host`;'
            f" {_FORM_FOR_0_10_0}"
        )


def _login_has_a_path(document: Mapping[str, Any]) -> Iterator[str]:
    for option_path, auth in paths.find(document, "listener.*.routes.*.auth"):
        if isinstance(auth, Mapping) and "path" not in auth:
            yield (
                f"{paths.show(option_path)}: has no `path`; add the one at which the service checks"
                ' logins, such as `path = "/oauth2/auth"` for oauth2-proxy'
            )


def _conditions_are_not_empty(document: Mapping[str, Any]) -> Iterator[str]:
    """Refuse tables of `unless` and `also` that match more than they seem to."""
    for option in ("unless", "also"):
        for option_path, table in paths.find(document, f"listener.*.routes.*.{option}.*"):
            if not isinstance(table, Mapping):
                continue
            if table.get("method") == []:
                yield (
                    f"{paths.show(option_path, 'method')}: is empty, which would match every"
                    f" method; list some, or remove this table from `{option}`"
                )
            elif table.keys() <= {"exact"}:
                yield (
                    f"{paths.show(option_path)}: has no condition, so it would match every request;"
                    f" add one, or remove this table from `{option}`"
                )
