"""Describes a request by OpenTelemetry's semantic conventions for HTTP servers.

Reads the same `AccessLine` as the access log. Spans leave the machine, and URLs may have session
ids, so the values of all parameters are redacted.
"""

import re
from typing import Final

from meshlb.core.protocols.http.fields import field_value
from meshlb.errors import Cause
from meshlb.proxy.logs.access_line import CLIENT_CLOSED_REQUEST, AccessLine

TEXT_BYTES_MAX: Final = 1_024
"""The longest client-supplied text in a span; longer ones are cut, to keep the queue small."""

METHODS: Final = frozenset(b"CONNECT DELETE GET HEAD OPTIONS PATCH POST PUT QUERY TRACE".split())
"""The methods that may appear in a span's name, which keeps the number of names bounded."""

_CLIENT_FAULTS: Final = (Cause.BAD_REQUEST, Cause.DENIED, Cause.CLIENT_CLOSED, Cause.CLIENT_TIMEOUT)
"""The errors that are the client's fault, and so do not mark a span as failed."""

NAME_BYTES_MAX: Final = 40
"""The longest name of a parameter that a span shows; a longer one is more likely a token."""

_query_parameter = re.compile(rb"[^&]+")
_path_parameter = re.compile(rb"(?<=;)[^;/]+")
_match_parameter_name = re.compile(rb"[\w.$%%\[\]-]{1,%d}=(?=[^=])" % NAME_BYTES_MAX).match
"""Matches the name of a parameter with a value, but not a token that ends with base64's padding."""
_split_authority = re.compile(rb"(?:\[([^]]+)\]|([^:]+))(?::([0-9]{0,5}))?").fullmatch
"""Splits `host:port` into an IPv6 address without its brackets, any other host, and the port."""

Attributes = dict[str, str | int | float | tuple[str, ...]]


def span_name(line: AccessLine) -> str:
    """Return the method, and the path of the route if it has one."""
    method = line.method.decode() if line.method in METHODS else "HTTP"
    return f"{method} {_route_path(line)}".rstrip()


def error_type(line: AccessLine) -> str:
    """Return why the span has failed; empty if it has not, or only because of the client."""
    if line.error and line.error not in _CLIENT_FAULTS:
        return str(line.error)
    return str(line.status) if line.status >= 500 else ""


def attributes_of(line: AccessLine) -> Attributes:
    """Return the attributes of the span, without those that are empty."""
    path, _, query = line.target[:TEXT_BYTES_MAX].partition(b"?")
    is_known_method = line.method in METHODS
    has_response = line.status != CLIENT_CLOSED_REQUEST
    attributes: Attributes = {
        "http.request.method": line.method.decode() if is_known_method else "_OTHER",
        "http.request.method_original": "" if is_known_method else _text(line.method),
        "http.route": _route_path(line),
        "http.response.status_code": line.status if has_response else "",
        "http.response.body.size": line.sent_bytes,
        "url.scheme": "https" if line.is_secure else "http",
        "url.path": _text(_path_parameter.sub(_redacted, path) if b";" in path else path),
        "url.query": _text(query and _query_parameter.sub(_redacted, query)),
        **_server_attributes(line),
        "network.peer.address": _text(line.peer),
        "client.address": line.client,
        "network.protocol.version": line.protocol.removeprefix("HTTP/"),
        "user_agent.original": _text(line.user_agent or b""),
        "error.type": error_type(line),
        "meshlb.listener": line.listener,
        "meshlb.pool": line.pool or "",
        "meshlb.backend": line.backend or "",
        "meshlb.tried": line.tried or "",
        # `key` is the hash of the session key. The pin is the session's entry in the stick table:
        # `pin` says what became of it, and `pin_ms` is the wait for the cluster to agree on it.
        "meshlb.key": line.key or "",
        "meshlb.pin": line.pin or "",
        "meshlb.moved_from": line.moved_from,
        "meshlb.request_id": _text(line.request_id),
        "meshlb.error": str(line.error or ""),
        "meshlb.pin_ms": round(1_000 * line.pin_s, 3),
        "meshlb.queue_ms": round(1_000 * line.queue_s, 3),
        "meshlb.connect_ms": round(1_000 * line.connect_s, 3),
        "meshlb.first_byte_ms": round(1_000 * line.first_byte_s, 3),
    }
    return {name: value for name, value in attributes.items() if value != ""}


def _redacted(parameter: re.Match[bytes]) -> bytes:
    """Return a parameter with its value replaced; without a plausible name, replace all of it."""
    name = _match_parameter_name(parameter[0])
    return (name[0] if name else b"") + b"REDACTED"


def _server_attributes(line: AccessLine) -> Attributes:
    """Return the host and port that the client has asked for, perhaps at a trusted proxy."""
    forwarding_lines = line.client_lines
    # After several proxies, each field is a list. Its first item is from the outermost one.
    authority, forwarded_port = (
        (field_value(b"\n" + forwarding_lines, name) or b"").partition(b",")[0].strip()
        for name in (b"x-forwarded-host", b"x-forwarded-port")
    )
    parts = _split_authority(authority) or _split_authority(line.host)
    if parts is None:
        return {}
    port = parts[3] or forwarded_port[:5]
    default_port = 443 if line.is_secure else 80
    return {
        "server.address": _text((parts[1] or parts[2]).lower()),
        "server.port": int(port) if port.isdigit() else default_port,
    }


def _route_path(line: AccessLine) -> str:
    """Return the path in the route's name, such as `/api` for `shop.example/api`."""
    _, slash, rest = line.route.partition("/")
    return slash + rest


def _text(raw: bytes) -> str:
    return raw[:TEXT_BYTES_MAX].decode("utf-8", "backslashreplace")
