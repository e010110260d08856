"""Turns the key by which another proxy pins or hashes clients into sticky rules or `hash_by`.

Suppose HAProxy copies `?room=` into a variable, and sticks on its checksum. A sticky rule reads
only the request itself, so the readers trace the key back to `ForeignKey("query", "room")`. The
value need not be the same, as long as the same clients share it: a checksum or a constant prefix
makes no difference.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from meshlb.foreign_config.draft import Options, PoolDraft, fits
from meshlb.foreign_config.notes import KNOWN_BY, NOT_STICKY, Notes, SourceText
from meshlb.records import dataclass

KEYS_MAX: Final = 8
"""The most places that one key may come from; real files have three. Further ones get a note."""

WHOLE_VALUE: Final = NOT_STICKY + "the whole value is the key, so it must not change: see `regex`"
IN_ORDER: Final = NOT_STICKY + "the first rule that finds a key is used, whatever the conditions"
SHARED: Final = (
    "became a rule with `shared = true`, as for a room or a document: connections follow their "
    "pin. Remove that if each key has only one client; see docs/rooms.md"
)
AS_FOR_CACHES: Final = (
    "is hashed as for a cache. If clients must meet, as in a room or a document, use a `sticky` "
    'rule with `by = "url-path"` and `shared = true`; see docs/rooms.md'
)
_ONE_PART: Final = NOT_STICKY + "a rule reads only one part of a request: check the pool's key"
_ANY_HOST: Final = "the host is no longer part of the key, so equal keys of all hosts are together"
_NO_PINS: Final = NOT_STICKY + "no rule pins a whole URL: write one for its path or a parameter"

_OF_ONE_CLIENT: Final = ("jsessionid", "phpsessid")
_PARAMETER: Final = re.compile(
    r"(?:[^=]*[^\w=\\/;-]|\\b)?(?P<name>[\w-]+)=(?P<value>\([^()]*\))[^=]*"
)
_BEFORE_QUERY: Final = re.compile(r"\^\(\[\^\\?\?\][*+]\)")
_READS_QUERY: Final = re.compile(r"=|(?<![:|])\\\?(?![^\[]*\])")
_TOKEN: Final = re.compile(r"\\.|\[\^?\]?(?:\\.|[^\]\\])*\]|\(\?P?<(?P<name>\w+)>|\(\??")


@dataclass(frozen=True, slots=True)
class ForeignKey:
    """A part of a request from which a key may come, such as one header or cookie.

    Attributes:
        by: as in a rule, or `target` for the path with its query; empty if no rule can read it.
        is_decoded: percent-encoding makes no difference.
        is_altered: the text differs from that in the request, so its parts cannot be found there.
        note: the advice on what a rule does differently.
        prefixes: the bits that are kept of an IPv4 address, and perhaps of an IPv6 address.
    """

    by: str
    name: str = ""
    regex: str = ""
    ignore_case: bool = False
    is_decoded: bool = False
    is_altered: bool = False
    note: str = ""
    prefixes: tuple[int, ...] = ()

    @property
    def is_host(self) -> bool:
        """Whether the key is the requested host, or a part of it."""
        return (self.by, self.name.lower()) == ("header", "host")

    @property
    def hash_by(self) -> str:
        """The `hash_by` of a pool that hashes this key; empty if it needs a rule."""
        is_path = self.by == "url-path" and not self.regex
        return "path" if is_path else "target" if self.by == "target" else ""

    @property
    def is_shared(self) -> bool:
        """Whether many clients are likely to have the same key."""
        if self.by in ("query", "path"):
            return self.name.lower() not in _OF_ONE_CLIENT
        return self.by == "url-path" or (self.by == "header" and self.is_decoded)

    def noting(self, note: str) -> "ForeignKey":
        """Return the key with `note`; an existing `NOT STICKY` note takes precedence."""
        return self if self.note.startswith(NOT_STICKY) else replace(self, note=note)

    def caseless(self) -> "ForeignKey":
        """Return the key without regard to case."""
        if self.by == "target":
            return self.noting(WHOLE_VALUE)
        return replace(self, ignore_case=self.by != "certificate")

    def narrowed(self, regex: str) -> "ForeignKey":
        """Return the key for the first group of `regex`, which replaces the key's own."""
        key = self
        if self.by == "target" and (found := _PARAMETER.fullmatch(regex)):
            key = replace(self, by="query", name=found["name"], note="")
            is_whole = re.fullmatch(r"\((?:\[\^[&#;]+\]|\.)[*+]\??\)", found["value"])
            regex = "" if is_whole else f"^{found['value']}"
        elif self == TARGET and _BEFORE_QUERY.match(regex):
            return PATH
        elif self.by == "target" and not (self.note or _READS_QUERY.search(regex)):
            key = replace(self, by="url-path")
        is_valid = not regex or fits("pool.*.sticky.*.regex", regex)
        if key.by not in ("header", "query", "url-path") or key.is_altered or not is_valid:
            return self.noting(WHOLE_VALUE)
        return replace(key, regex=regex)

    def captured(self, pattern: str, group: str) -> "ForeignKey":
        """Return the key for one group of a `pattern` of PCRE, by its number or name."""
        groups = [each for each in _TOKEN.finditer(pattern) if each[0] == "(" or each["name"]]
        wanted = [each for n, each in enumerate(groups, 1) if group in (str(n), each["name"])]
        if not wanted or self.regex not in ("", HOST.regex):
            return self.noting(WHOLE_VALUE)
        for each in reversed(groups):
            opening = "(" if each is wanted[0] else "(?:"
            pattern = pattern[: each.start()] + opening + pattern[each.end() :]
        if self.regex and pattern.endswith("$"):
            pattern = pattern.removesuffix("$") + r"(?::\d+)?$"
        return self.narrowed(pattern)

    def rule(self, ttl: float | str) -> Options:
        """Return the sticky rule, without `shared`."""
        given = {"name": self.name, "regex": self.regex, "ignore_case": self.ignore_case}
        given |= zip(("ipv4_prefix", "ipv6_prefix"), self.prefixes, strict=False)
        return {"by": self.by, **{key: value for key, value in given.items() if value}, "ttl": ttl}


Keys = Sequence[ForeignKey]
"""The request parts that a key may come from, in the order tried; empty for a constant."""

UNKNOWN: Final = ForeignKey("", note=KNOWN_BY)
PATH: Final = ForeignKey("url-path")
TARGET: Final = ForeignKey("target")
QUERY: Final = ForeignKey("target", note=_NO_PINS)
HOST: Final = ForeignKey("header", "host", "^([^:]+)", ignore_case=True)
"""The requested host in lower case, without its port."""


def either(keys: Iterable[ForeignKey]) -> Keys:
    """Return each of `keys` once, and at most `KEYS_MAX`."""
    found = [*dict.fromkeys(keys)]
    return found if len(found) <= KEYS_MAX else [*found[: KEYS_MAX - 1], UNKNOWN]


def overridden(old: Keys, new: Keys, *, if_found: bool | None) -> Keys:
    """Return the keys of a variable that gets a `new` value under a condition.

    `if_found` is True for "if a value is present", False for "if it is missing", otherwise None.
    """
    if if_found is None and old and {*new} - {*old}:
        new = [each.noting(IN_ORDER) for each in new]
    return either([*old, *new] if if_found is False else [*new, *old])


def joined(parts: Sequence[Keys], *, has_text: bool = False) -> Keys:
    """Return the keys for a text made of `parts`; `has_text` if it also has constant text.

    A rule reads only one part, preferably the last. Clients with equal texts still stay together.
    """
    parts = [each for each in parts if each]
    keys = [key for part in reversed(parts) for key in part]
    if parts[1:]:
        others = [part for part in parts if not all(key.is_host for key in part)]
        keys = [key for part in reversed(others) for key in part] or keys
        if any(key.by == "source-ip" for key in keys):
            keys = [key for key in keys if key.by != "header"]  # Many have one `User-Agent`.
        keys = [key.noting(_ONE_PART if others[1:] else _ANY_HOST) for key in keys]
    return either(replace(key, is_altered=True) if has_text or parts[1:] else key for key in keys)


def rules_for(
    keys: Keys, ttl: float, line: SourceText, notes: Notes, earlier: Sequence[Options]
) -> list[Options]:
    """Return the rules that pin `keys` after the `earlier` ones, and add notes on their `line`."""
    rules = []
    has_cookie = any(rule["by"] == "cookie" for rule in earlier)
    ordered = sorted(keys, key=lambda key: key.by == "source-ip")  # Every client has an address.
    if ordered != [*keys]:
        notes.about(line, IN_ORDER)
    for key in ordered or [UNKNOWN]:
        if note := _NO_PINS if key.by == "target" else key.note:
            notes.about(line, note)
        if key.is_shared and not has_cookie:
            notes.about(line, SHARED)
            rules.append({**key.rule(ttl), "shared": True})
        elif key.by not in ("", "target"):
            rules.append(key.rule(ttl))
            if key.is_decoded and key.is_shared:
                notes.unsticks(line, "only a `shared` rule decodes keys: put it before the cookie")
            elif key.is_shared:
                notes.about(line, "if clients must meet, put this rule first, and set `shared`")
    return rules


def hash_url(
    pool: PoolDraft, keys: Keys, line: SourceText, notes: Notes, rules: Sequence[Options]
) -> bool:
    """Carry over a hash of the URL, next to the pool's `rules`; return False for other `keys`."""
    if len(keys) != 1 or not keys[0].hash_by:
        return False
    if any(rule["by"] == "url-path" for rule in rules):
        pool.options["balance"] = "rendezvous"
    elif rules:
        notes.unsticks(line, "a pool with `sticky` rules cannot also hash the URL")
    else:
        pool.options |= {"balance": "rendezvous", "hash_by": keys[0].hash_by}
        for note in filter(None, (keys[0].note, AS_FOR_CACHES)):
            notes.about(line, note)
        if keys[0].ignore_case or keys[0].is_decoded:
            notes.unsticks(line, "`hash_by` tells spellings apart; a rule can ignore them")
    return True
