"""Decides which host to report to a login service (forward auth) behind other proxies.

Routes are chosen by `Host`. A proxy in front may send an internal name there, and the public one in
`X-Forwarded-Host`. But HAProxy and nginx also pass that header on as a client has sent it, and
Apache appends to it. So a client can send

    Host: admin.example.com
    X-Forwarded-Host: www.example.com

to get the route of one host with the login rules of the other. `host_for_login` prevents that if
the listener has routes for both hosts. The manual's "Logins behind a proxy" describes the limits.
"""

import re
from collections.abc import Callable, Set
from typing import Final

from meshlb.core.protocols.http.fields import field_value, without_fields
from meshlb.core.protocols.http.forwarded import (
    ClientFacts,
    count_proxies,
    parse_address,
    safe_host_parameter,
)

HostPatterns = Callable[[bytes], Set[bytes]]
"""Returns the host patterns of a listener's routes that match a host, other than catch-alls."""

HOSTS_BYTES_MAX: Final = 4_096
"""The maximum number of bytes of hosts that `with_consistent_forwarded_host` writes into
`Forwarded`. If it would need more, it drops the header.
"""

_INTRANET_DOMAINS: Final = (b".internal", b".local")

_is_plain_host = re.compile(
    rb"(?:[A-Za-z0-9._-]{1,254}|\[[0-9A-Fa-f:.]{2,45}\])(?::[0-9]{0,5})?"
).fullmatch
"""Matches a name or an address, with an optional port. Unlike in `Host`, nothing is allowed that a
service may decode, or take for the end of the host when it builds a URL."""

_is_scheme_list = re.compile(rb"[A-Za-z][A-Za-z, \t]*").fullmatch

_port = re.compile(rb":[0-9]*\Z")

_host_parameter = re.compile(rb'host[ \t]*+=[ \t]*+"?([^;,]*?)"?(?=[;,]|\Z)', re.IGNORECASE)
"""Matches whatever a lenient backend may take for the host in `Forwarded`."""


def host_for_login(client: ClientFacts, host_header: bytes, patterns_of: HostPatterns) -> bytes:
    """Return the host that a login service is to check: `Host` or `X-Forwarded-Host`.

    Args:
        client: the request's original client; its `lines` are the forwarding headers for the
            backend.
        host_header: the request's `Host`.
    """
    forwarded_host = trusted_forwarded_host(client, host_header, patterns_of)
    if forwarded_host == host_header or _is_plain_host(forwarded_host) is None:
        return host_header
    # If different routes serve the two hosts, the client may have forged `X-Forwarded-Host`.
    host_header_patterns = patterns_of(host_header)
    forwarded_patterns = patterns_of(forwarded_host)
    routes_differ = (
        host_header_patterns and forwarded_patterns and host_header_patterns != forwarded_patterns
    )
    return host_header if routes_differ else forwarded_host


def trusted_forwarded_host(
    client: ClientFacts, host_header: bytes, patterns_of: HostPatterns
) -> bytes:
    """Return the item of `X-Forwarded-Host` that the outermost trusted proxy has written.

    Each proxy is assumed to have added one item, so earlier items are the client's. Without that
    header, return `host_header`, which is the request's `Host`.
    """
    header_value = field_value(b"\n" + client.lines, b"x-forwarded-host") or host_header
    hosts = [item.strip() for item in header_value.split(b",")]
    if len(hosts) == 1:
        return hosts[0]

    proxy_count = max(count_proxies(client), 1)
    outermost = hosts[-proxy_count:][0]
    if _host_name(hosts[-1]) != _host_name(host_header):
        return outermost

    # The last proxy has kept `Host`. That is the public name, unless a proxy before it has replaced
    # it, as nginx does by default. But HAProxy keeps it and adds no item, so `outermost` may come
    # from the client. Believe `outermost` only if `Host` is evidently not the name of a site.
    if _is_internal(host_header, other_host=outermost) and not patterns_of(host_header):
        return outermost
    return hosts[-1]


def with_forwarded_host(lines: bytes, host: bytes) -> bytes:
    """Return field lines whose `X-Forwarded-Host` is `host`; an empty `host` removes it."""
    if field_value(b"\n" + lines, b"x-forwarded-host") == host:
        return lines
    line = b"X-Forwarded-Host: %b\r\n" % host if host else b""
    return without_fields(lines, [b"x-forwarded-host"]) + line


def with_safe_scheme(lines: bytes, *, secure: bool) -> bytes:
    """Return field lines whose `X-Forwarded-Proto` contains nothing but scheme names.

    Services build a URL from that header and the host. With a value such as `https://other/?`, a
    client could make the URL name another host. Such a value is replaced according to `secure`.
    """
    proto = field_value(b"\n" + lines, b"x-forwarded-proto")
    if proto is None or _is_scheme_list(proto):
        return lines
    line = b"X-Forwarded-Proto: %b\r\n" % (b"https" if secure else b"http")
    return without_fields(lines, [b"x-forwarded-proto"]) + line


def with_consistent_forwarded_host(lines: bytes) -> bytes:
    """Return field lines whose `Forwarded` names no other host than `X-Forwarded-Host` does.

    A proxy that writes only `X-Forwarded-Host` passes on a client's `Forwarded` unchecked, and
    Spring prefers that header.
    """
    block = b"\n" + lines
    forwarded = field_value(block, b"forwarded")
    host = field_value(block, b"x-forwarded-host")
    if forwarded is None or host is None:
        return lines
    safe_host = safe_host_parameter(host)

    def replace(match: re.Match[bytes]) -> bytes:
        is_same = safe_host.lower() in (match[1].lower(), _host_name(match[1]))
        has_unbalanced_quote = match[0].count(b'"') == 1
        return match[0] if is_same and not has_unbalanced_quote else b'host="%b"' % safe_host

    other_lines = without_fields(lines, [b"forwarded"])
    # With many `host=` parameters and a long host, the rewritten header would be huge.
    if len(_host_parameter.findall(forwarded)) * len(safe_host) > HOSTS_BYTES_MAX:
        return other_lines
    return other_lines + b"Forwarded: %b\r\n" % _host_parameter.sub(replace, forwarded)


def _host_name(host: bytes) -> bytes:
    """Return `host` in lower case, without its port and a final dot."""
    return _port.sub(b"", host.strip()).rstrip(b".").lower()


def _is_internal(host: bytes, *, other_host: bytes) -> bool:
    """Return whether `host` looks like the internal name of a proxy, and not like another site.

    `other_host` is the other candidate for the public host.
    """
    name = _host_name(host)
    other_name = _host_name(other_host)
    if parse_address(name.strip(b"[]")) is not None:
        return True
    # nginx sends the name of its `upstream` block. But on an intranet, sites have such names too.
    is_other_public = b"." in other_name and not other_name.endswith(_INTRANET_DOMAINS)
    return is_other_public and (b"." not in name or name.endswith(b".internal"))
