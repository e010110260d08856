"""Finds out from which part of a request an upstream's hash key, such as `hash $room`, comes.

meshlb's sticky rules read the request itself, and know no variables. After `set $room $arg_id`,
that key is the query parameter `id`, which a sticky rule can read. Variables are traced back
through `set`, `map` and the groups of regular expressions.

The result is `Keys`: the parts of a request from which the value may come, each a `ForeignKey`, in
the order in which they are tried.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from functools import cached_property
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.request_parts import request_parts
from meshlb.foreign_syntax.nginx.templates import (
    literal_prefix,
    pieces_of,
    sole_variable,
    substituted,
    variables_in,
)
from meshlb.migration.notes import NOT_STICKY
from meshlb.migration.session_keys import (
    HOST,
    PATH,
    QUERY,
    RULE_ORDER_ADVICE,
    TARGET,
    UNKNOWN,
    WHOLE_VALUE_ADVICE,
    ForeignKey,
    Keys,
    distinct_keys,
    keys_after_assignment,
    keys_of_concatenation,
)

_WITH_QUERY: Final = re.compile(r"\$uri(?:\$is_args|\?)?\$args\b")
"""Matches the path followed by the query, which is treated like `$request_uri`."""
_TRUNCATED_VARIABLE: Final = re.compile(r"\$(?:cookie|http)_\w+[.-]\w")
"""Matches `$cookie_connect.sid`, which nginx reads as `$cookie_connect` plus the text `.sid`."""

_COMPUTED_COOKIE: Final = re.compile(r"(?i:set-cookie: *)?(\w+)=[^;&]*\$")
"""Matches the value of a `Set-Cookie` with a variable; the group is the cookie's name."""
_UNSET_COOKIE_ADVICE: Final = NOT_STICKY + "nginx set the cookie of this key, and meshlb does not"

_NAMED_GROUP: Final = re.compile(r"\(\?P?<(\w+)>")
_IF_CONDITION: Final = re.compile(r"\( ?(\$\w+) ?(?:(!?=|!?~\*?) (.*?) ?)?\)")
"""Matches the condition of an `if`; the groups are the variable, the operator and the value."""

_BUILT_IN_KEYS: Final[Mapping[str, Keys]] = {
    "uri": [PATH],
    "request_uri": [TARGET],
    "args": [QUERY],
    "host": [HOST],
    # These are left out of keys: doing so separates no clients that nginx kept together.
    **dict.fromkeys(("proxy_host", "request_id", "scheme", "server_port"), ()),
}


def _built_in_keys(variable: str) -> Keys:
    """Return the keys for a built-in variable of nginx."""
    keys = [ForeignKey(by, name) for by, name in request_parts(variable)]
    return keys or _BUILT_IN_KEYS.get(variable, [UNKNOWN])


class RequestVariables:
    """Traces the variables of a request through nginx's blocks, back to parts of the request."""

    def __init__(self, maps: Mapping[str, Directive]) -> None:
        """Begin with the built-in variables; `maps` has the `map` block for each variable name."""
        self._maps = maps
        self._keys_by_variable: dict[str, Keys] = {}

    def keys_of(self, text: str) -> Keys:
        """Return the parts of a request from which a text with variables gets its value."""
        if _TRUNCATED_VARIABLE.search(text):
            return [UNKNOWN]
        text = _WITH_QUERY.sub("$request_uri", substituted(text, {}))
        parts = [self._keys_of_variable(name) for name in dict.fromkeys(variables_in(text))]
        has_text = any(isinstance(piece, str) for piece in pieces_of(text))
        return keys_of_concatenation(parts, has_text=has_text)

    def enter(self, block: Directive) -> None:
        """Follow the directives of a `server`, `location` or `if` block that set variables."""
        if block.name == "location":
            self._capture_groups(self._keys_of_variable("uri"), "".join(block.words))
        for directive in block.block or ():
            if directive.name == "server_name":
                for name in directive.words:
                    self._capture_groups([HOST], name)
            elif directive.name == "set":
                self._keys_by_variable[sole_variable(directive.value)] = self.keys_of(
                    "".join(directive.words[1:])
                )
            elif directive.name == "if":
                self._enter_if(directive)
            elif directive.name.startswith("set_") and sole_variable(directive.value):
                # A module computes the value, as with `set_by_lua`.
                self._keys_by_variable[sole_variable(directive.value)] = [UNKNOWN]
            elif directive.name == "rewrite" and {"permanent", "redirect"}.isdisjoint(
                directive.words
            ):
                self._follow_rewrite(directive.value, "".join(directive.words[1:2]))

    def _follow_rewrite(self, pattern: str, target: str) -> None:
        """Follow an internal `rewrite`, which sets regex groups, query parameters and the path."""
        path = self._keys_of_variable("uri")
        self._capture_groups(path, f"~{pattern}")
        for name, text in re.findall(r"[?&](\w+)=([^&]*)", target):
            self._keys_by_variable[f"arg_{name}"] = distinct_keys(
                [*self.keys_of(text), *self._keys_of_variable(f"arg_{name}")]
            )
        # `is_altered` says that a later regex cannot be applied to the path as the client sent it.
        self._keys_by_variable["uri"] = [replace(key, is_altered=True) for key in path]

    def _enter_if(self, block: Directive) -> None:
        """Follow the `set`s in an `if`; each variable then has its new keys or its old ones."""
        # True if the `if` tests that a value is present, False if that it is missing, else None.
        tests_presence = None
        if test := _IF_CONDITION.fullmatch(" ".join(block.words)):
            variable, operator, value = test.groups("")
            self._capture_groups(self.keys_of(variable), operator + value)
            if not value or (operator.startswith("~") and "(" in value):
                tests_presence = operator != "="
        for assignment in block.find_all("set"):
            name = sole_variable(assignment.value)
            new_keys = self.keys_of("".join(assignment.words[1:]))
            self._keys_by_variable[name] = keys_after_assignment(
                self._keys_by_variable.get(name, ()), new_keys, if_found=tests_presence
            )

    def _capture_groups(self, subject: Keys, test: str) -> None:
        """Set `$1` to `$9` and the named groups, if `test` is a regex such as `~^/(.*)`.

        `subject` has the keys of the text to which the regex is applied.
        """
        if test.startswith("~"):
            flags = "(?i)" if test.startswith("~*") else ""
            pattern = flags + test.lstrip("~*")
            for group in (*"123456789"[: test.count("(")], *_NAMED_GROUP.findall(pattern)):
                self._keys_by_variable[group.lower()] = [
                    key.narrowed_to_group(pattern, group) for key in subject
                ]

    def _keys_of_variable(self, name: str) -> Keys:
        if name not in self._keys_by_variable and name in self._maps:
            self._keys_by_variable[name] = [UNKNOWN]  # A map may refer to itself.
            self._keys_by_variable[name] = distinct_keys(self._keys_of_map(self._maps[name]))
        return (
            self._keys_by_variable[name] if name in self._keys_by_variable else _built_in_keys(name)
        )

    def _keys_of_map(self, block: Directive) -> Iterator[ForeignKey]:
        """Yield the keys from which the result of a `map` may come.

        The line for an empty source (`""`) comes last, and `default` just before it.
        """
        source = self.keys_of(block.value)
        lines = [entry for entry in block.block or () if entry.words]
        for line in sorted(lines, key=lambda entry: (not entry.name, entry.name == "default")):
            if variables_in(line.value):
                self._capture_groups(source, line.name)
                keys = self.keys_of(line.value)
                # A sticky rule cannot test this line's condition. That needs a note, unless the
                # line is a fallback, extracts a group, or only passes its source on.
                needs_no_note = line.name in ("", "default") or "(" in line.name or keys == source
                # The advice says that the first rule to find a key is used, whatever the
                # conditions.
                yield from (
                    key if needs_no_note else key.with_note(RULE_ORDER_ADVICE) for key in keys
                )
            elif line.value and line.name not in ("", "default"):
                # A constant result may unite several values of the source, which a rule cannot.
                yield from (key.with_note(WHOLE_VALUE_ADVICE) for key in source)


class UpstreamKeys:
    """Finds the sources of the hash keys of the upstreams in an `http` or `stream` block."""

    def __init__(self, block: Directive) -> None:
        """Keep the block, which is only searched if an upstream has a key."""
        self._block = block
        self._maps = {
            sole_variable("".join(map_block.words[1:2])): map_block
            for map_block in block.find_all("map")
        }

    def keys_of(self, upstream: str, text: str) -> Keys:
        """Return the keys for `text` in all blocks that pass requests to `upstream`."""
        keys: list[ForeignKey] = []
        # Without a block that names the upstream, try those that name theirs by a variable, and
        # else use only maps and built-in variables.
        for blocks in (
            self._chains_by_upstream.get(upstream) or self._chains_by_upstream.get("$") or [()]
        ):
            variables = RequestVariables(self._maps)
            for block in blocks:
                variables.enter(block)
            # No further regex follows, so keys that differ only in this mark count as one.
            keys += (replace(key, is_altered=False) for key in variables.keys_of(text))
        if self._sees_underscores:  # `$http_session_id` then reads `session_id` too.
            keys += [
                replace(it, name=it.name.replace("-", "_")) for it in keys if it.by == "header"
            ]
        own = [key for key in keys if key.by == "app-cookie" and key.name.lower() in self._cookies]
        if not own:
            return distinct_keys(keys)
        # Nobody sets that cookie any more. meshlb's own replaces it if it only tells clients apart.
        if all(key in own or key.by in ("", "source-ip") for key in keys):
            # Clients that keep no cookies still stick by their address, if they did so before.
            return distinct_keys([ForeignKey("cookie"), *(k for k in keys if k.by == "source-ip")])
        return distinct_keys(key.with_note(_UNSET_COOKIE_ADVICE) for key in keys)

    @cached_property
    def _sees_underscores(self) -> bool:
        """Whether any server accepts headers with underscores."""
        return any(
            line.text.lower() in ("underscores_in_headers on", "ignore_invalid_headers off")
            for block in (self._block, *self._block.find_all("server"))
            for line in block.find_all("underscores_in_headers", "ignore_invalid_headers")
        )

    @cached_property
    def _cookies(self) -> set[str]:
        """The lower-case names of the cookies to which nginx itself gives a computed value."""
        names = set[str]()
        blocks = [self._block]
        for block in blocks:  # The loop appends the nested blocks, and so visits them too.
            blocks += block.find_all("server", "location", "if", "map")
            # The cookie may be put together in a variable.
            lines = block.find_all("add_header", "more_set_headers", "set")
            for line in (block.block or ()) if block.name == "map" else lines:
                cookies = filter(None, map(_COMPUTED_COOKIE.match, line.words))
                names.update(cookie[1].lower() for cookie in cookies)
            if any(switch.value in ("on", "v1") for switch in block.find_all("userid")):
                names.add("uid")
            names.update(name.value.lower() for name in block.find_all("userid_name"))
        return names

    @cached_property
    def _chains_by_upstream(self) -> Mapping[str, list[tuple[Directive, ...]]]:
        """For each upstream, the chains of blocks (server, location, …) that pass requests to it.

        The chains in which a variable names the upstream are under `$`.
        """
        by_upstream: dict[str, list[tuple[Directive, ...]]] = {}
        chains: list[tuple[Directive, ...]] = [(block,) for block in self._block.find_all("server")]
        # The loop appends the chains to nested blocks, and so visits them too.
        for chain in chains:
            chains.extend((*chain, block) for block in chain[-1].find_all("location", "if"))
            for pass_directive in chain[-1].find_all("proxy_pass", "grpc_pass"):
                name = literal_prefix(pass_directive.value.rpartition("://")[2]).partition("/")[0]
                by_upstream.setdefault(name or "$", []).append(chain)
        return by_upstream
