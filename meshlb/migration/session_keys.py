"""Turns the key by which another proxy keeps clients at a server into sticky rules or `hash_by`.

Suppose HAProxy copies `?room=` into a variable, and sticks on its checksum. A sticky rule of meshlb
reads only the request itself, so the readers trace the key back to `ForeignKey("query", "room")`.
The new key need not have the same value as the old one, as long as the same clients share it: a
checksum or a constant prefix makes no difference.

A key can have several possible sources, such as "this header, or else that cookie". Each becomes a
sticky rule, and the pool tries its rules in order. A rule pins each key to one backend; it is
`shared` if many clients have the same key and must meet there. `hash_by` stores no pins: the pool
hashes the URL of each request.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from meshlb.migration.draft import Options, PoolDraft, is_valid_option
from meshlb.migration.notes import NOT_STICKY, SUPPORTED_KEYS_ADVICE, Notes, SourceText
from meshlb.records import dataclass

KEYS_MAX: Final = 8
"""The most request parts that one key may come from; real files have three. Further ones get a
note.
"""

WHOLE_VALUE_ADVICE: Final = (
    NOT_STICKY + "the whole value is the key, so it must not change: see `regex`"
)
RULE_ORDER_ADVICE: Final = (
    NOT_STICKY + "the first rule that finds a key is used, whatever the conditions"
)
SHARED_KEY_ADVICE: Final = (
    "became a rule with `shared = true`, as for a room or a document: connections follow their "
    "pin. Remove that if each key has only one client; see docs/rooms.md"
)
URL_HASH_ADVICE: Final = (
    "is hashed as for a cache. If clients must meet, as in a room or a document, use a `sticky` "
    'rule with `by = "url-path"` and `shared = true`; see docs/rooms.md'
)
_ONE_PART_ADVICE: Final = (
    NOT_STICKY + "a rule reads only one part of a request: check the pool's key"
)
_ONE_SPELLING_ADVICE: Final = (
    NOT_STICKY + "a rule finds a parameter only in this upper and lower case"
)
_HOST_DROPPED_ADVICE: Final = (
    "the host is no longer part of the key, so equal keys of all hosts are together"
)
_WHOLE_URL_ADVICE: Final = (
    NOT_STICKY + "no rule pins a whole URL: write one for its path or a parameter"
)

_SESSION_ID_PARAMETERS: Final = ("jsessionid", "phpsessid")
"""The URL parameters that hold the session id of a single client."""
_EXTRACTS_PARAMETER: Final = re.compile(
    # Before the name: nothing, or anything that ends where a parameter may begin.
    r"(?P<any_case>\(\?i\))?"
    r"(?:[^=|]*(?:\[[\\?&;]+\]|\\\?|&|\(\?:[\\?&^|;]+\)|(?<!\\)\.[*+]\??|\\b))?"
    r"(?P<name>[\w-]+)=(?P<value>\([^()]*\))"
    # After the value: nothing that the value would have to leave over.
    r"(?:&\??|\(\?:[&$|#.*]+\)\??)?(?:\.\*)?\$?"
)
"""Matches a regular expression that extracts one query parameter, such as `[?&]room=([^&]+)`."""
_CAPTURES_PATH: Final = re.compile(r"\^\(\[\^\\?\?\][*+]\)")
"""Matches a regular expression that captures everything before the query: `^([^?]*)`."""
_READS_QUERY: Final = re.compile(r"=|(?<![:|])\\\?(?![^\[]*\])")
"""Finds signs that a regular expression looks at the query: a `=`, or a literal `?`."""
_REGEX_TOKEN: Final = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\(\?P?<(?P<name>\w+)>|\(\??")
"""Matches the opening of a group in a regular expression, and the escapes and character classes in
which a `(` opens no group.
"""


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A part of a request from which the old proxy may take its key, such as a header or cookie.

    Attributes:
        by: the kind of part, as in the `by` of a sticky rule, or `target` for the path with its
            query; empty if no rule can read it.
        name: the name of the header, cookie or parameter.
        regex: if not empty, only the first group of this expression is the key.
        is_decoded: the old proxy decodes the key, so percent-encoding makes no difference.
        is_altered: the old proxy has changed the text, so a regular expression that it applies
            afterwards cannot be applied to the request itself.
        note: advice for the user on what a sticky rule does differently; empty if there is none.
        prefix_lengths: the prefix length to which an IPv4 address is cut, and perhaps that for
            IPv6.
    """

    by: str
    name: str = ""
    regex: str = ""
    ignore_case: bool = False
    is_decoded: bool = False
    is_altered: bool = False
    note: str = ""
    prefix_lengths: tuple[int, ...] = ()

    @property
    def is_host(self) -> bool:
        """Whether the key is the requested host, or a part of it."""
        return (self.by, self.name.lower()) == ("header", "host")

    @property
    def hash_by(self) -> str:
        """The `hash_by` option of a pool that hashes this key; empty if it needs a sticky rule."""
        if self.by == "url-path" and not self.regex:
            return "path"
        return "target" if self.by == "target" else ""

    @property
    def is_shared(self) -> bool:
        """Whether many clients are likely to have the same key, such as the id of a chat room."""
        if self.by in ("query", "path"):  # `path` is a path parameter, as in `;jsessionid=`.
            return self.name.lower() not in _SESSION_ID_PARAMETERS
        return self.by == "url-path" or (self.by == "header" and self.is_decoded)

    def with_note(self, note: str) -> ForeignKey:
        """Return the key with `note`; an existing `NOT STICKY` note takes precedence."""
        return self if self.note.startswith(NOT_STICKY) else replace(self, note=note)

    def ignoring_case(self) -> ForeignKey:
        """Return the key for a value that the old proxy compares without regard to case."""
        if self.by == "target":  # No sticky rule reads the whole URL.
            return self.with_note(WHOLE_VALUE_ADVICE)
        # The rule `certificate` reads the client's TLS certificate.
        return replace(self, ignore_case=self.by != "certificate")

    def narrowed_by_regex(self, regex: str) -> ForeignKey:
        """Return the key for the first group of `regex`, which replaces the key's own `regex`.

        If a sticky rule cannot apply the expression, the key stays as it is, but gets a note.
        """
        key = self
        # No sticky rule reads the whole URL, so find out which part of it the expression reads.
        if self.by == "target" and (parameter := _EXTRACTS_PARAMETER.fullmatch(regex)):
            key = replace(self, by="query", name=parameter["name"], note="")
            key = key.with_note(_ONE_SPELLING_ADVICE) if parameter["any_case"] else key
            # A group such as `([^&]+)` or `(.*)` takes the whole value, and needs no expression.
            is_whole_value = re.fullmatch(r"\((?:\[\^[&#;]+\]|\.)[*+]\??\)", parameter["value"])
            regex = "" if is_whole_value else f"^{parameter['value']}"
        elif self == TARGET and _CAPTURES_PATH.match(regex):
            return PATH
        elif self.by == "target" and not (self.note or _READS_QUERY.search(regex)):
            key = replace(self, by="url-path")

        is_valid = not regex or is_valid_option("pool.*.sticky.*.regex", regex)
        if key.by not in ("header", "query", "url-path") or key.is_altered or not is_valid:
            return self.with_note(WHOLE_VALUE_ADVICE)
        return replace(key, regex=regex)

    def narrowed_to_group(self, pattern: str, group: str) -> ForeignKey:
        """Return the key for one group of the PCRE `pattern`; `group` is its number or name."""
        openings = [
            token for token in _REGEX_TOKEN.finditer(pattern) if token[0] == "(" or token["name"]
        ]
        wanted = [
            token
            for number, token in enumerate(openings, 1)
            if group in (str(number), token["name"])
        ]
        # A rule has only one `regex`. That of `HOST` just cuts off the port, so it can be replaced.
        if not wanted or self.regex not in ("", HOST.regex):
            return self.with_note(WHOLE_VALUE_ADVICE)

        # A rule uses the first group, so make all others non-capturing. Going from right to left
        # keeps the offsets valid.
        for token in reversed(openings):
            opening = "(" if token is wanted[0] else "(?:"
            pattern = pattern[: token.start()] + opening + pattern[token.end() :]
        if self.regex and pattern.endswith("$"):
            # The pattern will now see the whole `Host` header, which may end with a port.
            pattern = pattern.removesuffix("$") + r"(?::\d+)?$"
        return self.narrowed_by_regex(pattern)

    def rule(self, ttl: float | str) -> Options:
        """Return the options of the sticky rule for this key, except for `shared`.

        `ttl` is how long an unused key stays bound to its backend.
        """
        options = {"name": self.name, "regex": self.regex, "ignore_case": self.ignore_case}
        options |= zip(("ipv4_prefix", "ipv6_prefix"), self.prefix_lengths, strict=False)
        return {
            "by": self.by,
            **{key: value for key, value in options.items() if value},
            "ttl": ttl,
        }


Keys = Sequence[ForeignKey]
"""The request parts that a key may come from, in the order tried; empty if the key is constant."""

UNKNOWN: Final = ForeignKey("", note=SUPPORTED_KEYS_ADVICE)
"""A key that no sticky rule can read."""
PATH: Final = ForeignKey("url-path")
TARGET: Final = ForeignKey("target")
"""The path together with its query."""
QUERY: Final = ForeignKey("target", note=_WHOLE_URL_ADVICE)
"""The whole query string."""
HOST: Final = ForeignKey("header", "host", "^([^:]+)", ignore_case=True)
"""The requested host in lower case, without its port."""


def distinct_keys(keys: Iterable[ForeignKey]) -> Keys:
    """Return the possible sources of one key, without duplicates.

    If there are more than `KEYS_MAX`, the list is cut to that length, and ends with `UNKNOWN`.
    """
    distinct = [*dict.fromkeys(keys)]
    return distinct if len(distinct) <= KEYS_MAX else [*distinct[: KEYS_MAX - 1], UNKNOWN]


def keys_after_assignment(old: Keys, new: Keys, *, if_found: bool | None) -> Keys:
    """Return the keys of a variable that has `old` keys, and gets `new` ones under a condition.

    `if_found` says what the condition tests. True is "if a value is present", so the new keys go
    first. False is "if the value is missing", so they go last. None is any other condition, which
    sticky rules cannot express: the new keys go first, with a note.
    """
    if if_found is None and old and {*new} - {*old}:
        new = [key.with_note(RULE_ORDER_ADVICE) for key in new]
    return distinct_keys([*old, *new] if if_found is False else [*new, *old])


def keys_of_concatenation(parts: Sequence[Keys], *, has_text: bool = False) -> Keys:
    """Return the keys for a text that is concatenated from `parts`, such as `$host$uri`.

    A sticky rule reads only one part of a request, so the last part is preferred. Clients with
    equal texts still stay together. `has_text` says that the text also has constant pieces.
    """
    parts = [part for part in parts if part]
    keys = [key for part in reversed(parts) for key in part]
    if parts[1:]:
        # The host is used only if there is no other part.
        non_host_parts = [part for part in parts if not all(key.is_host for key in part)]
        keys = [key for part in reversed(non_host_parts) for key in part] or keys
        if any(key.by == "source-ip" for key in keys):
            # The address tells clients apart better than a header such as `User-Agent` does.
            keys = [key for key in keys if key.by != "header"]
        keys = [
            key.with_note(_ONE_PART_ADVICE if non_host_parts[1:] else _HOST_DROPPED_ADVICE)
            for key in keys
        ]
    return distinct_keys(
        replace(key, is_altered=True) if has_text or parts[1:] else key for key in keys
    )


def sticky_rules_for(
    keys: Keys, ttl: float, line: SourceText, notes: Notes, earlier_rules: Sequence[Options]
) -> list[Options]:
    """Return the sticky rules for `keys`, and add notes about their `line` of the old file.

    `earlier_rules` are the rules that the pool tries before these.
    """
    rules = []
    has_cookie = any(rule["by"] == "cookie" for rule in earlier_rules)
    # Every client has an address, so rules after `source-ip` would never be used.
    ordered = sorted(keys, key=lambda key: key.by == "source-ip")
    if ordered != [*keys]:
        notes.add_for_line(line, RULE_ORDER_ADVICE)
    for key in ordered or [UNKNOWN]:
        note = _WHOLE_URL_ADVICE if key.by == "target" else key.note
        if note:
            notes.add_for_line(line, note)
        # Behind a cookie rule, the clients of a shared key would each follow their own cookie.
        if key.is_shared and not has_cookie:
            notes.add_for_line(line, SHARED_KEY_ADVICE)
            rules.append({**key.rule(ttl), "shared": True})
        elif key.by not in ("", "target"):
            rules.append(key.rule(ttl))
            if key.is_decoded and key.is_shared:
                notes.add_not_sticky(
                    line, "only a `shared` rule decodes keys: put it before the cookie"
                )
            elif key.is_shared:
                notes.add_for_line(
                    line, "if clients must meet, put this rule first, and set `shared`"
                )
    return rules


def convert_url_hash(
    pool: PoolDraft, keys: Keys, line: SourceText, notes: Notes, rules: Sequence[Options]
) -> bool:
    """Convert balancing by a hash of the URL; return False if `keys` are not just the URL or path.

    `rules` are the sticky rules that the pool already has.
    """
    if len(keys) != 1 or not keys[0].hash_by:
        return False
    if any(rule["by"] == "url-path" for rule in rules):
        # Rendezvous hashing then uses the key of that rule; `hash_by` is for pools without rules.
        pool.options["balance"] = "rendezvous"
    elif rules:
        notes.add_not_sticky(line, "a pool with `sticky` rules cannot also hash the URL")
    else:
        pool.options |= {"balance": "rendezvous", "hash_by": keys[0].hash_by}
        for note in filter(None, (keys[0].note, URL_HASH_ADVICE)):
            notes.add_for_line(line, note)
        if keys[0].ignore_case or keys[0].is_decoded:
            notes.add_not_sticky(line, "`hash_by` tells spellings apart; a rule can ignore them")
    return True
