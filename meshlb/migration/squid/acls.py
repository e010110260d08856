"""Converts Squid's `acl` lines into the sets of requests that they match at one listening port.

An ACL that cannot be converted becomes `UNKNOWN`, the set that possibly contains any request, but
certainly none. Access rules then deny all that the ACL might match, and allow nothing because of
it.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from functools import reduce
from ipaddress import ip_address, ip_network, summarize_address_range
from operator import and_, or_
from typing import Final

from meshlb.core.access.destinations import ANY, AllowedDestination, read_ports
from meshlb.core.networks import Networks
from meshlb.core.protocols.http.forwarded import as_ip
from meshlb.foreign_syntax.source import UnreadableError
from meshlb.migration.draft import is_valid_option
from meshlb.migration.squid.request_sets import (
    EVERYTHING,
    NOTHING,
    UNKNOWN,
    RequestSet,
    requests_matching,
)
from meshlb.migration.squid.syntax import SquidFile, SquidLine
from meshlb.migration.squid.users import SquidUsers
from meshlb.model import Address

IP_ADDRESS_REGEX: Final = "^[0-9.]+$|:"
"""A regular expression that matches a host if it is an IPv4 or IPv6 address."""

ACCESS_SHAPE: Final = "(?:allow|deny) .+"
"""The words of a line in an access list."""

UNKNOWN_ACL_ADVICE: Final = "meshlb denies all that it might deny, and allows nothing because of it"
"""The advice in a note on an ACL that cannot be converted."""

_CONNECT: Final = requests_matching("method", "CONNECT")
_BUILT_IN: Final = {
    "all": EVERYTHING,
    "connect": _CONNECT,
    "localhost": requests_matching("from", "127.0.0.1/32", "::1/128"),
    "to_localhost": requests_matching("to", "127.0.0.0/8:*", "0.0.0.0:*", "[::1]:*", "[::]:*"),
    "to_linklocal": requests_matching("to", "169.254.0.0/16:*", "[fe80::/10]:*"),
    "manager": UNKNOWN & requests_matching("path_regex", "^/squid-internal-mgr/"),
}
"""The ACLs that Squid predefines. `manager` stands for Squid's own status pages; a request with
their path possibly matches it, but not certainly.
"""
_OPTION_BY_REGEX_TYPE: Final = {
    "dstdom_regex": "host_regex",
    "url_regex": "url_regex",
    "urlpath_regex": "path_regex",
}
"""The option of an `access` rule for each ACL type whose values are regular expressions."""
_NETWORKS_BY_KEYWORD: Final = {"ipv4": ["0.0.0.0/0"], "ipv6": ["2000::/3", "fc00::/6"]} | {
    each: ["0.0.0.0/0", "::/0"] for each in ("all", "0/0", "0.0.0.0/0", "0.0.0.0/0.0.0.0")
}
"""The networks for each of Squid's words for a whole address family, or for all addresses."""
_LOCAL_PORT_TYPES: Final = ("myport", "localport", "myportname", "myip", "localip")
"""The ACL types that test the port or address at which the client has connected."""
_LOGIN_TYPES: Final = ("proxy_auth", "proxy_auth_regex", "max_user_ip")
_FLAGS: Final = ("-i", "+i", "-n", "--")
"""The flags among an ACL's values: `-i` ignores case, `+i` ends that, and `-n` forbids DNS
look-ups.
"""
_BRACKETS: Final = re.compile(r"\\.|(\[\^?\]?(?:\[:\w+:\]|[^\]])*\])")
"""Matches an escape, or, as group 1, a bracket expression of a POSIX regular expression."""
_UNLIKE_RE2: Final = re.compile(r"\\(?![wWsSbB])[A-Za-z0-9<>`']|\(\?|[+}]\?|\{,|\[\[[.=]")
r"""Finds syntax that means something else in RE2 than in POSIX, such as `\d` or `(?`."""


class Acls:
    """All ACLs of a file, as they apply to the clients of one listening port.

    ACL names ignore case. Each ACL is converted when it is first used.
    """

    def __init__(self, source: SquidFile, users: SquidUsers, bind: Address, port_name: str) -> None:
        """Collect the `acl` lines of `source`.

        `bind` is the address of the listening port. `port_name` is its `name=` option, or else its
        address as it is written.
        """
        self._source = source
        self._users = users
        self._bind = bind
        self._port_name = port_name
        self._lines_by_name: dict[str, list[SquidLine]] = {}
        self._converted: dict[str, RequestSet] = {}
        self._login_acls: set[str] = set()
        """The names of the converted ACLs that make Squid ask for a login."""
        for line in source.lines_named("acl"):
            if len(line.words) < 2:
                source.notes.add_for_line(line, "expected a name and a type; left out")
            else:
                self._lines_by_name.setdefault(line.words[0].lower(), []).append(line)

    def all_of(self, line: SquidLine, names: Iterable[str]) -> RequestSet:
        """Return the requests that match all ACLs in `names`; a leading `!` negates an ACL."""
        # A line within `if` may or may not have been in force.
        initial = UNKNOWN if line.is_conditional else EVERYTHING
        return reduce(and_, (self._requests_for(line, name) for name in names), initial)

    def allowed_by(self, lines: Sequence[SquidLine], *, skip: int = 0) -> RequestSet:
        """Return the requests that the access list with these `lines` allows.

        `skip` is the number of words before `allow` or `deny` in each line.
        """
        allowed = allowed_by_default(lines, skip=skip)
        # The first line that matches decides, so each line overrides the result of the later ones.
        for line in reversed(lines):
            matched = self.all_of(line, line.words[skip + 1 :])
            allowed = matched | allowed if allows(line, skip=skip) else ~matched & allowed
        return allowed

    def asks_for_login(self, name: str) -> bool:
        """Return whether an ACL makes Squid answer 407 to a client without a login.

        That is known only after the ACL has been converted, so call `all_of` for it first.
        """
        return name.removeprefix("!").lower() in self._login_acls

    def _requests_for(self, line: SquidLine, word: str) -> RequestSet:
        """Return the requests that match `word`: the name of an ACL, perhaps after a `!`."""
        name = word.removeprefix("!").lower()
        if name not in self._converted:
            # Setting this first ends the recursion if ACLs form a loop.
            self._converted[name] = UNKNOWN
            if name in self._lines_by_name:
                self._converted[name] = _BUILT_IN.get(name, NOTHING) | self._convert_acl(name)
            elif name in _BUILT_IN:
                self._converted[name] = _BUILT_IN[name]
            else:
                self._source.notes.add(
                    line.place, f"acl {name}", f"is not defined: {UNKNOWN_ACL_ADVICE}"
                )
        return ~self._converted[name] if word.startswith("!") else self._converted[name]

    def _convert_acl(self, name: str) -> RequestSet:
        """Return the requests that match any `acl NAME TYPE VALUE...` line with this name."""
        lines = self._lines_by_name[name]
        acl_type = lines[0].words[1]
        if acl_type in _LOGIN_TYPES or (
            acl_type == "external" and self._source.lines_named("auth_param")
        ):
            self._login_acls.add(name)
        if acl_type in ("all-of", "any-of"):
            return self._convert_group(name, acl_type, lines)

        extra_requests = NOTHING
        values_by_option: dict[str, list[str]] = {}
        for line in lines:
            try:
                words = list(self._values_of(line))
                if line.is_conditional or line.words[1] != acl_type:
                    raise ValueError("it is within `if`, or has two types")
                if acl_type == "proxy_auth":
                    _check_case_flags(words, lines[0])
                extra_requests |= self._extra_requests(acl_type, words)
                for option, value in self._conditions(line, words):
                    values_by_option.setdefault(option, []).append(_validated(option, value))
            except (ValueError, TypeError, UnreadableError) as error:
                description = f"acl {line.words[0]} {acl_type}"
                self._source.notes.add(line.place, description, f"{error}: {UNKNOWN_ACL_ADVICE}")
                extra_requests |= UNKNOWN
        return (
            reduce(
                or_,
                (requests_matching(option, *values) for option, values in values_by_option.items()),
                NOTHING,
            )
            | extra_requests
        )

    def _convert_group(self, name: str, acl_type: str, lines: Sequence[SquidLine]) -> RequestSet:
        """Return the requests that match an `all-of` or `any-of` ACL, which lists other ACLs."""
        requests = NOTHING
        for line in lines:
            members = line.words[2:]
            # The lines are alternatives. Those of `any-of` have one alternative for each member.
            for names in [members] if acl_type == "all-of" else [(member,) for member in members]:
                requests |= self.all_of(line, names)
            if any(map(self.asks_for_login, members)):
                self._login_acls.add(name)
        return requests

    def _values_of(self, line: SquidLine) -> Iterator[str]:
        """Yield the values and flags of an `acl` line. A word in quotes names a file of values."""
        words = iter(line.words[2:])
        for word in words:
            if word.startswith(('"', "'")):
                yield from self._source.read_values(word.strip("\"'"))
                if ignored := " ".join(words):
                    advice = "Squid ignored the values after a file; left out"
                    self._source.notes.add(line.place, ignored, advice)
            elif re.match(r"-[a-zA-Z](?:=|$)|--\w", word) and word not in _FLAGS:
                raise ValueError(f"the flag `{word}` is not converted")
            elif word.startswith("parameters(") or "${" in word:
                raise ValueError("macros and `parameters()` are not converted")
            else:
                yield word

    def _extra_requests(self, acl_type: str, words: Sequence[str]) -> RequestSet:
        """Return the requests that a line matches in addition to its `_conditions`.

        Raises:
            ValueError: the line cannot be converted.
        """
        if acl_type in _LOCAL_PORT_TYPES:
            # The listening port is known, so the ACL matches either all its requests or none.
            return (
                EVERYTHING if any(self._is_this_port(acl_type, word) for word in words) else NOTHING
            )
        if acl_type == "proto":
            # Apart from CONNECT, meshlb forwards only `http://` requests.
            return ~_CONNECT if "http" in map(str.lower, words) else NOTHING
        if acl_type in ("dstdomain", "dstdom_regex") and words and "-n" not in words:
            # For a requested address, Squid looks up the name, which may or may not match.
            return UNKNOWN & requests_matching("host_regex", IP_ADDRESS_REGEX)
        if acl_type == "dst" and "-n" in words:
            raise ValueError("`-n` is not converted")
        if acl_type not in (
            *_OPTION_BY_REGEX_TYPE,
            "src",
            "dst",
            "dstdomain",
            "port",
            "method",
            "proxy_auth",
        ):
            raise ValueError("this type has no counterpart")
        return NOTHING

    def _is_this_port(self, acl_type: str, word: str) -> bool:
        """Return whether `word`, a value of an ACL such as `localport`, matches this listener."""
        if acl_type == "myportname":
            return word == self._port_name
        if acl_type.endswith("port"):
            return self._bind.port in read_ports(word)
        bind_ip = ip_address(self._bind.host)
        if bind_ip.is_unspecified:
            raise ValueError("it needs an `http_port` for each address")
        return Networks(_networks(word)).has(bind_ip)

    def _conditions(self, line: SquidLine, words: Sequence[str]) -> Iterator[tuple[str, str]]:
        """Yield the values of an `acl` line, each as (option of an `access` rule, value)."""
        acl_type = line.words[1]
        ignores_case = False
        for word in words:
            if word in _FLAGS:
                ignores_case = {"-i": True, "+i": False}.get(word, ignores_case)
            elif acl_type in _OPTION_BY_REGEX_TYPE:
                flag = "(?i)" if ignores_case else ""
                yield _OPTION_BY_REGEX_TYPE[acl_type], flag + _posix_to_re2(word)
            elif acl_type == "src":
                yield from (("from", network) for network in _networks(word))
            elif acl_type == "dst":
                yield from (
                    ("to", f"[{network}]:*" if ":" in network else f"{network}:*")
                    for network in _networks(word)
                )
            elif acl_type == "dstdomain":
                yield from self._domain_conditions(line, word.lower())
            elif acl_type == "port" and word != "0":  # meshlb's ports begin at 1.
                yield "to", "*:" + re.sub(r"\A0-", "1-", word)
            elif acl_type == "method":
                yield "method", word.upper()
            # Without a file of users, nobody can log in.
            elif acl_type == "proxy_auth" and self._users.file and word != ANY:
                # A user `*` is skipped, because meshlb would read it as any user.
                yield from (("users", user) for user in self._users_of(word, ignores_case))

    def _users_of(self, word: str, ignores_case: bool) -> list[str]:
        """Return the `users` for a value of a `proxy_auth` ACL; `REQUIRED` is any user."""
        if word == "REQUIRED":
            return [ANY]
        if not ignores_case:
            return [word]
        return [word.lower(), *(name for name in self._users.names if name.lower() == word.lower())]

    def _domain_conditions(self, line: SquidLine, word: str) -> Iterator[tuple[str, str]]:
        """Yield the (option, value) for a value of a `dstdomain` ACL; nothing if it is invalid."""
        if as_ip(word) is not None:
            yield "host_regex", f"^{re.escape(word)}$"
        elif re.fullmatch(r"(\.[0-9]+)+", word):  # Squid compares an address like a name.
            yield "host_regex", rf"(^|\.){re.escape(word[1:])}$"
        elif is_domain(word):
            yield "to", f"{word}:*"
        else:
            advice = "is not a domain, so it matched nothing in Squid either; left out"
            self._source.notes.add(line.place, word, advice)


def allows(line: SquidLine, *, skip: int = 0) -> bool:
    """Return whether a line of an access list has `allow`, followed by at least one ACL.

    `skip` is the number of words before `allow` or `deny`.
    """
    return line.words[skip : skip + 1] == ("allow",) and bool(line.words[skip + 1 :])


def allowed_by_default(lines: Sequence[SquidLine], *, skip: int = 0) -> RequestSet:
    """Return what a list allows if no line matches: Squid does the opposite of the last one."""
    if lines and lines[-1].is_conditional:
        return UNKNOWN
    return EVERYTHING if lines and lines[-1].words[skip : skip + 1] == ("deny",) else NOTHING


def is_domain(word: str) -> bool:
    """Return whether `word` is a domain name, perhaps after a dot. In Squid, `*` is no wildcard."""
    try:
        return ANY not in word and bool(AllowedDestination.parse(f"{word}:*").name)
    except ValueError:
        return False


def _check_case_flags(words: Sequence[str], first_line: SquidLine) -> None:
    """Raise `ValueError` if `-i` covers only some of the users of a `proxy_auth` ACL.

    Squid applies the flag to the users of the ACL's other lines too. `words` are the values of one
    line, and `first_line` is the first line of the ACL.
    """
    differs_from_first = ("-i" in words) != ("-i" in first_line.words)
    if differs_from_first or "-i" in words[1:] or "+i" in words[1:]:
        raise ValueError("expected `-i` at the start of all its lines, or of none")


def _validated(option: str, value: str) -> str:
    if not is_valid_option(f"listener.*.access.*.unless.*.{option}.*", value):
        raise ValueError(f"{value} is not valid in `{option}`")
    return value


def _networks(word: str) -> list[str]:
    """Return the networks of an address, a network, or a range with or without a mask."""
    if word in _NETWORKS_BY_KEYWORD:
        return _NETWORKS_BY_KEYWORD[word]
    addresses, slash, mask = word.partition("/")
    # From the first address of the first network to the last address of the last one.
    bounds = [
        ip_network(address + slash + mask, strict=False) for address in addresses.split("-", 1)
    ]
    return [*map(str, summarize_address_range(bounds[0][0], bounds[-1][-1]))]


def _posix_to_re2(posix: str) -> str:
    """Convert a POSIX regular expression for RE2; raise `ValueError` if it would differ there.

    Within brackets a backslash is a plain character in POSIX, so it is doubled.
    """
    text = _BRACKETS.sub(lambda part: part[0].replace("\\", "\\\\") if part[1] else part[0], posix)
    if _UNLIKE_RE2.search(text.replace("\\\\", "")):
        raise ValueError(f"RE2 would read {posix} differently")
    return text
