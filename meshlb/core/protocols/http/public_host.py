"""Decides which host a login service judges, when proxies in front state one of their own.

Routes are chosen by `Host`. A proxy in front may send an internal name there, and the public one in
`X-Forwarded-Host`. But HAProxy and nginx also pass that header on as a client has sent it, and
Apache appends to it. So a client can send

    Host: admin.example.com
    X-Forwarded-Host: www.example.com

to get the route of one host with the login rules of the other. `judged_host` notices that if the
listener has routes for both. The manual's "Logins behind a proxy" has its limits.
"""

import re
from collections.abc import Callable, Set
from typing import Final

from meshlb.core.protocols.http.fields import field_value, without_fields
from meshlb.core.protocols.http.forwarded import (
    ClientFacts,
    as_parameter,
    count_proxies,
    parse_address,
)

HostPatterns = Callable[[bytes], Set[bytes]]
"""Returns the host patterns of a listener's routes that match a host, other than catch-alls."""

HOSTS_BYTES_MAX: Final = 4_096
"""The most bytes that `with_same_host` may write into `Forwarded`; beyond that, it is dropped."""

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


def judged_host(client: ClientFacts, routed: bytes, patterns_of: HostPatterns) -> bytes:
    """Return the host that a login service judges, for a request whose `Host` is `routed`."""
    stated = stated_host(client, routed, patterns_of)
    if stated == routed or _is_plain_host(stated) is None:
        return routed
    of_routed = patterns_of(routed)
    of_stated = patterns_of(stated)
    has_own_routes = of_routed and of_stated and of_routed != of_stated
    return routed if has_own_routes else stated


def stated_host(client: ClientFacts, routed: bytes, patterns_of: HostPatterns) -> bytes:
    """Return the item of `X-Forwarded-Host` that the outermost trusted proxy has written.

    Each proxy is taken to have added one item, so earlier items are the client's.
    """
    listed = field_value(b"\n" + client.lines, b"x-forwarded-host") or routed
    hosts = [each.strip() for each in listed.split(b",")]
    if len(hosts) == 1:
        return hosts[0]
    outermost = hosts[-max(count_proxies(client), 1) :][0]
    if _host_name(hosts[-1]) != _host_name(routed):
        return outermost
    # The last proxy has kept `Host`. That is the public name, unless a proxy before it has replaced
    # it, as nginx does by default. HAProxy keeps it and adds no item, so that `outermost` may be
    # the client's: believe that only if `Host` is evidently not a site's name.
    if _is_internal(routed, next_to=outermost) and not patterns_of(routed):
        return outermost
    return hosts[-1]


def with_forwarded_host(lines: bytes, host: bytes) -> bytes:
    """Return field lines whose `X-Forwarded-Host` is `host`; an empty `host` removes it."""
    if field_value(b"\n" + lines, b"x-forwarded-host") == host:
        return lines
    line = b"X-Forwarded-Host: %b\r\n" % host if host else b""
    return without_fields(lines, [b"x-forwarded-host"]) + line


def with_plain_scheme(lines: bytes, *, secure: bool) -> bytes:
    """Return field lines whose `X-Forwarded-Proto` cannot name a host.

    Services join it with the host to a URL, which a client could begin with `https://other/?`.
    """
    stated = field_value(b"\n" + lines, b"x-forwarded-proto")
    if stated is None or _is_scheme_list(stated):
        return lines
    line = b"X-Forwarded-Proto: %b\r\n" % (b"https" if secure else b"http")
    return without_fields(lines, [b"x-forwarded-proto"]) + line


def with_same_host(lines: bytes) -> bytes:
    """Return field lines whose `Forwarded` names no other host than `X-Forwarded-Host` does.

    A proxy that writes only the latter passes on a client's `Forwarded`, which Spring prefers.
    """
    block = b"\n" + lines
    elements = field_value(block, b"forwarded")
    host = field_value(block, b"x-forwarded-host")
    if elements is None or host is None:
        return lines
    safe = as_parameter(host)

    def replace(found: re.Match[bytes]) -> bytes:
        is_same = safe.lower() in (found[1].lower(), _host_name(found[1]))
        return found[0] if is_same and found[0].count(b'"') != 1 else b'host="%b"' % safe

    others = without_fields(lines, [b"forwarded"])
    if len(_host_parameter.findall(elements)) * len(safe) > HOSTS_BYTES_MAX:
        return others
    return others + b"Forwarded: %b\r\n" % _host_parameter.sub(replace, elements)


def _host_name(host: bytes) -> bytes:
    """Return `host` in lower case, without its port and a final dot."""
    return _port.sub(b"", host.strip()).rstrip(b".").lower()


def _is_internal(host: bytes, *, next_to: bytes) -> bool:
    """Return whether `host` looks like the address of a proxy, and not like another site."""
    name = _host_name(host)
    other = _host_name(next_to)
    if parse_address(name.strip(b"[]")) is not None:
        return True
    # nginx sends the name of its `upstream` block. But on an intranet, sites have such names too.
    is_other_public = b"." in other and not other.endswith(_INTRANET_DOMAINS)
    return is_other_public and (b"." not in name or name.endswith(b".internal"))
