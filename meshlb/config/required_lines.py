"""Refuses a file that 0.10.0 accepts, and names the line to add or to remove.

Like `checks`, these read the raw TOML document, and skip values of a wrong type. The Debian package
runs this module and `marked_lines` within the installed release, before it replaces that; both may
import only what 0.10.0 has.
"""

from collections.abc import Iterator, Mapping
from itertools import product
from typing import Any, Final

from meshlb.config import paths
from meshlb.config.schema import ListenerSettings
from meshlb.config.schema.declarations import ALL_PROTOCOLS, Declaration, declarations

_FORM_FOR_0_10_0: Final = "as long as 0.10.0 reads this file, begin that line with `#0.11: `"
"""The end of each error whose line has an option that 0.10.0 would reject."""


def faults(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield a message for each line that the document lacks, or must not have."""
    yield from _removed_options(document)
    for option_path, listener in paths.find(document, "listener.*"):
        if isinstance(listener, Mapping):
            for option, fault in misplaced_options(listener, listener.get("protocol")).items():
                yield f"{paths.show(option_path, option)}: {fault}"
            yield from _proxy_header_has_senders(option_path, listener)
            yield from _login_has_a_host(option_path, listener)
    yield from _login_has_a_path(document)
    yield from _conditions_are_not_empty(document)


def _removed_options(document: Mapping[str, Any]) -> Iterator[str]:
    if any(paths.find(document, "node.kernel_relay")):
        yield "node.kernel_relay: removed; it had no effect, so delete this line"
    if "pubsub" in document:
        yield "pubsub: removed; rename this table to [redis], and add `sessions = false`"


def misplaced_options(listener: Mapping[str, Any], protocol: object) -> dict[str, str]:
    """Return the options of a listener that its `protocol` does not allow, each with its fault."""
    known_protocol = str(protocol) if protocol in ALL_PROTOCOLS else "http"
    return {
        option: _protocol_fault(declared, known_protocol)
        for option, declared in declarations(ListenerSettings).items()
        if option in listener and known_protocol not in declared.protocols
    }


def _protocol_fault(declared: Declaration, protocol: str) -> str:
    # `not_forward` is the reason why a forward proxy cannot have the option, if there is one.
    if protocol == "forward" and declared.not_forward:
        return f"not allowed on a forward proxy: {declared.not_forward}"
    if {*ALL_PROTOCOLS} - {*declared.protocols} == {"udp"}:
        return f"not supported for UDP; {declared.advice}"
    first, *others = (f'"{name}"' for name in declared.protocols)
    return f"only for {' or '.join([f'`protocol = {first}`', *others])}; {declared.advice}"


def _proxy_header_has_senders(
    option_path: paths.OptionPath, listener: Mapping[str, Any]
) -> Iterator[str]:
    # For UDP, the option itself is refused.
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
    for rules, option in product(("routes", "access"), ("unless", "also")):
        for option_path, table in paths.find(document, f"listener.*.{rules}.*.{option}.*"):
            if not isinstance(table, Mapping):
                continue
            # `checks` refuses the other empty lists of an access rule.
            if rules == "routes" and table.get("method") == []:
                yield (
                    f"{paths.show(option_path, 'method')}: is empty, which would match every"
                    f" method; list some, or remove this table from `{option}`"
                )
            elif table.keys() <= {"exact", "not_from"} and not table.get("not_from"):
                yield (
                    f"{paths.show(option_path)}: has no condition, so it would match every request;"
                    f" add one, or remove this table from `{option}`"
                )
