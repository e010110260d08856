"""The kinds of value that an option can have: how each is parsed, formatted and described.

A kind (`ValueKind`) is part of an option's annotation in the schema, for instance
`Annotated[float, duration("1s", "7d")]`. It describes its allowed values once, so that error
messages and the reference use the same words.

Each `read` or `_read_…` function gets the raw TOML value, and most also get the directory at which
relative paths start. The text of a plain `ValueError` from them is not what users see: they get
"expected" and the kind's description.
"""

import base64
import binascii
import functools
import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import field
from pathlib import Path
from typing import Annotated, Any, Final

from pydantic import GetCoreSchemaHandler, WrapValidator
from pydantic_core import CoreSchema, PydanticCustomError, core_schema

from meshlb.bounded import keep_newest
from meshlb.core.access.destinations import AllowedDestination
from meshlb.core.expressions import ExpressionError, expression_of
from meshlb.core.networks import Networks, network_text
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.core.protocols.http.placeholders import (
    CERTIFICATE_PLACEHOLDERS,
    IN_FIELDS,
    find_certificate_placeholder,
)
from meshlb.core.protocols.tls.client_identity import MATCHED
from meshlb.core.protocols.tls.names_and_tickets import is_dns_name
from meshlb.model import CLUSTER_SECRET_BYTES, Address, UnixAddress
from meshlb.records import dataclass
from meshlb.text.host_port import in_ascii

_SECONDS_PER_UNIT: Final = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3_600.0, "d": 86_400.0}
_BYTES_PER_UNIT: Final = {"B": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}

_DURATION: Final = re.compile(r"([0-9]{1,12}(?:\.[0-9]{1,6})?)\s*(ms|s|m|h|d)", re.ASCII)
_SIZE: Final = re.compile(r"([0-9]{1,12})\s*(B|KiB|MiB|GiB)", re.ASCII)


def parse_duration(text: str) -> float:
    """Return the seconds in a duration such as `250ms`, `1.5s`, `20m`, `12h` or `7d`.

    Raises:
        ValueError: `text` is anything else; a bare number has no unit and is refused.
    """
    match = _DURATION.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a duration; expected a number and ms, s, m, h or d")
    return float(match[1]) * _SECONDS_PER_UNIT[match[2]]


def parse_size(text: str) -> int:
    """Return the bytes in a size such as `512B`, `32KiB` or `1MiB`.

    Raises:
        ValueError: `text` is anything else; a bare number has no unit and is refused.
    """
    match = _SIZE.fullmatch(text.strip())
    if match is None:
        raise ValueError(f"{text!r} is not a size; expected a whole number and B, KiB, MiB or GiB")
    return int(match[1]) * _BYTES_PER_UNIT[match[2]]


def show_duration(seconds: float) -> str:
    """Return `seconds` in the shortest notation with one unit; the inverse of `parse_duration`."""
    for unit in ("d", "h", "m", "s"):
        count = seconds / _SECONDS_PER_UNIT[unit]
        if count >= 1 and count == int(count):
            return f"{int(count)}{unit}"
    return f"{round(seconds * 1_000)}ms" if seconds else "0s"


def show_size(size_bytes: int) -> str:
    """Return `size_bytes` in the shortest notation with one unit; the inverse of `parse_size`."""
    for unit in ("GiB", "MiB", "KiB"):
        if size_bytes and size_bytes % _BYTES_PER_UNIT[unit] == 0:
            return f"{size_bytes // _BYTES_PER_UNIT[unit]}{unit}"
    return f"{size_bytes}B"


UNIX_PATH_BYTES_MAX: Final = 107
"""The longest path that fits into `sun_path` on Linux, without the final NUL."""

PROXY_MANAGED_HEADERS: Final = frozenset(
    (
        "connection",
        "content-length",
        "cookie",
        "expect",
        "http2-settings",
        "keep-alive",
        "proxy-connection",
        "set-cookie",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    )
)
"""Headers that only the proxy may set: those for framing, connection control and cookies."""

HOST_HEADERS: Final = frozenset(
    ("access-control-allow-origin", "host", "origin", "referer", "x-forwarded-host")
)
"""Header fields whose value begins with a host name, with or without a scheme."""

FAULTY_PART: Final = "faulty_part"
"""The pydantic error type of a message that replaces "expected …"; see `_custom_error`."""

FAULTY_ENTRY: Final = "faulty_entry"
"""The pydantic error type of a message that begins with a table's key; see `entry_fault`."""

HEADER_VALUE_BYTES_MAX: Final = 16 << 10
"""The longest value of a header field that can be set.

The longest values in use are policies of some kilobytes; nginx accepts 4 KiB.
"""

HEADER_NAME: Final = r"[!#$%&'*+.^_`|~0-9A-Za-z-]{1,128}"

_is_header_name = re.compile(HEADER_NAME, re.ASCII).fullmatch
_is_header_value = re.compile(r"[ -~]*", re.ASCII).fullmatch
_find_placeholders = re.compile(r"\{[a-z_]*\}").findall

HOST_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,252}", re.ASCII)

_DNS_LABEL: Final = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
DNS_NAME: Final = re.compile(rf"(?=.{{1,253}}\Z){_DNS_LABEL}(\.{_DNS_LABEL})*\.?", re.ASCII)
"""A name that can be looked up (RFC 1035, 2.3.4); `_` begins the labels of services."""

IpInterface = ipaddress.IPv4Interface | ipaddress.IPv6Interface


@dataclass(frozen=True, slots=True)
class UnixPath:
    """A Unix socket, as in `unix:/run/meshlb.sock`."""

    path: Path

    def __str__(self) -> str:
        return f"unix:{self.path}"


class HeaderFields(tuple[tuple[str, str], ...]):
    """Pairs of (name, value), for header fields and for other named parts of a request."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class DnsSeed:
    """A DNS name that resolves to members of the cluster, such as `dns:meshlb.internal:7946`."""

    name: str
    port: int

    def __str__(self) -> str:
        return f"dns:{self.name}:{self.port}"


@dataclass(frozen=True, slots=True)
class BackendSource:
    """A DNS name that resolves to the backends of a pool.

    With `dns:app.internal:8080`, each address of the name is a backend. With
    `srv:_http._tcp.app.internal`, its SRV records list the backends.
    """

    name: str
    port: int | None = None
    """The port of all backends; None if SRV records have the ports."""

    def __str__(self) -> str:
        return f"srv:{self.name}" if self.port is None else f"dns:{self.name}:{self.port}"


@dataclass(frozen=True, slots=True)
class ServicePort:
    """A port of a Kubernetes Service, whose pods are the backends of a pool: `k8s:shop/app:80`."""

    namespace: str
    service: str
    port: str
    """The name or the number of the port, as the Service has it."""

    def __str__(self) -> str:
        return f"k8s:{self.namespace}/{self.service}:{self.port}"


@dataclass(frozen=True)
class ValueKind:
    """The type of an option's value: how to parse it, how to format it, and what is allowed.

    The functions below create kinds with parameters, and the constants are ready-made kinds.
    """

    allowed: str
    """The text that follows "expected" in an error, such as `a duration from 1s to 7d`."""
    read: Callable[[Any, Path], Any]
    """The function that converts a value from TOML, given the directory of relative paths.

    It raises `ValueError` for anything that is not allowed.
    """
    show: Callable[[Any], str] = '"{}"'.format
    """The function that formats a value as in the file, for the reference."""
    value_range: tuple[float, float] | None = None
    """The (minimum, maximum) of a duration, a size or a whole number.

    `meshlb import` and the translation of Kubernetes objects respect it.
    """
    is_text: bool = True
    """Whether the value is in quotes in the file."""
    is_public: bool = False
    """Whether logs and reports may show every allowed value.

    `redaction` still removes parts of it, such as the password in a URL. A new kind is private
    until it is certain that it holds no secrets: then use `public_kind`.
    """
    is_attached: bool = False
    """Whether the value names files that `meshlb push` sends to all nodes."""
    json: Mapping[str, Any] | None = field(default=None, compare=False)
    """The JSON Schema of the values; None if `is_text` says all there is to say."""

    @property
    def json_schema(self) -> Mapping[str, Any]:
        """A JSON Schema that accepts at least the allowed values."""
        return self.json or ({"type": "string"} if self.is_text else {})

    def __get_pydantic_core_schema__(
        self, source: object, handler: GetCoreSchemaHandler
    ) -> CoreSchema:
        """Make pydantic read the annotated field with `read`."""

        def validate(raw: Any, context: core_schema.ValidationInfo) -> Any:
            return self.read(raw, (context.context or {}).get("directory", Path()))

        return core_schema.with_info_plain_validator_function(validate)


public_kind = functools.partial(ValueKind, is_public=True)
"""Creates a kind whose values logs and reports may show."""


def _require_string(raw: Any) -> str:
    if not isinstance(raw, str):
        raise ValueError("not a string")
    return raw


def _with_ascii_host(raw: Any) -> str:
    """Return a string that contains a host name, with that name in ASCII (Punycode).

    For example, `bücher.example:80` becomes `xn--bcher-kva.example:80`.
    """
    value = _require_string(raw)
    try:
        return in_ascii(value)
    except ValueError as error:
        raise _custom_error(str(error)) from None


def _string_schema(pattern: re.Pattern[str]) -> dict[str, Any]:
    """Return the JSON Schema of strings that match `pattern`, with optional space around them."""
    return {"type": "string", "pattern": rf"^\s*{pattern.pattern}\s*$"}


def duration(minimum: str, maximum: str) -> ValueKind:
    """Return a kind for durations, with a unit in the file and seconds as a float in Python."""

    def read(raw: Any, directory: Path) -> float:
        seconds = parse_duration(_require_string(raw))
        if not parse_duration(minimum) <= seconds <= parse_duration(maximum):
            raise ValueError("out of range")
        return seconds

    allowed = f"a duration from {minimum} to {maximum} (units: ms, s, m, h, d)"
    value_range = (parse_duration(minimum), parse_duration(maximum))
    schema = _string_schema(_DURATION)
    return public_kind(
        allowed, read, lambda seconds: f'"{show_duration(seconds)}"', value_range, json=schema
    )


def size(minimum: str, maximum: str) -> ValueKind:
    """Return a kind for sizes, with a unit in the file and bytes as an int in Python."""

    def read(raw: Any, directory: Path) -> int:
        size_bytes = parse_size(_require_string(raw))
        if not parse_size(minimum) <= size_bytes <= parse_size(maximum):
            raise ValueError("out of range")
        return size_bytes

    allowed = f"a size from {minimum} to {maximum} (units: B, KiB, MiB, GiB)"
    value_range = (parse_size(minimum), parse_size(maximum))
    schema = _string_schema(_SIZE)
    return public_kind(
        allowed, read, lambda size_bytes: f'"{show_size(size_bytes)}"', value_range, json=schema
    )


def whole_number(
    minimum: int, maximum: int, *, or_word: str = "", or_flag: bool = False
) -> ValueKind:
    """Return a kind for whole numbers in a range.

    `or_word`, if given, is a word that is accepted too, and lets the node choose the number. With
    `or_flag`, true and false stand for 1 and 0.
    """

    def read(raw: Any, directory: Path) -> Any:
        if or_word and raw == or_word:
            return raw
        if or_flag and isinstance(raw, bool):
            return int(raw)
        if not isinstance(raw, int) or isinstance(raw, bool):  # Python's bool is an int.
            raise ValueError("not a whole number")
        if not minimum <= raw <= maximum:
            raise ValueError("out of range")
        return raw

    allowed = f"a whole number from {minimum} to {maximum}"
    if or_word:
        allowed += f', or "{or_word}"'
    if or_flag:
        allowed = f"true, false, or {allowed}"

    schema: dict[str, Any] = {"type": "integer", "minimum": minimum, "maximum": maximum}
    others: list[str | bool] = []
    if or_word:
        others += [or_word]
    if or_flag:
        others += [True, False]
    if others:
        schema = {"anyOf": [schema, {"enum": others}]}
    value_range = (minimum, maximum)
    return public_kind(allowed, read, str, value_range, is_text=False, json=schema)


def one_of(*numbers: int) -> ValueKind:
    """Return a kind for one of a few numbers."""

    def read(raw: Any, directory: Path) -> int:
        if isinstance(raw, bool) or raw not in numbers:
            raise ValueError("not one of the numbers")
        return int(raw)

    allowed = "one of " + ", ".join(map(str, numbers))
    return public_kind(allowed, read, str, is_text=False, json={"enum": numbers})


def flag(*, or_word: str = "") -> ValueKind:
    """Return a kind for true or false, and optionally `or_word` as a third value."""

    def read(raw: Any, directory: Path) -> Any:
        if not (isinstance(raw, bool) or (or_word and raw == or_word)):
            raise ValueError("not a boolean")
        return raw

    allowed = f'true, false or "{or_word}"' if or_word else "true or false"
    schema = {"enum": [True, False, or_word]} if or_word else {"type": "boolean"}
    return public_kind(allowed, read, lambda value: str(value).lower(), is_text=False, json=schema)


FLAG: Final = flag()


def _read_percentage(raw: Any, directory: Path) -> float:
    match = re.fullmatch(r"([0-9]{1,3}(?:\.[0-9]{1,6})?) ?%", _require_string(raw), re.ASCII)
    if match is None or float(match[1]) > 100:
        raise ValueError("not a percentage")
    return float(match[1]) / 100


PERCENTAGE: Final = public_kind(
    'a percentage from "0%" to "100%", such as "0.5%"',
    _read_percentage,
    lambda share: f'"{100 * share:g}%"',
)
"""A percentage, read as a fraction: "50%" is 0.5."""


def choice(words: Iterable[str], result_type: type[str] = str) -> ValueKind:
    """Return a kind for one of a few words; `result_type` is the enum to convert it to, if any."""
    allowed_words = tuple(words)

    def read(raw: Any, directory: Path) -> str:
        if _require_string(raw) not in allowed_words:
            raise ValueError("not one of the words")
        return result_type(raw)

    return public_kind(
        "one of " + ", ".join(f'"{word}"' for word in allowed_words),
        read,
        json={"enum": allowed_words},
    )


def text(pattern: str, allowed: str, *, is_public: bool = False) -> ValueKind:
    """Return a kind for strings that fully match a pattern, described by `allowed`.

    The value may be a secret unless `is_public` is set.
    """

    def read(raw: Any, directory: Path) -> str:
        if re.fullmatch(pattern, _require_string(raw), re.ASCII) is None:
            raise ValueError("does not match")
        return str(raw)

    return ValueKind(allowed, read, is_public=is_public)


public_text = functools.partial(text, is_public=True)
"""Like `text`, for values that are never secret, such as names and paths."""


def host_text(pattern: str, allowed: str) -> ValueKind:
    """Return a public `text` kind for a host or a URL; `pattern` sees the host name in ASCII."""
    read = text(pattern, allowed).read
    return public_kind(allowed, lambda raw, directory: read(_with_ascii_host(raw), directory))


def _read_name_or_ip(raw: Any, directory: Path) -> str:
    name = _with_ascii_host(raw)
    ends_in_number = name.rpartition(".")[2].isdecimal()  # No DNS name ends with a numeric label.
    if "%" in name or (as_ip(name) is None and (ends_in_number or not is_dns_name(name))):
        raise ValueError("neither of them")
    return name


NAME_OR_IP: Final = public_kind(
    'a DNS name or an IP address, such as "app.example.com" or "203.0.113.7"', _read_name_or_ip
)


def _read_path(raw: Any, directory: Path) -> Path:
    path = _require_string(raw)
    if not path or "\0" in path:
        raise ValueError("not a path")
    return directory / path


FILE_PATH: Final = public_kind("a path, absolute or relative to this file", _read_path)
"""The path of a file, which is not opened here."""

ATTACHED_FILE: Final = public_kind(FILE_PATH.allowed, _read_path, is_attached=True)
"""The path of a file whose content is the same on all nodes; a push can carry it."""


def _read_address(raw: Any, port_min: int = 1) -> Address:
    """Return an IP address and a port, in the shortest notation."""
    address = Address.parse(_require_string(raw))
    if address.port < port_min:
        raise ValueError("port out of range")
    return Address(str(ipaddress.ip_address(address.host)), address.port)


def ip_port(port_min: int = 1) -> ValueKind:
    """Return a kind for an IP address and a port. Pass 0 to allow port 0, for any free port."""
    allowed = (
        f"an IP address and a port from {port_min} to 65535, "
        'such as "127.0.0.1:8080" or "[::1]:8080"'
    )
    return public_kind(allowed, lambda raw, directory: _read_address(raw, port_min))


def _unix_path(raw: Any) -> str:
    """Return the path in `unix:PATH`; empty for an address of another kind."""
    if not _require_string(raw).startswith("unix:"):
        return ""
    path: str = raw.removeprefix("unix:")
    if not path.startswith("/") or len(path.encode()) > UNIX_PATH_BYTES_MAX or "\0" in path:
        raise ValueError("not an absolute path that fits a socket address")
    return path


_OR_UNIX: Final = f'; or "unix:" and an absolute path of at most {UNIX_PATH_BYTES_MAX} bytes'


def _read_address_or_unix(raw: Any, directory: Path) -> Address | UnixPath:
    path = _unix_path(raw)
    return UnixPath(Path(path)) if path else _read_address(raw, 0)


IP_PORT_OR_UNIX: Final = public_kind(ip_port(0).allowed + _OR_UNIX, _read_address_or_unix)


def _read_seed(raw: Any, directory: Path) -> Address | DnsSeed:
    if not _require_string(raw).startswith("dns:"):
        return _read_address(raw)
    address = Address.parse(_with_ascii_host(raw).removeprefix("dns:"))
    if not address.port or not HOST_NAME.fullmatch(address.host):
        raise ValueError("not a name and a port")
    return DnsSeed(address.host, address.port)


SEED_ADDRESS: Final = public_kind(f'{ip_port().allowed}; or "dns:NAME:PORT"', _read_seed)
"""The address of a member through which a node joins, or a DNS name of such members."""


KUBERNETES_LABEL: Final = r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?"
"""Matches the name of a namespace, a Service or a port."""


def _read_backend_source(raw: Any, directory: Path) -> BackendSource | ServicePort:
    scheme, _, rest = _require_string(raw).partition(":")
    if scheme == "k8s":
        match = re.fullmatch("(L)/(L):(L)".replace("L", KUBERNETES_LABEL), rest)
        if match is None:
            raise ValueError("not a port of a Service")
        return ServicePort(*match.groups())
    if scheme == "dns":
        address = Address.parse(_with_ascii_host(rest))
        source = BackendSource(address.host, address.port)
    elif scheme == "srv":
        source = BackendSource(_with_ascii_host(rest))
    else:
        raise ValueError("not dns:, srv: or k8s:")
    is_ip_address = source.name.replace(".", "").isdigit()
    if source.port == 0 or is_ip_address or DNS_NAME.fullmatch(source.name) is None:
        raise ValueError("not a DNS name")
    return source


BACKEND_SOURCE: Final = public_kind(
    '"dns:NAME:PORT", such as "dns:app.internal:8080", '
    '"srv:NAME", such as "srv:_http._tcp.app.internal", '
    'or "k8s:NAMESPACE/SERVICE:PORT", such as "k8s:shop/app:http"',
    _read_backend_source,
)
"""A DNS name or a Kubernetes Service that leads to backends."""


def _read_host_and_port(raw: Any, directory: Path) -> Address:
    address = Address.parse(_with_ascii_host(raw))
    # Anything that is not a host name has to be an IP address.
    if not HOST_NAME.fullmatch(address.host) or address.host.replace(".", "").isdigit():
        return _read_address(raw)
    if not address.port:
        raise ValueError("port out of range")
    return address


HOST_PORT: Final = public_kind(
    "an IP address or host name and a port from 1 to 65535, "
    'such as "10.0.0.7:9001" or "[::1]:9001"',
    _read_host_and_port,
)
"""A host and a port. A name is resolved when it is used, not here."""


def _read_backend(raw: Any, directory: Path) -> Address:
    path = _unix_path(raw)
    return UnixAddress.at(path) if path else _read_host_and_port(raw, directory)


HOST_PORT_OR_UNIX: Final = public_kind(HOST_PORT.allowed + _OR_UNIX, _read_backend)

DESTINATION: Final = public_kind(
    'a host and a port, such as "control.example:443", "*.control.example:443", '
    '".control.example:443", "10.0.0.7:8443", "10.0.0.0/8:443" or "[::1]:443"; '
    "`*` for any host or port",
    lambda raw, directory: AllowedDestination.parse(_with_ascii_host(raw)),
)
"""Hosts and ports that clients of a forward proxy may reach."""


def _read_proxy_url(raw: Any, directory: Path) -> Address:
    """Return the address of the proxy; a `/` at the end makes no difference."""
    if not _require_string(raw).startswith("http://"):
        raise ValueError("not http")
    return _read_host_and_port(raw.removeprefix("http://").removesuffix("/"), directory)


PROXY_URL: Final = public_kind(
    'an http:// URL with a host and a port, such as "http://proxy.corp:3128"',
    _read_proxy_url,
    '"http://{}"'.format,
)

NETWORK: Final = public_kind(
    'a network or an address, such as "10.0.0.0/8" or "::1"',
    lambda raw, directory: network_text(_require_string(raw)),
)
"""An IP network. A value with host bits, such as `10.0.0.1/8`, is refused, not masked."""

RECENT_NETWORK_LISTS_MAX: Final = 16
"""The most network lists that are cached after parsing.

Consecutive routes often have the same list, and can then share one object.
"""

_recent_networks: Final[dict[tuple[str, ...], Networks]] = {}


def _read_networks(raw: Any, validate_items: Callable[[Any], tuple[str, ...]]) -> Networks:
    """Parse a list of networks, or return the cached result for an equal list.

    `validate_items` is pydantic's own validator for the list.
    """
    if isinstance(raw, Networks):
        return raw
    # Only a non-empty list of strings is cached.
    if not isinstance(raw, list | tuple) or {*map(type, raw)} != {str}:
        return Networks(validate_items(raw))
    texts = tuple(raw)
    networks = _recent_networks.get(texts) or Networks(validate_items(raw))
    keep_newest(_recent_networks, texts, networks, RECENT_NETWORK_LISTS_MAX)
    return networks


NetworkList = Annotated[tuple[Annotated[str, NETWORK], ...], WrapValidator(_read_networks)]
"""The type of an option with networks; a value that the file has set is a `Networks`."""


def _custom_error(reason: str) -> PydanticCustomError:
    """Return an error that is shown as `reason`, in place of the usual "expected …"."""
    return PydanticCustomError(FAULTY_PART, "{reason}", {"reason": reason})


def entry_fault(key: str, reason: str) -> PydanticCustomError:
    """Return the error for the entry `key` of a table; it is shown as `OPTION.key: reason`."""
    toml_key = key if re.fullmatch(r"[\w-]+", key, re.ASCII) else f'"{key}"'
    context = {"place": toml_key, "reason": reason}
    return PydanticCustomError(FAULTY_ENTRY, ".{place}: {reason}", context)


def _with_ascii_hosts(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return header fields in which those that hold a host name have it in ASCII."""
    return {
        name: _with_ascii_host(raw)
        if name.lower() in HOST_HEADERS and isinstance(raw, str)
        else raw
        for name, raw in fields.items()
    }


def header_values(*, allows_certificate: bool = False) -> ValueKind:
    """Return a kind for a table of header fields to set, which keeps the order of the file.

    With `allows_certificate`, values may have placeholders that describe the client's certificate.
    """
    # `IN_FIELDS.values` is keyed by the placeholders for header values, such as `{client}`.
    usable_placeholders = (
        name
        for name in IN_FIELDS.values
        if allows_certificate or name not in CERTIFICATE_PLACEHOLDERS
    )
    placeholder_list = ", ".join(f"`{placeholder}`" for placeholder in usable_placeholders)

    def read(raw: Any, directory: Path) -> HeaderFields:
        if not isinstance(raw, Mapping):
            raise ValueError("not a table")
        raw = _with_ascii_hosts(raw)
        for name, value in raw.items():
            if _is_header_name(name) is None:
                raise _custom_error(f'"{name}" is not a valid header name')
            if name.lower() in PROXY_MANAGED_HEADERS:
                raise _custom_error(f"`{name}` is managed by the proxy and cannot be set")
            if not isinstance(value, str) or _is_header_value(value) is None:
                raise _custom_error(f"`{name}`: expected a string of printable ASCII characters")
            if len(value) > HEADER_VALUE_BYTES_MAX:
                size_limit = show_size(HEADER_VALUE_BYTES_MAX)
                raise _custom_error(
                    f"`{name}` has {len(value)} bytes: expected at most {size_limit}"
                )
            if not allows_certificate and (
                certificate_placeholder := find_certificate_placeholder(value)
            ):
                raise _custom_error(
                    f"`{name}` has {certificate_placeholder[0]}, which is only for `set_request`,"
                    " where clients cannot send the header themselves; move it there"
                )
            if unknown := sorted(set(_find_placeholders(value)) - IN_FIELDS.values.keys()):
                raise _custom_error(
                    f"`{name}` has the unknown placeholder {unknown[0]}:"
                    f" expected {placeholder_list}"
                )
        return HeaderFields(raw.items())

    return ValueKind(
        'a table of header names and values, such as { "X-Real-IP" = "{client}" }; '
        f"a value may contain {placeholder_list}",
        read,
        lambda fields: "{ " + ", ".join(f'"{name}" = "{value}"' for name, value in fields) + " }",
        is_text=False,
    )


MATCH_BYTES_MAX: Final = 1_024
"""The longest name or value that a route can look for in requests."""


def _value_conditions_kind(
    keys_description: str,
    is_name: Callable[[str], object],
    as_sent: Callable[[Mapping[str, Any]], Mapping[str, Any]] = dict,
) -> ValueKind:
    """Return a kind for a route's condition on named values, such as headers or cookies.

    In a value, `*` stands for any characters.

    Args:
        keys_description: what the keys of the table are, such as "header names".
        is_name: returns whether a key is valid.
        as_sent: converts the table to the form in which clients send the values.
    """

    def read(raw: Any, directory: Path) -> HeaderFields:
        if not isinstance(raw, Mapping) or not raw:
            raise ValueError("not a table")
        for name, value in raw.items():
            if not is_name(name):
                raise entry_fault(name, "is not a valid name")
            is_text = isinstance(value, str) and value.isprintable()
            if not is_text or len(value) > MATCH_BYTES_MAX:
                reason = f"expected a string of at most {MATCH_BYTES_MAX:,} printable characters"
                raise entry_fault(name, reason)
        return HeaderFields(as_sent(raw).items())

    return ValueKind(
        f"a table of {keys_description}, each with a value or a pattern", read, is_text=False
    )


def _has_valid_name_length(name: str) -> bool:
    return 0 < len(name) <= MATCH_BYTES_MAX


HEADER_VALUES: Final = _value_conditions_kind("header names", _is_header_name, _with_ascii_hosts)
NAMED_VALUES: Final = _value_conditions_kind("names", _has_valid_name_length)


class _ExpressionText(str):
    """The text of a regular expression, which keeps it compiled for as long as the settings live.

    `expression_of` returns an expression again while anything refers to it.
    """

    __slots__ = ("_compiled",)
    _compiled: object

    @classmethod
    def of(cls, text: str, compile_text: Callable[[str], object]) -> str:
        kept = cls(text)
        kept._compiled = compile_text(str(text))
        return kept

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the text for workers."""
        return str, (str(self),)


def expression(compile_text: Callable[[str], object], example: str) -> ValueKind:
    """Return a kind for regular expressions that `compile_text` accepts; they stay strings."""

    def read(raw: Any, directory: Path) -> str:
        if not _require_string(raw) or not raw.isprintable():
            raise ValueError("not printable")
        try:
            return _ExpressionText.of(raw, compile_text)
        except ExpressionError as error:
            raise _custom_error(str(error)) from None

    return public_kind(f"a regular expression in the syntax of RE2, such as `'{example}'`", read)


def _regex_conditions_kind(keys_description: str, is_name: Callable[[str], object]) -> ValueKind:
    """Return a kind for regular expressions that parts of requests must match, by name."""

    def read(raw: Any, directory: Path) -> HeaderFields:
        if not isinstance(raw, Mapping) or not raw:
            raise ValueError("not a table")
        pairs = []
        for name, value in raw.items():
            if not is_name(name):
                raise entry_fault(name, "is not a valid name")
            if not isinstance(value, str):
                raise entry_fault(name, "expected a regular expression in quotes")
            try:
                pairs.append((name, _ExpressionText.of(value, expression_of)))
            except ExpressionError as error:
                raise entry_fault(name, str(error)) from None
        return HeaderFields(pairs)

    return ValueKind(
        f"a table of {keys_description}, each with a regular expression", read, is_text=False
    )


HEADER_EXPRESSIONS: Final = _regex_conditions_kind("header names", _is_header_name)
NAMED_EXPRESSIONS: Final = _regex_conditions_kind("names", _has_valid_name_length)

_CERTIFICATE_FIELDS_TEXT: Final = (
    f"texts of a certificate ({', '.join(f'`{name}`' for name in MATCHED)})"
)


def _require_certificate_field(name: str) -> bool:
    """Return True if routes can match this field of a certificate; otherwise raise an error."""
    if name not in MATCHED:
        raise entry_fault(name, f"expected one of the {_CERTIFICATE_FIELDS_TEXT}")
    return True


CERTIFICATE_VALUES: Final = _value_conditions_kind(
    _CERTIFICATE_FIELDS_TEXT, _require_certificate_field
)
CERTIFICATE_EXPRESSIONS: Final = _regex_conditions_kind(
    _CERTIFICATE_FIELDS_TEXT, _require_certificate_field
)


def _read_secret(raw: Any, directory: Path) -> bytes:
    """Return the bytes of a secret; an error reveals nothing of `raw`."""
    try:
        # The loader puts the secrets of a `secrets_file` into the document already decoded.
        secret = (
            raw if isinstance(raw, bytes) else base64.b64decode(_require_string(raw), validate=True)
        )
    except binascii.Error:
        raise ValueError("not base64") from None
    if len(secret) != CLUSTER_SECRET_BYTES:
        raise ValueError(f"not {CLUSTER_SECRET_BYTES} bytes")
    return secret


SECRET: Final = ValueKind(
    f"{CLUSTER_SECRET_BYTES} bytes in base64; `meshlb keygen` makes one",
    _read_secret,
    lambda secret: "…",
)
"""A cluster secret: 32 random bytes in base64. It is never shown."""


def _read_interface_address(raw: Any, directory: Path) -> IpInterface:
    address = ipaddress.ip_interface(_require_string(raw))
    ip = address.ip
    if ip.is_unspecified or ip.is_loopback or ip.is_multicast or ip.is_link_local:
        raise ValueError("not an address that can move between machines")
    network = address.network
    # Networks of /31 and /32 have no network or broadcast address.
    if ip.version == 4 and network.num_addresses > 2 and ip in (network[0], network[-1]):
        raise ValueError("the network or broadcast address")
    return address


INTERFACE_ADDRESS: Final = public_kind(
    'an IP address with a prefix length, such as "10.0.0.101/24" or "2001:db8::101/64"',
    _read_interface_address,
)
"""An interface address, such as `10.0.0.101/24`; the prefix length defaults to /32 or /128."""


NAME_CHARACTERS_MAX: Final = 240
"""The longest name that a parent zone can delegate to the nodes (`dns.names`).

DNS allows 253 characters, but names within the zone, such as that of the hostmaster, are longer
than the zone's own name.
"""


def _read_delegated_name(raw: Any, directory: Path) -> str:
    """Return the name in lower case, without a dot at the end, and in its DNS encoding."""
    name = _with_ascii_host(raw).lower().removesuffix(".")
    if len(name) > NAME_CHARACTERS_MAX or DNS_NAME.fullmatch(name) is None:
        raise ValueError("not a DNS name")
    if name.replace(".", "").isdigit():
        raise ValueError("an address")
    return name


DELEGATED_NAME: Final = public_kind(
    f"a fully qualified DNS name of at most {NAME_CHARACTERS_MAX} characters, "
    'such as "www.shop.example"',
    _read_delegated_name,
)


def _read_client_address(raw: Any, directory: Path) -> str:
    address = ipaddress.ip_address(_require_string(raw))
    if address.is_unspecified or address.is_multicast or address.is_link_local:
        raise ValueError("not an address that clients can reach")
    return str(address).partition("%")[0]  # A DNS record cannot have a zone, such as `%eth0`.


CLIENT_ADDRESS: Final = public_kind(
    'an IP address without a port, such as "203.0.113.1" or "2001:db8::1"', _read_client_address
)
"""An address that the node's DNS server gives to clients."""
