"""Translates the directives that edit headers, and inherits them from block to block like nginx."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import field
from typing import Final

from meshlb.config.schema import HeaderSettings
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import substituted
from meshlb.kubernetes.translation.objects import Options, schema_error
from meshlb.kubernetes.translation.snippets.directives import UnsupportedError
from meshlb.records import dataclass

SUCCESS_STATUSES: Final = "200 201 204 206 301 302 303 304 307 308"
"""The statuses to which `expires` applies, and `add_header` without `always`."""

_PLACEHOLDERS: Final = {
    "host": "{host}",
    "remote_addr": "{client}",
    "req_id": "{request_id}",
    "request_id": "{request_id}",
}
_SECONDS_BY_UNIT: Final = {
    "": 1,
    "s": 1,
    "m": 60,
    "h": 3_600,
    "d": 86_400,
    "w": 604_800,
    "M": 2_592_000,
    "y": 31_536_000,
}
_CACHE_CONTROL_BY_WORD: Final = {
    "off": "",
    "max": "max-age=315360000",
    "epoch": "no-cache",
    "-1": "no-cache",
}
"""The `Cache-Control` for the arguments of `expires` that are not a duration."""

is_sent_anyway: Final = re.compile(
    r"""(?:host|x-forwarded-host)\ \$(?:best_http_|http_)?host
    |(?:x-forwarded-proto|x-forwarded-scheme|x-scheme)\ \$(?:pass_access_)?scheme
    |(?:x-forwarded-for|x-real-ip)\ \$remote_addr
    |x-forwarded-for\ \$proxy_add_x_forwarded_for
    |x-forwarded-port\ \$(?:server|pass)_port
    |upgrade\ (?:\$http_upgrade|websocket)
    |connection\ (?:\$(?:connection_upgrade|http_connection)|upgrade|keep-alive|)
    |proxy\ """,
    re.VERBOSE | re.IGNORECASE,
).fullmatch
"""Matches the arguments of a `proxy_set_header` that asks for what pods get anyway."""

_Headers = dict[str, tuple[str, str]]
"""Pairs of a header's name and its value, by the name in lower case. An empty value removes it."""


@dataclass(slots=True)
class HeaderEdits:
    """The edits of headers in one block.

    Attributes:
        passed: the headers of `proxy_set_header`, which win over those in `request`.
        added: the arguments of each `add_header`: the name, the value and whether it has `always`.
        hidden: the names of `proxy_hide_header`.
        cache_control: the value that `expires` sets; empty for `off`, and None without it.
    """

    request: _Headers = field(default_factory=dict)
    passed: _Headers = field(default_factory=dict)
    response: _Headers = field(default_factory=dict)
    added: list[tuple[str, str, bool]] = field(default_factory=list)
    hidden: list[str] = field(default_factory=list)
    cache_control: str | None = None

    def read(self, directive: Directive, variables: Mapping[str, str]) -> None:
        """Add one of the `HEADER_EDITS`; `variables` has the values of the constant variables."""

        def header(name: str, text: str = "") -> tuple[str, str]:
            return _header(directive, name, text, variables)

        side = self.request if "input" in directive.name else self.response
        match directive.name, directive.words:
            case "add_header", (name, text, *flags) if flags in ([], ["always"]):
                self.added.append((*header(name, text), bool(flags)))
            case "expires", (text,):
                self.cache_control = _cache_control(directive, text)
            case "proxy_hide_header", (name,):
                self.hidden.append(header(name)[0])
            case "proxy_set_header" | "grpc_set_header", (name, text):
                if name.lower() in self.passed:
                    raise UnsupportedError(directive, "expected each header only once")
                self.passed[name.lower()] = header(name, text)
            case "more_set_headers" | "more_set_input_headers", (_, *_) as lines:
                for name, _, text in (line.partition(":") for line in lines):
                    side[name.lower()] = header(name, text.strip())
            case "more_clear_headers" | "more_clear_input_headers", (_, *_) as lines:
                for name in (line.partition(":")[0] for line in lines):
                    side[name.lower()] = header(name)
            case _:
                raise UnsupportedError(directive, "has other arguments than meshlb expects")

    def within(self, outer: HeaderEdits) -> HeaderEdits:
        """Return the edits that apply in this block, if it stands in a block with `outer`."""
        return HeaderEdits(
            outer.request | self.request,
            self.passed or outer.passed,
            outer.response | self.response,
            self.added or outer.added,
            self.hidden or outer.hidden,
            outer.cache_control if self.cache_control is None else self.cache_control,
        )

    def options(self, *, is_proxied: bool) -> Options:
        """Return the option `headers` of a route, which leads to pods if `is_proxied`."""
        set_response = dict(pair for pair in self.response.values() if pair[1])
        removed = [name for name, value in self.response.values() if not value]
        on_success = _joined(each[:2] for each in self.added if not each[2])
        headers: Options = {
            "set_response": set_response,
            "remove_response": [*removed, *self.hidden] if is_proxied else removed,
            "add_response": _joined(each[:2] for each in self.added if each[2]),
            "add_on_status": on_success and {SUCCESS_STATUSES: on_success},
        }
        if self.cache_control:
            headers["set_on_status"] = {SUCCESS_STATUSES: {"Cache-Control": self.cache_control}}
        if is_proxied:
            request = (self.request | self.passed).values()
            headers["set_request"] = dict(pair for pair in request if pair[1])
            headers["remove_request"] = [name for name, value in request if not value]
        headers = {action: edits for action, edits in headers.items() if edits}
        return {"headers": headers} if headers else {}


def _header(
    directive: Directive, name: str, text: str, variables: Mapping[str, str]
) -> tuple[str, str]:
    """Return the name and the value of a header for a route, or raise `UnsupportedError`."""
    # headers-more reads `-s` and `-t` as options, and a final `*` as a wildcard.
    if not re.fullmatch(r"\w[\w.-]*", name, re.ASCII):
        raise UnsupportedError(directive, "expected the whole name of a header, and no options")
    value = substituted(text, {**_PLACEHOLDERS, **variables})
    if "$" in value or re.search(r"(?<!\$)\{\w+\}", text):
        names = ", ".join(f"${variable}" for variable in (*_PLACEHOLDERS, *variables))
        raise UnsupportedError(directive, f"expected no other variables than {names}")
    if schema_error(HeaderSettings, "set_response", {name: value}):
        raise UnsupportedError(directive, "meshlb cannot edit this header, or set this value")
    return name, value


def _cache_control(directive: Directive, text: str) -> str:
    """Return the `Cache-Control` that `expires` sets, which clients prefer to `Expires`."""
    if text in _CACHE_CONTROL_BY_WORD:
        return _CACHE_CONTROL_BY_WORD[text]
    if duration := re.fullmatch(r"([0-9]{1,9})([smhdwMy]?)", text):
        return f"max-age={int(duration[1]) * _SECONDS_BY_UNIT[duration[2]]}"
    raise UnsupportedError(directive, "expected a duration such as 30d, max, epoch, -1 or off")


def _joined(headers: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Return a table of headers, in which the values of one name are a list with commas."""
    values_by_name: dict[str, tuple[str, list[str]]] = {}
    for name, value in headers:
        if value:
            values_by_name.setdefault(name.lower(), (name, []))[1].append(value)
    return {name: ", ".join(values) for name, values in values_by_name.values()}
