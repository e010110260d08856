"""Finds where the variables in a key, such as `hash $room`, come from in a request.

After `set $room $arg_id`, that key is the query parameter `id`, which a sticky rule can read.
Variables are traced back through `set`, `map` and the groups of regular expressions.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Final

from meshlb.foreign_config.nginx.conditions import ADDRESSES
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.foreign_config.session_keys import (
    HOST,
    IN_ORDER,
    PATH,
    QUERY,
    TARGET,
    UNKNOWN,
    WHOLE_VALUE,
    ForeignKey,
    Keys,
    either,
    joined,
    overridden,
)

_VARIABLE: Final = re.compile(r"\$\{?(\d|\w+)\}?", re.ASCII)
_WITH_QUERY: Final = re.compile(r"\$uri(?:\$is_args|\?)?\$(?:args|query_string)\b")
_CUT_NAME: Final = re.compile(r"\$(?:cookie|http)_\w+[.-]\w")
"""Matches `$cookie_connect.sid`, which nginx reads as `$cookie_connect` plus the text `.sid`."""

_NAMED_GROUP: Final = re.compile(r"\(\?P?<(\w+)>")
_TEST: Final = re.compile(r"\( ?(\$\w+) ?(?:(!?=|!?~\*?) (.*?) ?)?\)")

_SOURCES: Final = {"cookie": "app-cookie", "http": "header", "arg": "query"}
_BUILT_IN: Final[Mapping[str, Keys]] = {
    **{name: [ForeignKey("source-ip")] for name in ADDRESSES},
    **{
        f"ssl_client_{name}": [ForeignKey("certificate")]
        for name in ("fingerprint", "escaped_cert", "raw_cert")
    },
    "uri": [PATH],
    "document_uri": [PATH],
    "request_uri": [TARGET],
    "args": [QUERY],
    "query_string": [QUERY],
    "host": [HOST],
    # These are left out of keys: doing so separates no clients that nginx kept together.
    **dict.fromkeys(("proxy_host", "request_id", "scheme", "server_port"), ()),
}
_IN_CAPITALS: Final = ("jsessionid", "phpsessid")
_IN_SMALL_LETTERS: Final = ("csrftoken", "laravel_session", "route", "sessionid", "srv_id")
"""Cookies of applications and proxies whose names are always in lower case."""


def _built_in(variable: str) -> Keys:
    """Return the keys for a variable of nginx itself.

    nginx ignores the case of a cookie's name, and people write variables in lower case:
    `$cookie_jsessionid` is for `JSESSIONID`.
    """
    kind, _, name = variable.partition("_")
    if kind not in _SOURCES or not name:
        return _BUILT_IN.get(variable, [UNKNOWN])
    names = [name.replace("_", "-") if kind == "http" else name]
    if kind == "cookie" and name == name.lower() and name not in _IN_SMALL_LETTERS:
        names = [name.upper()] if name in _IN_CAPITALS else [name, name.upper()]
    return [ForeignKey(_SOURCES[kind], each) for each in names]


class RequestVariables:
    """The variables of a request on its way through the blocks of a file."""

    def __init__(self, maps: Mapping[str, Directive]) -> None:
        """Begin with the built-in variables; `maps` has the `map` block for each variable name."""
        self._maps = maps
        self._values: dict[str, Keys] = {}

    def keys_of(self, text: str) -> Keys:
        """Return the keys for a text with variables."""
        if _CUT_NAME.search(text):
            return [UNKNOWN]
        text = _WITH_QUERY.sub("$request_uri", text)
        parts = [self._value(name) for name in dict.fromkeys(_VARIABLE.findall(text))]
        return joined(parts, has_text=bool(_VARIABLE.sub("", text)))

    def enter(self, block: Directive) -> None:
        """Set the variables that a `server` or a `location` sets."""
        if block.name == "location":
            self._match(self._value("uri"), "".join(block.words))
        for each in block.block or ():
            if each.name == "server_name":
                for name in each.words:
                    self._match([HOST], name)
            elif each.name == "set":
                self._values[each.value[1:]] = self.keys_of("".join(each.words[1:]))
            elif each.name == "if":
                self._enter_if(each)
            elif each.name.startswith("set_") and each.value.startswith("$"):  # Of other modules.
                self._values[each.value[1:]] = [UNKNOWN]
            elif each.name == "rewrite" and {"permanent", "redirect"}.isdisjoint(each.words):
                self._rewrite(each.value, "".join(each.words[1:2]))

    def _rewrite(self, pattern: str, target: str) -> None:
        path = self._value("uri")
        self._match(path, f"~{pattern}")
        for name, text in re.findall(r"[?&](\w+)=([^&]*)", target):
            self._values[f"arg_{name}"] = either([*self.keys_of(text), *self._value(f"arg_{name}")])
        self._values["uri"] = [replace(key, is_altered=True) for key in path]

    def _enter_if(self, block: Directive) -> None:
        if_found = None
        if test := _TEST.fullmatch(" ".join(block.words)):
            variable, operator, value = test.groups("")
            self._match(self.keys_of(variable), operator + value)
            if not value or (operator.startswith("~") and "(" in value):
                if_found = operator != "="
        for each in block.all("set"):
            name = each.value[1:]
            new = self.keys_of("".join(each.words[1:]))
            self._values[name] = overridden(self._values.get(name, ()), new, if_found=if_found)

    def _match(self, subject: Keys, test: str) -> None:
        """Set the variables for the groups in `test`, if it is an expression such as `~^/(.*)`."""
        if test.startswith("~"):
            pattern = "(?i)" * test.startswith("~*") + test.lstrip("~*")
            for group in (*"123456789"[: test.count("(")], *_NAMED_GROUP.findall(pattern)):
                self._values[group] = [key.captured(pattern, group) for key in subject]

    def _value(self, name: str) -> Keys:
        if name not in self._values and name in self._maps:
            self._values[name] = [UNKNOWN]  # A map may refer to itself.
            self._values[name] = either(self._mapped(self._maps[name]))
        return self._values[name] if name in self._values else _built_in(name)

    def _mapped(self, block: Directive) -> Iterator[ForeignKey]:
        """Yield the keys of a `map`; that for an empty source comes last."""
        source = self.keys_of(block.value)
        lines = [each for each in block.block or () if each.words]
        for line in sorted(lines, key=lambda each: (not each.name, each.name == "default")):
            if "$" in line.value:
                self._match(source, line.name)
                keys = self.keys_of(line.value)
                is_plain = line.name in ("", "default") or "(" in line.name or keys == source
                yield from (key if is_plain else key.noting(IN_ORDER) for key in keys)
            elif line.value and line.name not in ("", "default"):  # It may unite several values.
                yield from (key.noting(WHOLE_VALUE) for key in source)


class UpstreamKeys:
    """The keys of the upstreams in an `http` or `stream` block."""

    def __init__(self, block: Directive) -> None:
        """Keep the block, which is only searched if an upstream has a key."""
        self._block = block
        self._maps = {"".join(each.words[1:2])[1:]: each for each in block.all("map")}

    def keys_of(self, upstream: str, text: str) -> Keys:
        """Return the keys for `text` in all blocks that pass requests to `upstream`."""
        found: list[ForeignKey] = []
        for blocks in self._ways.get(upstream) or self._ways.get("$") or [()]:
            variables = RequestVariables(self._maps)
            for block in blocks:
                variables.enter(block)
            found += (replace(key, is_altered=False) for key in variables.keys_of(text))
        return either(found)

    @cached_property
    def _ways(self) -> Mapping[str, list[tuple[Directive, ...]]]:
        """The block chains (server, location, …) to each upstream; `$` if a variable names it."""
        found: dict[str, list[tuple[Directive, ...]]] = {}
        ways: list[tuple[Directive, ...]] = [(each,) for each in self._block.all("server")]
        for way in ways:
            ways.extend((*way, each) for each in way[-1].all("location", "if"))
            for passed in way[-1].all("proxy_pass", "grpc_pass"):
                name = re.split(r"[/$]", passed.value.rpartition("://")[2])[0]
                found.setdefault(name or "$", []).append(way)
        return found
