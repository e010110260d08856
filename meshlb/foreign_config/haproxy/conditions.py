"""Converts the conditions of HAProxy's rules, `acl`, `if` and `unless`, into criteria of routes.

Tests that have the same result for all clients of a listener, such as its port and whether it uses
TLS, are evaluated here. A test that no route can express becomes an `unknown` criterion, whose
value is the advice for a note.

Routing uses patterns that are easy to read, and may differ in case. Where access depends on a test,
it becomes a regular expression instead, or `unknown`.

`condition_of` is the entry point. It splits a condition into *tests*, such as `path_beg /a`, and
`_known` converts each; `routing.criteria` defines the result. `method` mostly means HAProxy's match
method (`-m beg`). The *bias* says in which direction a conversion may err: the test of a `deny` (1)
may match more requests than in HAProxy, and that of an `allow` (-1) fewer. Negation flips it.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import takewhile
from operator import eq, ge, gt, le, lt
from pathlib import Path
from typing import Final

from meshlb.core.expressions import ExpressionError
from meshlb.core.protocols.http.path_patterns import is_pattern
from meshlb.foreign_config.draft import fits, parse_number
from meshlb.foreign_config.haproxy.syntax import Line, patterns_in, unset_in
from meshlb.foreign_config.haproxy.users import UserLists
from meshlb.foreign_config.notes import unset
from meshlb.foreign_config.routing.client_certificates import (
    HAS_CERTIFICATE,
    OF_HAPROXY,
    equal_to,
    matching,
)
from meshlb.foreign_config.routing.criteria import (
    ALWAYS,
    NEVER,
    Condition,
    Criterion,
    all_of,
    any_of,
    common,
    negated,
    network,
    one_of,
)
from meshlb.foreign_config.routing.expressions import hosts_of, paths_of, values_of
from meshlb.foreign_config.routing.path_globs import sample_of
from meshlb.foreign_config.source import SourceLine, UnreadableError
from meshlb.records import dataclass

_SAMPLE: Final = re.compile(
    r"(?:req[._])?(?P<what>path|url|(?:ssl_fc|ssl)_sni|f?hdr|cook|url_param|urlp)"
    r"(?:_(?P<method>str|beg|end|dom|dir|reg|sub))?(?:\((?P<name>[^(),]*)(?:,(?P<index>-?1))?\))?",
    re.IGNORECASE,
)
"""Matches a sample: what a test examines, and how it compares that unless `-m` is given."""

_OPTION_OF_SAMPLE: Final = {
    **dict.fromkeys(("hdr", "fhdr"), "header"),
    "cook": "cookie",
    **dict.fromkeys(("url_param", "urlp"), "query"),
}
"""The option of a route for each kind of value in a request."""

_AS_PATTERN: Final = {
    "str": "%s",
    "beg": "%s*",
    "end": "*%s",
    "sub": "*%s*",
    "found": "*",
}
"""The pattern of a route for a value, by the way in which HAProxy compares it."""

_HOST_NAME: Final = re.compile(r"[A-Za-z0-9_*-]+(?:\.[A-Za-z0-9_*-]+)*", re.ASCII)

SAME_HOST: Final = frozenset({"lower", "host_only", "field(1,:)", "word(1,:)"})
"""Converters of a host that make no difference, because routes ignore its case and port."""

SAME_PATH: Final = frozenset({"lower", "url_dec", "url_dec(0)"})
"""Converters of a path that make no difference: `refuse` also catches other spellings of it."""

_ROOT: Final = ("/", "/*", "/**")
"""Paths of routes that match every path."""

_ALWAYS_WORDS: Final = frozenset({"TRUE", "HTTP", "WAIT_END"})
_METHODS: Final = ("CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "POST", "PUT", "TRACE")
_is_method = re.compile(r"[A-Z][A-Z_-]{0,31}", re.ASCII).fullmatch
_PREDEFINED: Final = {
    "LOCALHOST": ("src", "127.0.0.1/8", "::1"),
    **{f"METH_{name}": ("method", name) for name in _METHODS},
    "METH_GET": ("method", "GET", "HEAD"),
}
"""The tests of the ACL names that HAProxy predefines."""

_IDENTIFIES_CLIENT: Final = re.compile(
    r"(?:src|http_auth|ssl_c_|ssl_fc_has_crt|(?:req\.|req_)?cook|var\(|jwt|"
    r"(?:req\.|req_)?f?hdr(?:_\w+)?\((?:authorization|x-[\w-]*(?:auth|key|token|user|client)))",
    re.IGNORECASE,
)
"""Matches tests that identify a client."""

_OF_ADDRESS: Final = re.compile(r"src\b|\S*hdr_ip|\S*(?:-for|-ip|country)\b", re.IGNORECASE)

_OF_PLACE: Final = re.compile(
    r"url(?!p|_param)|base|query|method|dst|rand|http(?:_[\d.]+)?$|ssl_fc(?!_has_crt)|"
    r"req.(?:ssl|len)|\S*(?:host|path|uri|payload|agent|accept|upgrade|proto|scheme|visitor)",
    re.IGNORECASE,
)
"""Matches tests of the requested resource or the protocol. Any other may identify the client."""

_OF_LOAD: Final = re.compile(
    r"(?:(?P<spare>nbsrv|srv_is_up|connslots)|"
    r"(?:src,table_|sc\d?_|src_|[bf]e_|srv_|dst_|avg_|(?=queue))\w*?(?:rate|cur|cnt|conn|queue))"
    r"\S*(?: -m int)?(?P<below> l[te] | (?:eq )?0$)?"
)
"""Matches tests of rates, counters and the state of servers."""

_OF_REQUESTS: Final = re.compile(r"(?:req\.)?(?:cook|f?hdr|method|path|ur[il])")
"""Matches tests of HTTP requests, which a TCP listener cannot make."""

_SEMICOLONS: Final = (
    "HAProxy also finds a parameter after `;`, and routes do not: that is safe unless the "
    "application does so too"
)

_WIDE: Final = "::ffff:0:0/96"
"""The IPv4-mapped range. In HAProxy, unlike meshlb, a network that covers it matches IPv4 too."""


Acls = dict[str, list[Line]]
"""The `acl` lines of a section by name. A name holds if one of its lines does."""


@dataclass(frozen=True, slots=True)
class ClientContext:
    """What all clients of a listener have in common. Conditions may name files in `directory`."""

    has_tls: bool
    port: int
    directory: Path = Path("/")
    users: UserLists | None = None
    """The sections `userlist`, if the rule may depend on a login."""
    rates: frozenset[str] = frozenset()
    """The rate tests that can become limits, such as `sc_http_req_rate(0) gt 100`."""
    knows_address: bool = True
    """Whether the address is still the client's own: no rule has replaced it."""
    is_http: bool = True
    """Whether there are HTTP requests, rather than only TCP connections."""
    is_exact: bool = False
    """Whether access may depend on the tests, so that they must not be approximated."""
    bias: int = 0
    """1 if a match refuses, so that a test may match more; -1 if a match admits; else 0."""
    changed: str = ""
    """A regular expression for the tests whose results earlier rules may have changed."""
    counts_rates: bool = False
    """Whether rates are tested; general counters then flag the clients above a rate."""

    @property
    def opposite(self) -> "ClientContext":
        """The context for a negated test."""
        return replace(self, bias=-self.bias)


def condition_of(words: Sequence[str], acls: Acls, client: ClientContext) -> Condition:
    """Return the condition of a rule: `if A B or !C`, `unless A`, or none, which always holds."""
    if not words:
        return ALWAYS
    client = client.opposite if words[0] == "unless" else client
    found = any_of(all_of(_terms(each, acls, client)) for each in _alternatives(words[1:]))
    return negated(found) if words[0] == "unless" else found


def acls_of(lines: Sequence[Line]) -> Acls:
    """Return the `acl` lines of a section by name.

    They include the names that HAProxy predefines, unless the section redefines them.
    """
    found: Acls = {}
    for line in lines:
        if line.words[0] == "acl" and len(line.words) > 2:
            found.setdefault(line.words[1], []).append(line)
    for name, test in _PREDEFINED.items():
        found.setdefault(name, [Line(SourceLine("", 0), ("acl", name, *test))])
    return found


def tests_in(lines: Iterable[Line], acls: Acls) -> Iterator[Sequence[str]]:
    """Yield the tests in the conditions of `lines`, each without braces."""
    for line in lines:
        start = next((n for n, word in enumerate(line.words) if word in ("if", "unless")), None)
        rest = iter(() if start is None else line.words[start + 1 :])
        for word in rest:
            name = word.lstrip("!")
            if name == "{":
                yield tuple(takewhile("}".__ne__, rest))
            elif name in acls:
                yield from (acl.words[2:] for acl in acls[name])


def _alternatives(words: Sequence[str]) -> list[list[str]]:
    found: list[list[str]] = [[]]
    in_braces = False
    for word in words:
        in_braces = word != "}" if in_braces else word.lstrip("!") == "{"
        if word.lower() in ("or", "||") and not in_braces:
            found.append([])
        else:
            found[-1].append(word)
    return found


def _terms(words: list[str], acls: Acls, client: ClientContext) -> Iterator[Condition]:
    rest = iter(words)
    is_negated = False
    for word in rest:
        while word.startswith("!"):
            is_negated = not is_negated
            word = word[1:]
        if not word:
            continue
        own = client.opposite if is_negated else client
        if word == "{":
            term = _test([*takewhile("}".__ne__, rest)], own)
        elif word in acls:
            term = any_of(_test(line.words[2:], own) for line in acls[word])
        elif word == "HTTP" and client.bias and not client.is_http:
            term = unknown(word, own)
        elif word in _ALWAYS_WORDS or word == "FALSE":
            term = NEVER if word == "FALSE" else ALWAYS
        else:
            term = unknown(word, own)
        yield negated(term) if is_negated else term
        is_negated = False


def _test(words: Sequence[str], client: ClientContext) -> Condition:
    """Return the condition of one test, such as `hdr(host) -i shop.example` or `ssl_fc`."""
    shown = " ".join(words)
    if names := unset_in(words):
        return unknown(shown, client, unset("HAProxy", *names))
    if client.changed and re.search(client.changed, shown, re.IGNORECASE):
        instead = f"`{shown}` tests the request after a change, but routes match what clients send"
        return unknown(shown, client, instead)
    try:
        found = _known(words, client)
    except UnreadableError as error:
        return unknown(shown, client, f"{error}; put the file there, and import again")
    return unknown(shown, client) if found is None else found


def unknown(test: str, client: ClientContext, instead: str = "") -> Condition:
    """Return the criterion for a test that routes cannot express.

    Its name is a kind and the bias, as in `who 1`. The kind is `address`, `who` (the client's
    identity), `load` (true only in overload or failure), or empty. The bias keeps a test from
    cancelling out its negation in another rule.
    """
    usual = f"routes cannot test `{test}`; left out"
    if re.search(r"\bx-forwarded-|\bforwarded\)", test, re.IGNORECASE):
        usual = (
            f"list the proxies in front in `trusted_proxies` instead of testing `{test}`; left out"
        )
    kind = "address" if _OF_ADDRESS.match(test) else "" if _OF_PLACE.match(test) else "who"
    holds = True
    load = _OF_LOAD.match(test.replace("get_gp", "rate") if client.counts_rates else test)
    if load and not re.search(r"(?:req|conn)_\S+ (?:gt 0|ge [01])$", test):  # These always hold.
        # Overload is spare capacity below a bound, or a counter above a bound.
        kind = "load"
        holds = bool(load["spare"]) == bool(load["below"])
    return one_of([Criterion("unknown", instead or usual, f"{kind} {client.bias}", holds=holds)])


def _known(words: Sequence[str], client: ClientContext) -> Condition | None:
    """Return the condition of a test; None if routes cannot express it.

    Raises:
        UnreadableError: a file with patterns is missing.
    """
    if not words:
        return None
    if (text := " ".join(words)) in client.rates:
        return one_of([Criterion("over", text)])
    sample, *converters = re.findall(r"(?:[^,(]|\([^)]*\))+", words[0]) or [""]
    if not client.is_http and _OF_REQUESTS.match(sample):
        return None if client.is_exact else NEVER
    arguments = arguments_of(words[1:])
    if arguments is None or (client.bias < 0 and re.search(" -f .* -[im]( |$)", text)):
        return None  # A flag does not apply to the files before it.
    if text in ("ssl_fc", "ssl_fc,not"):
        return ALWAYS if client.has_tls != bool(converters) else NEVER
    values = arguments.values
    if client.users is not None and (admitted := client.users.taken_by(words)) is not None:
        return one_of([Criterion("login", admitted)])
    if text in ("always_true", "always_false"):
        return ALWAYS if sample == "always_true" else NEVER
    values += [value for file in arguments.files for value in patterns_in(file, client.directory)]
    if arguments.files and not values:
        return NEVER
    if words[0] == "dst_port" and values and all(value.isdigit() for value in values):
        return ALWAYS if str(client.port) in values else NEVER
    if sample.startswith(("ssl_c_verify", "ssl_fc_sni")) and client.bias and not client.has_tls:
        return NEVER
    if sample.startswith(("ssl_c_", "ssl_fc_has_crt")) and client.is_http:
        return _of_certificate(words[0].lower(), arguments)
    if sample == "src":
        return _networks(arguments) if client.knows_address and not converters else None
    if sample == "status" and (statuses := statuses_of(values)):
        return one_of([Criterion("status", statuses)])
    if sample == "method":
        return None if converters else _methods(arguments)
    match = _SAMPLE.fullmatch(sample)
    return None if match is None else _of_text(match, converters, arguments, client)


def _of_text(
    match: re.Match[str], converters: list[str], arguments: "AclArguments", client: ClientContext
) -> Condition | None:
    """Return the condition of a test of the host, the path, or a named value; see `_SAMPLE`."""
    what = match["what"]
    name = (match["name"] or "").lower()
    values = arguments.values
    method = arguments.method or match["method"] or "str"
    ignores_case = arguments.ignores_case or "lower" in converters
    is_exact = client.is_exact and client.is_http
    if client.bias < 0 and ignores_case and not arguments.ignores_case:
        values = [each for each in values if not re.search(r"(?<!\\)[A-Z]", each)]
    if "sni" in what and client.bias:
        return None  # A client may send another name in its request.
    if "sni" in what or (what == "hdr" and name == "host"):
        is_same = SAME_HOST.issuperset(converters)
        found = _hosts(method, values, is_exact=is_exact) if is_same else None
        has_port = {*converters} <= {"lower"}
        # HAProxy sees the port in Host, and a route's `host` does not. So an access rule may have
        # to fall through, and test Host like any other header.
        if not (has_port and (client.bias < 0 or (client.bias and found is None))):
            return found
    if what == "path" or (what == "url" and (method == "beg" or (method == "str" and client.bias))):
        if not SAME_PATH.issuperset(converters):
            return None
        if not is_exact:
            return _paths(method, values, ignores_case=ignores_case)
        if {*converters} - {"lower"} and re.search(r"(?a)[^\w/.~-]", "".join(values)):
            # Only expressions see `%3A` as `:`.
            method, values = "reg", [_expression(method, each) for each in values]
        return any_of(
            _exact_path(what, method, v, client, ignores_case=ignores_case) for v in values
        )
    option = _OPTION_OF_SAMPLE.get(what, "")
    if (
        {*converters} - {"lower"}
        or not (option and name)
        or name.startswith(("x-forwarded", "forwarded"))
    ):
        return None
    if (option, method) == ("cookie", "found") and client.bias < 0:
        method, values = "reg", ["."]  # HAProxy may miss an empty cookie.
    is_secret = _IDENTIFIES_CLIENT.match(match[0]) is not None and not ignores_case
    if method == "found" or not (is_exact or is_secret or method == "reg"):
        found = _named_values(option, match["name"], method, values)
    else:
        found = _any(
            _exact_value(match, method, v, client, ignores_case=ignores_case) for v in values
        )
    if found and option == "query" and client.bias > 0:
        return any_of([found, unknown("", client, _SEMICOLONS)])
    return found


def _expression(method: str, value: str, start: str = "^", end: str = "$") -> str:
    """Return a regular expression for a comparison, with these anchors; empty if there is none."""
    if method == "reg":
        anchors = {"^": start, "$": end}
        return re.sub(r"\\.|\[\^?.[^]]*\]|[$^]", lambda at: anchors.get(at[0], at[0]), value)
    text = re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", value)
    forms = {"str": start + text + end, "beg": start + text, "end": text + end, "sub": text}
    forms["dir"] = f"(?:{start}|[/?]){text.strip('/')}(?:[/?]|{end})"
    forms["dom"] = f"(?:{start}|[/?.:]){re.escape(value.strip('/?.:'))}(?:[/?.:]|{end})"
    return forms.get(method, "")


def _exact_path(
    what: str, method: str, value: str, client: ClientContext, *, ignores_case: bool
) -> Condition:
    """Return the condition that the `path` or `url` matches one value."""
    doubt = unknown(f"{what} -m {method} {value}", client)
    if what == "url" and ("?" in value or method == "str"):
        path = _exact_path(
            "path", "str", value.partition("?")[0], client, ignores_case=ignores_case
        )
        return all_of([path, doubt])
    text = _expression(method, value)
    # Routes see the path without dot segments and escapes.
    is_normalised = re.search(r"\\\.(?:\\\.|\{2|\+|/)", text.replace("[.]", r"\."))
    if not text or is_normalised or (what == "url" and not value.startswith("/")):
        return doubt
    is_plain = method in ("str", "beg") and fits("listener.*.routes.*.path", value)
    if is_plain and not (ignores_case and value != "/") and not re.search(r"\*|//", value):
        return _paths(method, [value], ignores_case=False) or doubt
    if "%" in value and (client.bias or method in ("dir", "end", "sub")):
        return doubt
    return paths_of(text, ignores_case=ignores_case) or doubt


def _exact_value(
    match: re.Match[str], method: str, value: str, client: ClientContext, *, ignores_case: bool
) -> Condition | None:
    """Return the condition that a header, a cookie or a parameter matches one value.

    `hdr` tests each element of a list. Routes also see a repeated header as a list.
    """
    option = _OPTION_OF_SAMPLE[match["what"]]
    name = match["name"]
    index = match["index"]
    text = _expression(method, value)
    is_list = client.is_exact and (client.bias >= 0 or match["what"] == "hdr")
    if option == "header" and is_list and name.lower() != "host":
        start = "^" if index == "1" else r"(?:^|,\s*)"
        end = "$" if index == "-1" else r"(?:\s*,|$)"
        text = _expression(method, value, start, end)
        if client.bias < 0 and ((index and method != "str") or (method != "reg" and "," in value)):
            return None
    elif option == "cookie" and client.bias > 0 and text:  # A comma also ends a cookie.
        start = rf"(?:^|[;,])\s*{re.escape(name)}\s*=\s*"
        text = _expression(method, value, start, r"\s*(?:[;,]|$)")
        text = text if start in text else f"{start}[^;,]*(?:{text})"
        option, name = "header", "Cookie"
    return values_of(option, name, text, ignores_case=ignores_case) if text else None


def _any(conditions: Iterable[Condition | None]) -> Condition | None:
    """Return the OR of `conditions`; None if any is None, which means inexpressible."""
    found = list(conditions)
    return None if None in found else any_of(each for each in found if each is not None)


def _of_certificate(sample: str, arguments: "AclArguments") -> Condition | None:
    values = arguments.values
    if sample in ("ssl_c_used", "ssl_fc_has_crt"):
        return (
            HAS_CERTIFICATE if values in ([], ["1"]) and arguments.method in ("", "bool") else None
        )
    if sample == "ssl_c_verify":  # Clients with an invalid certificate cannot connect.
        return ALWAYS if values == ["0"] else None
    compare = {"": equal_to, "str": equal_to, "reg": matching}.get(arguments.method)
    if compare is None or sample not in OF_HAPROXY or not values:
        return None
    try:
        name = OF_HAPROXY[sample]
        ignores_case = arguments.ignores_case
        found = _any(compare(name, each, ignores_case=ignores_case) for each in values)
    except ExpressionError:
        return None
    # Give up on a pattern that matches "": in HAProxy it does not match a missing sample.
    return found if found is not None and len(found) <= len(values) else None


def _networks(arguments: "AclArguments") -> Condition | None:
    found = [network(value) for value in arguments.values]
    known = tuple(sorted({each for each in found if each is not None}))
    if arguments.method not in ("", "ip") or None in found or not known:
        return None
    if common(known, [_WIDE]):
        known = tuple(sorted({*known, "0.0.0.0/0"}))
    return one_of([Criterion("from", known)])


def _methods(arguments: "AclArguments") -> Condition | None:
    if arguments.method not in ("", "str"):
        return None
    taken = arguments.values
    if arguments.ignores_case:  # HAProxy ignores case only for methods that it does not know.
        taken = [each if each.upper() in _METHODS else each.upper() for each in taken]
    known = tuple(dict.fromkeys(filter(_is_method, taken)))
    return one_of([Criterion("method", known)]) if known else NEVER


def _named_values(option: str, name: str, method: str, values: Sequence[str]) -> Condition | None:
    """Return the condition of a test of a header field, a cookie or a query parameter."""
    form = _AS_PATTERN.get(method)
    if form and name.lower() == "connection":
        form = "*%s*"  # The value of this field is a list.
    values = [""] if method == "found" else values
    if not (option and form) or any("*" in each or not each.isprintable() for each in values):
        return None
    return one_of(
        Criterion(option, form % value if "%s" in form else form, name) for value in values
    )


@dataclass(slots=True)
class AclArguments:
    """The arguments after the sample of a test."""

    values: list[str]
    files: list[str]
    method: str = ""
    ignores_case: bool = False


def arguments_of(words: Sequence[str]) -> AclArguments | None:
    """Return the flags and values of a test; None if it has an unsupported flag."""
    found = AclArguments(list(words), [])
    rest = found.values
    while rest and re.fullmatch(r"-[a-zA-Z-]", rest[0]):
        flag = rest.pop(0)
        if flag == "-m" and rest:
            found.method = rest.pop(0)
        elif flag == "-f" and rest:
            found.files.append(rest.pop(0))
        elif flag == "-i":
            found.ignores_case = True
        elif flag == "--":
            break
        elif flag != "-n":
            return None
    return found


def _hosts(method: str, values: Sequence[str], *, is_exact: bool) -> Condition | None:
    if method == "reg":
        return _any(map(hosts_of, values))
    patterns: dict[str, None] = {}
    for value in values:
        host = re.sub(r":\d+\Z", "", value.lower())  # Routes match a host on all ports.
        if method == "end" and host.startswith("."):
            found = [f"**{host}"]
        elif method == "end" and is_exact:
            found = [f"*{host}"]
        elif method in ("dom", "end") and "." in host and not is_exact:
            found = [host, f"**.{host}"]
        elif method == "dom":
            found = [host, f"{host}.*", f"**.{host}", f"*.{host}.*"]
        elif method in ("str", "beg", "sub"):
            found = [_AS_PATTERN[method] % host]
        else:
            return None
        if "*" in host or not host:
            return None
        patterns |= dict.fromkeys(found)
    if not all(map(_HOST_NAME.fullmatch, patterns)):
        return None
    return one_of(Criterion("host", each) for each in patterns)


def _paths(method: str, values: Sequence[str], *, ignores_case: bool) -> Condition | None:
    if method == "reg":
        return _any(paths_of(value, ignores_case=ignores_case) for value in values)
    found: list[Condition] = []
    for value in values:
        own = _patterns(method, value, ignores_case=ignores_case)
        if not own:
            return None
        if any(text in _ROOT and not is_exact for text, is_exact in own):
            return ALWAYS
        found.append(
            one_of(
                _path_of(text, is_exact=is_exact, asked=value, ignores_case=ignores_case)
                for text, is_exact in own
            )
        )
    return any_of(found)


def _path_of(text: str, *, is_exact: bool, asked: str, ignores_case: bool) -> Criterion:
    """Return the criterion for a path.

    In routes only globs ignore case. If HAProxy's test differs, a `counterexample` is recorded.
    """
    has_letters = re.search("[A-Za-z]", asked) is not None
    is_same = not has_letters or ignores_case == (is_pattern(text) and not is_exact)
    sample = sample_of(text) if "*" in text else text
    counterexample = (
        "" if is_same else sample.upper() if sample.upper() != sample else sample.lower()
    )
    return Criterion("path", text, is_exact=is_exact, counterexample=counterexample)


def _patterns(method: str, value: str, *, ignores_case: bool) -> list[tuple[str, bool]]:
    """Return the paths of routes for a test, and whether each is exact; empty if there are none."""
    if "%" in value and method in ("dir", "end", "sub"):
        return []  # Routes match the decoded path.
    if "*" in value:
        return []
    folder = value.strip("/").lower()
    match method:
        case "str" | "beg" if not value.startswith("/"):
            return []
        case "str":
            return [(value, True)]
        case "beg" if ignores_case and value != "/":
            return [(f"{value.lower()}**", False)]
        case "beg":
            return [(f"{value}*", False)]
        case "end" if value:
            return [(f"*{value.lower()}", False)]
        case "sub" if value:
            return [(f"*{value.lower()}*", False)]
        case "dir" if folder:
            return [(f"*/{folder}", False), (f"*/{folder}/*", False)]
    return []


ALL: Final = range(200, 600)

NAMED_MAX: Final = 20
"""The most statuses that are listed singly. A header edit that needs more becomes a note."""

_COMPARED: Final[dict[str, Callable[[int, int], bool]]] = {
    "eq": eq, "ge": ge, "gt": gt, "le": le, "lt": lt
}  # fmt: skip


def statuses_of(values: Sequence[str]) -> tuple[int, ...]:
    """Return the statuses that match a test with these values; empty if a value is not a status."""
    compare = _COMPARED.get("".join(values[:1]))
    found: set[int] = set()
    for value in values if compare is None else values[1:]:
        first, colon, last = value.partition(":")
        least = parse_number(first)
        most = parse_number(last if colon else first)
        if least is None or most is None:
            return ()
        if compare is None:
            found.update(status for status in ALL if least <= status <= most)
        else:
            found.update(status for status in ALL if compare(status, least))
    return tuple(sorted(found))


def statuses_in(condition: Condition) -> str:
    """Return the statuses for which a condition holds, in the form of `set_on_status`.

    Empty if the condition also depends on something else.
    """
    found: set[int] = set()
    for case in condition:
        named = [each.value for each in case if each.option == "status" and each.holds]
        if len(named) != len(case) or len(named) != 1:
            return ""
        found.update(named[0])
    return _written(found)


def _written(statuses: set[int]) -> str:
    families = [n for n in range(2, 6) if statuses.issuperset(range(100 * n, 100 * n + 100))]
    single = [status for status in sorted(statuses) if status // 100 not in families]
    if len(single) > NAMED_MAX:
        return ""
    return " ".join([*(f"{n}xx" for n in families), *map(str, single)])
