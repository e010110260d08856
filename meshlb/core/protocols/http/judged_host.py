"""Finds the host that a login service judges behind other proxies, and states only that host.

A proxy in front may send an internal name in `Host`, and the public one in `X-Forwarded-Host`. But
HAProxy and nginx also pass that header on as a client has sent it. The two cases look alike, so the
listener's `login_host` says which applies. See "The judged host" in protocol/security.md.
"""

import re
from typing import Final, Literal

from meshlb.core.protocols.http.fields import field_value, without_fields
from meshlb.core.protocols.http.forwarded import ClientFacts, count_proxies, safe_host_parameter

LoginHost = Literal["host", "forwarded"] | None

HOSTS_BYTES_MAX: Final = 4_096
"""The most bytes of hosts that are written into `Forwarded`; with more, the header is dropped."""

_is_plain_host = re.compile(
    rb"(?:[A-Za-z0-9._-]{1,254}|\[[0-9A-Fa-f:.]{2,45}\])(?::[0-9]{0,5})?"
).fullmatch
"""Matches a name or an address, with an optional port. Unlike in `Host`, nothing is allowed that a
service may decode, or take for the end of the host when it builds a URL."""

_is_scheme_list = re.compile(rb"[A-Za-z][A-Za-z, \t]*").fullmatch

_port = re.compile(rb":[0-9]*\Z")

_host_parameter = re.compile(rb'host[ \t]*+=[ \t]*+"?([^;,]*?)"?(?=[;,]|\Z)', re.IGNORECASE)
"""Matches whatever a lenient backend may take for the host in `Forwarded`."""


def judged_host(client: ClientFacts, host_header: bytes, login_host: LoginHost) -> bytes | None:
    """Return the host that a login service is to judge, or None if the request must be refused."""
    if login_host == "host":
        return host_header
    host = forwarded_host(client, login_host)
    if host in (b"", host_header):
        return host_header
    if login_host == "forwarded":
        return host if _is_plain_host(host) else None
    return host_header if _host_name(host) == _host_name(host_header) else None


def forwarded_host(client: ClientFacts, login_host: LoginHost) -> bytes:
    """Return one item of `X-Forwarded-Host`; empty if there is none.

    Apache appends to the header. So the outermost proxy's item is counted from the end, and earlier
    items are the client's. With `login_host = "host"`, that proxy may have added no item.
    """
    hosts = (field_value(b"\n" + client.lines, b"x-forwarded-host") or b"").split(b",")
    is_counted = len(hosts) > 1 and login_host != "host"
    position_from_end = max(count_proxies(client), 1) if is_counted else 1
    return hosts[-position_from_end:][0].strip()


def with_only_host(lines: bytes, host: bytes) -> bytes:
    """Return field lines in which `Host`, `X-Forwarded-Host` and `Forwarded` all name `host`."""
    if field_value(b"\n" + lines, b"host") != host and host:
        lines = b"Host: %b\r\n%b" % (host, without_fields(lines, [b"host"]))
    lines = with_forwarded_host(lines, host)
    forwarded = field_value(b"\n" + lines, b"forwarded")
    if forwarded is None:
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


def _host_name(host: bytes) -> bytes:
    """Return `host` in lower case, without its port and a final dot."""
    return _port.sub(b"", host.strip()).rstrip(b".").lower()
