"""Converts Squid's `acl` lines into the sets of requests that they match at one listening port."""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from ipaddress import ip_address, ip_network, summarize_address_range
from operator import and_, or_
from typing import Final

from meshlb.core.access.destinations import ANY, AllowedDestination, read_ports
from meshlb.core.access.networks import Networks
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.foreign_config.draft import fits
from meshlb.foreign_config.source import UnreadableError
from meshlb.foreign_config.squid.request_sets import (
    EVERYTHING,
    NOTHING,
    UNKNOWN,
    RequestSet,
    matching,
)
from meshlb.foreign_config.squid.syntax import SquidFile, SquidLine
from meshlb.foreign_config.squid.users import SquidUsers
from meshlb.model import Address

IS_ADDRESS: Final = "^[0-9.]+$|:"
"""An expression for the hosts that are addresses."""

STRICTER: Final = "meshlb denies all that it might deny, and allows nothing because of it"

_CONNECT: Final = matching("method", "CONNECT")
_BUILT_IN: Final = {
    "all": EVERYTHING,
    "connect": _CONNECT,
    "localhost": matching("from", "127.0.0.1/32", "::1/128"),
    "to_localhost": matching("to", "127.0.0.0/8:*", "0.0.0.0:*", "[::1]:*", "[::]:*"),
    "to_linklocal": matching("to", "169.254.0.0/16:*", "[fe80::/10]:*"),
    "manager": UNKNOWN & matching("path_regex", "^/squid-internal-mgr/"),
}
_EXPRESSIONS: Final = {
    "dstdom_regex": "host_regex",
    "url_regex": "url_regex",
    "urlpath_regex": "path_regex",
}
_FAMILIES: Final = {"ipv4": ["0.0.0.0/0"], "ipv6": ["2000::/3", "fc00::/6"]} | {
    each: ["0.0.0.0/0", "::/0"] for each in ("all", "0/0", "0.0.0.0/0", "0.0.0.0/0.0.0.0")
}
_OF_PORT: Final = ("myport", "localport", "myportname", "myip", "localip")
_ASK_FOR_LOGIN: Final = ("proxy_auth", "proxy_auth_regex", "max_user_ip")
_FLAGS: Final = ("-i", "+i", "-n", "--")
_BRACKETS: Final = re.compile(r"\\.|(\[\^?\]?(?:\[:\w+:\]|[^\]])*\])")
_UNLIKE_RE2: Final = re.compile(r"\\(?![wWsSbB])[A-Za-z0-9<>`']|\(\?|[+}]\?|\{,|\[\[[.=]")


class Acls:
    """All ACLs of a file, for the clients of one port. Their names ignore case."""

    def __init__(self, source: SquidFile, users: SquidUsers, bind: Address, port_name: str) -> None:
        self._source = source
        self._users = users
        self._bind = bind
        self._port_name = port_name
        self._lines: dict[str, list[SquidLine]] = {}
        self._sets: dict[str, RequestSet] = {}
        self._with_login: set[str] = set()
        for line in source.named("acl"):
            if len(line.words) < 2:
                source.notes.about(line, "expected a name and a type; left out")
            else:
                self._lines.setdefault(line.words[0].lower(), []).append(line)

    def all_of(self, line: SquidLine, names: Iterable[str]) -> RequestSet:
        """Return the requests that match all `names` in `line`, each perhaps with a `!`."""
        start = UNKNOWN if line.is_conditional else EVERYTHING
        return reduce(and_, (self._named(line, name) for name in names), start)

    def allowed_by(self, lines: Sequence[SquidLine], *, skip: int = 0) -> RequestSet:
        """Return the requests that an access list allows; `skip` words precede each action."""
        found = by_default(lines, skip=skip)
        for line in reversed(lines):
            matched = self.all_of(line, line.words[skip + 1 :])
            found = matched | found if allows(line, skip=skip) else ~matched & found
        return found

    def asks_for_login(self, name: str) -> bool:
        """Return whether an ACL answers 407 without a login; call `all_of` for it first."""
        return name.removeprefix("!").lower() in self._with_login

    def _named(self, line: SquidLine, word: str) -> RequestSet:
        name = word.removeprefix("!").lower()
        if name not in self._sets:
            self._sets[name] = UNKNOWN  # This also ends a loop of ACLs.
            if name in self._lines:
                self._sets[name] = _BUILT_IN.get(name, NOTHING) | self._read(name)
            elif name in _BUILT_IN:
                self._sets[name] = _BUILT_IN[name]
            else:
                self._source.notes.add(line.place, f"acl {name}", f"is not defined: {STRICTER}")
        return ~self._sets[name] if word.startswith("!") else self._sets[name]

    def _read(self, name: str) -> RequestSet:
        lines = self._lines[name]
        kind = lines[0].words[1]
        if kind in _ASK_FOR_LOGIN or (kind == "external" and self._source.named("auth_param")):
            self._with_login.add(name)
        if kind in ("all-of", "any-of"):
            return self._group(name, kind, lines)
        found = NOTHING
        values: dict[str, list[str]] = {}
        for line in lines:
            try:
                words = list(self._words_of(line))
                if line.is_conditional or line.words[1] != kind:
                    raise ValueError("it is within `if`, or has two types")
                if kind == "proxy_auth":
                    _check_case_flags(words, lines[0])
                found |= self._whole(kind, words)
                for option, value in self._conditions(line, words):
                    values.setdefault(option, []).append(_checked(option, value))
            except (ValueError, TypeError, UnreadableError) as error:
                shown = f"acl {line.words[0]} {kind}"
                self._source.notes.add(line.place, shown, f"{error}: {STRICTER}")
                found |= UNKNOWN
        return reduce(or_, (matching(key, *each) for key, each in values.items()), NOTHING) | found

    def _group(self, name: str, kind: str, lines: Sequence[SquidLine]) -> RequestSet:
        found = NOTHING
        for line in lines:
            members = line.words[2:]
            for names in [members] if kind == "all-of" else [(each,) for each in members]:
                found |= self.all_of(line, names)
            if any(map(self.asks_for_login, members)):
                self._with_login.add(name)
        return found

    def _words_of(self, line: SquidLine) -> Iterator[str]:
        for word in line.words[2:]:
            if word.startswith(('"', "'")):
                yield from self._source.values_in(word.strip("\"'"))
            elif word.startswith("parameters(") or "${" in word:
                raise ValueError("macros and `parameters()` are not converted")
            else:
                yield word

    def _whole(self, kind: str, words: Sequence[str]) -> RequestSet:
        """Return the requests that a line matches in addition to its `_conditions`."""
        if kind in _OF_PORT:
            return EVERYTHING if any(self._is_this_port(kind, each) for each in words) else NOTHING
        if kind == "proto":
            return ~_CONNECT if "http" in map(str.lower, words) else NOTHING
        if kind in ("dstdomain", "dstdom_regex") and words and "-n" not in words:
            return UNKNOWN & matching("host_regex", IS_ADDRESS)  # Squid looks up its name.
        if kind == "dst" and "-n" in words:
            raise ValueError("`-n` is not converted")
        if kind not in (*_EXPRESSIONS, "src", "dst", "dstdomain", "port", "method", "proxy_auth"):
            raise ValueError("this type has no counterpart")
        return NOTHING

    def _is_this_port(self, kind: str, word: str) -> bool:
        if kind == "myportname":
            return word == self._port_name
        if kind.endswith("port"):
            return self._bind.port in read_ports(word)
        if (own := ip_address(self._bind.host)).is_unspecified:
            raise ValueError("it needs an `http_port` for each address")
        return Networks(_networks(word)).has(own)

    def _conditions(self, line: SquidLine, words: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield an option of `access` and one of its values for each value of a line."""
        kind, ignores_case = line.words[1], False
        for word in words:
            if word in _FLAGS:
                ignores_case = {"-i": True, "+i": False}.get(word, ignores_case)
            elif kind in _EXPRESSIONS:
                yield _EXPRESSIONS[kind], "(?i)" * ignores_case + _for_re2(word)
            elif kind == "src":
                yield from (("from", each) for each in _networks(word))
            elif kind == "dst":
                yield from (("to", f"[{n}]:*" if ":" in n else f"{n}:*") for n in _networks(word))
            elif kind == "dstdomain":
                yield from self._domain(line, word.lower())
            elif kind == "port" and word != "0":
                yield "to", "*:" + re.sub(r"\A0-", "1-", word)
            elif kind == "method":
                yield "method", word.upper()
            elif kind == "proxy_auth" and self._users.file and word != ANY:
                yield from (("users", each) for each in self._users_of(word, ignores_case))

    def _users_of(self, word: str, ignores_case: bool) -> list[str]:
        if word == "REQUIRED":
            return [ANY]
        if not ignores_case:
            return [word]
        return [word.lower(), *(name for name in self._users.names if name.lower() == word.lower())]

    def _domain(self, line: SquidLine, word: str) -> Iterator[tuple[str, str]]:
        if as_ip(word) is not None:
            yield "host_regex", f"^{re.escape(word)}$"
        elif re.fullmatch(r"(\.[0-9]+)+", word):  # Squid compares an address like a name.
            yield "host_regex", rf"(^|\.){re.escape(word[1:])}$"
        elif is_domain(word):
            yield "to", f"{word}:*"
        else:
            instead = "is not a domain, so it matched nothing in Squid either; left out"
            self._source.notes.add(line.place, word, instead)


def allows(line: SquidLine, *, skip: int = 0) -> bool:
    """Return whether a line of an access list allows something."""
    return line.words[skip : skip + 1] == ("allow",) and bool(line.words[skip + 1 :])


def by_default(lines: Sequence[SquidLine], *, skip: int = 0) -> RequestSet:
    """Return what a list allows if no line matches: Squid does the opposite of the last one."""
    if lines and lines[-1].is_conditional:
        return UNKNOWN
    return EVERYTHING if lines and lines[-1].words[skip : skip + 1] == ("deny",) else NOTHING


def is_domain(word: str) -> bool:
    """Return whether `word` is a name, perhaps after a dot; Squid gives `*` no meaning."""
    try:
        return ANY not in word and bool(AllowedDestination.parse(f"{word}:*").name)
    except ValueError:
        return False


def _check_case_flags(words: Sequence[str], first: SquidLine) -> None:
    """Raise `ValueError` for a partial `-i`: Squid applies it to the users of other lines too."""
    differs = ("-i" in words) != ("-i" in first.words)
    if differs or "-i" in words[1:] or "+i" in words[1:]:
        raise ValueError("expected `-i` at the start of all its lines, or of none")


def _checked(option: str, value: str) -> str:
    if not fits(f"listener.*.access.*.unless.*.{option}.*", value):
        raise ValueError(f"{value} is not valid in `{option}`")
    return value


def _networks(word: str) -> list[str]:
    """Return the networks of an address, a network, or a range with or without a mask."""
    if word in _FAMILIES:
        return _FAMILIES[word]
    addresses, slash, mask = word.partition("/")
    ends = [ip_network(each + slash + mask, strict=False) for each in addresses.split("-", 1)]
    return [*map(str, summarize_address_range(ends[0][0], ends[-1][-1]))]


def _for_re2(posix: str) -> str:
    """Return a POSIX expression for RE2; within brackets, its backslash is a plain character."""
    text = _BRACKETS.sub(lambda part: part[0].replace("\\", "\\\\") if part[1] else part[0], posix)
    if _UNLIKE_RE2.search(text.replace("\\\\", "")):
        raise ValueError(f"RE2 would read {posix} differently")
    return text
