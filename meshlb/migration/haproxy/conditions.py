"""Converts the conditions of HAProxy's rules, `acl`, `if` and `unless`, into criteria of routes.

`condition_of` is the entry point. It splits a condition into single tests, such as `path_beg /a`,
and `_try_convert_test` converts each; `routing.criteria` defines the result. Tests that have the
same result for all clients of a listener, such as its port and whether it uses TLS, are evaluated
here. A test that no route can express becomes an `unknown` criterion, whose value is the advice for
a note to the user. The result, a `Condition`, is an OR of cases, and a case is an AND of criteria.

Where a test only chooses a backend, it becomes a pattern that is easy to read, but may differ from
HAProxy in upper and lower case. Where access depends on a test, it becomes a regular expression
instead, or `unknown`. Even then a conversion may err on the safe side: the test of a `deny` may
match more requests than in HAProxy, and that of an `allow` fewer (see
`ConditionContext.match_effect`).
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
from meshlb.foreign_syntax.source import SourceLine, UnreadableError
from meshlb.migration.draft import is_valid_option, parse_number
from meshlb.migration.haproxy.syntax import (
    Line,
    match_map_lookup,
    read_patterns,
    unresolved_advice,
)
from meshlb.migration.haproxy.users import UserLists
from meshlb.migration.routing.client_certificates import (
    FIELD_BY_HAPROXY_SAMPLE,
    HAS_CERTIFICATE,
    certificate_field_equals,
    certificate_field_matches,
)
from meshlb.migration.routing.criteria import (
    ALWAYS,
    NEVER,
    Condition,
    Criterion,
    all_of,
    any_of,
    common_networks,
    negated,
    one_of,
    parse_network,
)
from meshlb.migration.routing.expressions import (
    host_regex_condition,
    path_regex_condition,
    value_regex_condition,
)
from meshlb.migration.routing.path_globs import sample_of
from meshlb.records import dataclass

_SAMPLE: Final = re.compile(
    r"(?:req[._])?(?P<what>path|url|(?:ssl_fc|ssl)_sni|f?hdr|cook|url_param|urlp)"
    r"(?:_(?P<method>str|beg|end|dom|dir|reg|sub))?(?:\((?P<name>[^(),]*)(?:,(?P<index>-?1))?\))?",
    re.IGNORECASE,
)
"""Matches a sample fetch of a text in the request, such as `path_beg` or `req.hdr(x-role,-1)`.

The group "what" is the part of the request, and "method" is the match method, unless `-m` gives
another. "index" selects the first (1) or the last (-1) value with that "name".
"""

_ROUTE_OPTION_BY_FETCH: Final = {
    **dict.fromkeys(("hdr", "fhdr"), "header"),
    "cook": "cookie",
    **dict.fromkeys(("url_param", "urlp"), "query"),
}
"""The option of a route that corresponds to each of HAProxy's fetches of a named value."""

_WILDCARD_TEMPLATES: Final = {
    "str": "%s",
    "beg": "%s*",
    "end": "*%s",
    "sub": "*%s*",
    "found": "*",
}
"""The template of a route's wildcard pattern for each of HAProxy's match methods."""

_TEXT_METHODS: Final = frozenset({"str", "beg", "end", "dom", "dir", "reg", "sub"})
"""The match methods that compare a text with patterns, and so never match without a pattern."""

_LIST_HEADER: Final = re.compile(
    r"accept(?:-\w+)?|cache-control|if-(?:none-)?match|pragma|prefer|sec-websocket-protocol|te|via",
    re.IGNORECASE,
)
"""Matches the names of the headers in which clients commonly send a comma-separated list."""

_HOST_NAME: Final = re.compile(r"[A-Za-z0-9_*-]+(?:\.[A-Za-z0-9_*-]+)*", re.ASCII)

HARMLESS_HOST_CONVERTERS: Final = frozenset({"lower", "host_only", "field(1,:)", "word(1,:)"})
"""Converters of a host that make no difference, because routes ignore its case and port."""

HARMLESS_PATH_CONVERTERS: Final = frozenset({"lower", "url_dec", "url_dec(0)"})
"""Converters of a path that make no difference, because a route with `refuse` also matches other
spellings of its path.
"""

_MATCH_ALL_PATHS: Final = ("/", "/*", "/**")
"""Paths of routes that match every path."""

_ALWAYS_TRUE_ACLS: Final = frozenset({"TRUE", "HTTP", "WAIT_END"})
"""The predefined ACLs that are treated as always true."""
_HTTP_METHODS: Final = ("CONNECT", "DELETE", "GET", "HEAD", "OPTIONS", "POST", "PUT", "TRACE")
_is_http_method = re.compile(r"[A-Z][A-Z_-]{0,31}", re.ASCII).fullmatch
_PREDEFINED_ACLS: Final = {
    "LOCALHOST": ("src", "127.0.0.1/8", "::1"),
    **{f"METH_{name}": ("method", name) for name in _HTTP_METHODS},
    "METH_GET": ("method", "GET", "HEAD"),
}
"""The tests of the ACL names that HAProxy predefines."""

_IDENTIFIES_CLIENT: Final = re.compile(
    r"(?:src|http_auth|ssl_c_|ssl_fc_has_crt|(?:req\.|req_)?cook|var\(|jwt|"
    r"(?:req\.|req_)?f?hdr(?:_\w+)?\((?:authorization|x-[\w-]*(?:auth|key|token|user|client)))",
    re.IGNORECASE,
)
"""Matches tests that identify a client, by its address, a login, a cookie or a token."""

_ADDRESS_TEST: Final = re.compile(r"src\b|\S*hdr_ip|\S*(?:-for|-ip|country)\b", re.IGNORECASE)
"""Matches tests of the client's address, also as reported by a header, or of its country."""

_RESOURCE_TEST: Final = re.compile(
    r"url(?!p|_param)|base|query|method|dst|rand|http(?:_[\d.]+)?$|ssl_fc(?!_has_crt)|"
    r"req.(?:ssl|len)|\S*(?:host|path|uri|payload|agent|accept|upgrade|proto|scheme|visitor)",
    re.IGNORECASE,
)
"""Matches tests of the requested resource or the protocol. Any other may identify the client."""

_LOAD_TEST: Final = re.compile(
    r"(?:(?P<spare>nbsrv|srv_is_up|connslots)|"
    r"(?:src,table_|sc\d?_|src_|[bf]e_|srv_|dst_|avg_|(?=queue))\w*?(?:rate|cur|cnt|conn|queue))"
    r"\S*(?: -m int)?(?P<below> l[te] | (?:eq )?0$)?"
)
"""Matches tests of rates, counters and the state of servers.

The group `spare` matches a measure of spare capacity, such as `nbsrv`. The group `below` matches if
the test asks for a low value.
"""

_HTTP_TEST: Final = re.compile(r"(?:req\.)?(?:cook|f?hdr|method|path|ur[il])")
"""Matches tests of HTTP requests, which a TCP listener cannot make."""

_SEMICOLON_ADVICE: Final = (
    "HAProxy also finds a parameter after `;`, and routes do not: that is safe unless the "
    "application does so too"
)

_IPV4_MAPPED_RANGE: Final = "::ffff:0:0/96"
"""The IPv4-mapped range. In HAProxy, unlike meshlb, a network that covers it matches IPv4 too."""


Acls = dict[str, list[Line]]
"""The `acl` lines of a section by name. An ACL matches if any of its lines does."""

DENIES: Final = 1
ALLOWS: Final = -1
NEUTRAL: Final = 0
"""What a rule does with the requests that match its test: deny them, allow them, or neither."""

_PRESENCE_REGEXES: Final = {
    ("cookie", ALLOWS): ".",  # HAProxy may miss an empty cookie.
    ("query", ALLOWS): ".",  # HAProxy misses `?debug`.
    ("cookie", DENIES): "^",  # Only an expression finds a cookie after a comma, as HAProxy does.
}
"""The expression that stands for `-m found` in an access rule, by route option and effect."""


@dataclass(frozen=True, slots=True)
class ConditionContext:
    """Everything besides its own words that decides how a condition is converted.

    That is what all clients of the listener have in common, and what kind of rule the condition
    belongs to. Files that a condition names are looked up in `directory`.
    """

    has_tls: bool
    port: int
    directory: Path = Path("/")
    user_lists: UserLists | None = None
    """The `userlist` sections; None if the rule cannot be converted into a login."""
    rate_limit_tests: frozenset[str] = frozenset()
    """The rate tests that can become limits, such as `sc_http_req_rate(0) gt 100`."""
    src_is_client: bool = True
    """Whether HAProxy's `src` is the address that routes see; a rule may have replaced it."""
    is_http: bool = True
    """Whether there are HTTP requests, rather than only TCP connections."""
    waits_for_content: bool = False
    """Whether the frontend has `tcp-request inspect-delay`, and so sees a client's first bytes."""
    must_be_exact: bool = False
    """Whether access may depend on the tests, so that they must not be approximated."""
    match_effect: int = NEUTRAL
    """The effect of a match on access, which says in which direction a conversion may err.

    With `DENIES` a converted test may match more requests than in HAProxy, and with `ALLOWS` fewer.
    """
    edited_tests_regex: str = ""
    """A regular expression for the tests whose results earlier rules may have changed."""
    uses_rates: bool = False
    """Whether the frontend uses rates. A general-purpose counter (`gpc`) is then taken to flag the
    clients above a rate.
    """

    @property
    def for_negation(self) -> ConditionContext:
        """The context for a negated test, in which `DENIES` and `ALLOWS` are swapped."""
        return replace(self, match_effect=-self.match_effect)


def condition_of(words: Sequence[str], acls: Acls, context: ConditionContext) -> Condition:
    """Convert the `words` of a condition: `if A B or !C`, `unless A`, or none (always true)."""
    if not words:
        return ALWAYS
    if words[0] == "unless":
        context = context.for_negation
    condition = any_of(
        all_of(_term_conditions(terms, acls, context)) for terms in _split_at_or(words[1:])
    )
    return negated(condition) if words[0] == "unless" else condition


def acls_of(lines: Sequence[Line]) -> Acls:
    """Return the `acl` lines of a section by name.

    They include the names that HAProxy predefines, unless the section redefines them.
    """
    acls: Acls = {}
    for line in lines:
        if line.words[0] == "acl" and len(line.words) > 2:
            acls.setdefault(line.words[1], []).append(line)
    for name, test in _PREDEFINED_ACLS.items():
        acls.setdefault(name, [Line(SourceLine("", 0), ("acl", name, *test))])
    return acls


def tests_in(lines: Iterable[Line], acls: Acls) -> Iterator[Sequence[str]]:
    """Yield the words of each test in the conditions of `lines`, from braces or a named ACL."""
    for line in lines:
        condition_words = iter(line.condition_words[1:])
        for word in condition_words:
            name = word.lstrip("!")
            if name == "{":
                # This consumes the words up to the closing brace.
                yield tuple(takewhile("}".__ne__, condition_words))
            elif name in acls:
                yield from (acl.words[2:] for acl in acls[name])


def ports_by_host_in(line: Line, acls: Acls) -> dict[str, set[str]]:
    """Return the hosts that a rule compares Host with, and their ports; "" stands for no port."""
    ports_by_host: dict[str, set[str]] = {}
    for words in tests_in([line], acls):
        if re.fullmatch(r"(?i)(?:req\.)?hdr(?:_end)?\(host\)(?:,lower)?", "".join(words[:1])):
            arguments = parse_acl_arguments(words[1:])
            for value in arguments.values if arguments else ():
                host, _, port = value.lower().partition(":")
                ports_by_host.setdefault(host, set()).add(port)
    return ports_by_host


def _split_at_or(words: Sequence[str]) -> list[list[str]]:
    """Split the words of a condition at each `or` and `||` outside braces."""
    alternatives: list[list[str]] = [[]]
    in_braces = False
    for word in words:
        # A `{` or `!{` opens the braces, and they stay open until a `}`.
        in_braces = word != "}" if in_braces else word.lstrip("!") == "{"
        if word.lower() in ("or", "||") and not in_braces:
            alternatives.append([])
        else:
            alternatives[-1].append(word)
    return alternatives


def _term_conditions(
    words: list[str], acls: Acls, context: ConditionContext
) -> Iterator[Condition]:
    """Yield the condition of each term: an ACL's name or `{ test }`, perhaps after a `!`."""
    remaining_words = iter(words)
    is_negated = False
    for word in remaining_words:
        while word.startswith("!"):
            is_negated = not is_negated
            word = word[1:]
        if not word:
            continue  # A `!` on its own negates the next word.
        term_context = context.for_negation if is_negated else context
        if word == "{":
            term = _test_condition([*takewhile("}".__ne__, remaining_words)], term_context)
        elif word in acls:
            term = any_of(_test_condition(line.words[2:], term_context) for line in acls[word])
        elif word == "HTTP" and context.match_effect != NEUTRAL and not context.is_http:
            # A TCP listener cannot tell whether a client speaks HTTP.
            term = unknown(word, term_context)
        elif word in _ALWAYS_TRUE_ACLS or word == "FALSE":
            term = NEVER if word == "FALSE" else ALWAYS
        else:
            term = unknown(word, term_context)
        yield negated(term) if is_negated else term
        is_negated = False


def _test_condition(words: Sequence[str], context: ConditionContext) -> Condition:
    """Return the condition of one test, such as `hdr(host) -i shop.example` or `ssl_fc`."""
    test_text = " ".join(words)
    if advice := unresolved_advice(words):
        return unknown(test_text, context, advice)
    if context.edited_tests_regex and re.search(
        context.edited_tests_regex, test_text, re.IGNORECASE
    ):
        advice = (
            f"`{test_text}` tests the request after a change, but routes match what clients send"
        )
        return unknown(test_text, context, advice)
    try:
        condition = _try_convert_test(words, context)
    except UnreadableError as error:
        return unknown(test_text, context, f"{error}; put the file there, and import again")
    return unknown(test_text, context) if condition is None else condition


def unknown(test: str, context: ConditionContext, advice: str = "") -> Condition:
    """Return a condition with one `unknown` criterion, for a test that routes cannot express.

    The criterion's value is the advice for a note: `advice`, or else a default text. Its name is
    the kind of test and the `match_effect`, as in `who 1`. The kind is `address`, `who` (the
    client's identity), `load` (true only in overload or failure), or empty. The number keeps a test
    from cancelling out its negation in another rule.
    """
    default_advice = f"routes cannot test `{test}`; left out"
    if re.search(r"\bx-forwarded-|\bforwarded\)", test, re.IGNORECASE):
        default_advice = (
            f"list the proxies in front in `trusted_proxies` instead of testing `{test}`; left out"
        )

    if _ADDRESS_TEST.match(test):
        kind = "address"
    elif _RESOURCE_TEST.match(test):
        kind = ""
    else:
        kind = "who"

    holds = True
    # A general-purpose counter, as in `sc0_get_gpc0`, may flag the clients above a rate.
    load_match = _LOAD_TEST.match(test.replace("get_gp", "rate") if context.uses_rates else test)
    # A test for at least one request or connection always holds, so it is no sign of overload.
    if load_match and not re.search(r"(?:req|conn)_\S+ (?:gt 0|ge [01])$", test):
        # Overload is spare capacity below a bound, or a counter above a bound. A test for the
        # opposite becomes a negated criterion.
        kind = "load"
        holds = bool(load_match["spare"]) == bool(load_match["below"])
    return one_of(
        [
            Criterion(
                "unknown",
                advice or default_advice,
                f"{kind} {context.match_effect}",
                is_positive=holds,
            )
        ]
    )


def _try_convert_test(words: Sequence[str], context: ConditionContext) -> Condition | None:
    """Return the condition of a test; None if routes cannot express it.

    Raises:
        UnreadableError: a file with patterns is missing.
    """
    if not words:
        return None
    if (text := " ".join(words)) in context.rate_limit_tests:
        return one_of([Criterion("over", text)])  # The client is over a rate limit.

    lookup = match_map_lookup(f"%[{words[0]}]")
    if lookup and lookup["default"] is None and text.endswith(") -m found") and len(words) == 3:
        # This asks whether the sample matches any key of the map.
        keys = [line.split()[0] for line in read_patterns(lookup["file"], context.directory)]
        test = (lookup["sample"], "-m", lookup["method"] or "str", "--", *keys)
        return _try_convert_test(test, context) if keys else NEVER

    # The first word is a sample fetch and its converters, separated by commas outside parentheses.
    sample, *converters = re.findall(r"(?:[^,(]|\([^)]*\))+", words[0]) or [""]
    if not context.is_http and _HTTP_TEST.match(sample):
        # Unless HAProxy waits for the request, it decides before there is anything to test.
        return None if context.must_be_exact or context.waits_for_content else NEVER
    arguments = parse_acl_arguments(words[1:])
    # In HAProxy, `-i` and `-m` do not apply to the pattern files before them. Here they would, so
    # an `allow` could match too much.
    if arguments is None or (
        context.match_effect == ALLOWS and re.search(" -f .* -[im]( |$)", text)
    ):
        return None

    if text in ("ssl_fc", "ssl_fc,not"):  # The converter `not` inverts the result.
        return ALWAYS if context.has_tls != bool(converters) else NEVER
    values = arguments.values
    if (
        context.user_lists is not None
        and (admitted_users := context.user_lists.accepted_by(words)) is not None
    ):
        return one_of([Criterion("login", admitted_users)])
    if text in ("always_true", "always_false"):
        return ALWAYS if sample == "always_true" else NEVER

    # This extends `arguments.values` in place, so the functions below see the files' patterns too.
    values += [
        value for file in arguments.files for value in read_patterns(file, context.directory)
    ]
    if arguments.files and not values:
        return NEVER  # An empty list of patterns matches nothing.
    is_integer_test = not converters and arguments.match_method in ("", "int")
    if sample == "dst_port" and is_integer_test and values and all(map(str.isdigit, values)):
        return ALWAYS if str(context.port) in (value.lstrip("0") for value in values) else NEVER
    if sample.startswith(("ssl_c_verify", "ssl_fc_sni")) and not context.has_tls:
        return NEVER  # Without TLS there is no such sample, and a missing sample matches nothing.
    if re.match(r"req[._]ssl_sni", sample) and context.is_http:
        return NEVER  # HAProxy reads a raw ClientHello only in `mode tcp`.
    if sample.startswith(("ssl_c_", "ssl_fc_has_crt")) and context.is_http:
        return _certificate_condition(words[0].lower(), arguments)
    if sample == "src":
        return _src_condition(arguments) if context.src_is_client and not converters else None
    if sample == "status" and is_integer_test and (statuses := parse_statuses(values)):
        # Routes cannot test this; it serves the edits of response headers (`statuses_in`).
        return one_of([Criterion("status", statuses)])
    if sample == "method":
        return None if converters else _http_method_condition(arguments)
    match = _SAMPLE.fullmatch(sample)
    return None if match is None else _text_condition(match, converters, arguments, context)


def _text_condition(
    match: re.Match[str],
    converters: list[str],
    arguments: AclArguments,
    context: ConditionContext,
) -> Condition | None:
    """Convert a test of the host, the path, a header, a cookie or a query parameter.

    `match` is the result of `_SAMPLE`. Returns None if routes cannot express the test.
    """
    fetch = match["what"]
    name = (match["name"] or "").lower()
    values = arguments.values
    method = arguments.match_method or match["method"] or "str"
    ignores_case = arguments.ignores_case or "lower" in converters
    is_exact = context.must_be_exact and context.is_http
    is_access_rule = context.match_effect != NEUTRAL
    tests_presence = method == "found" and fetch in _ROUTE_OPTION_BY_FETCH
    if context.match_effect == ALLOWS and ignores_case and not arguments.ignores_case:
        # After `lower` without `-i`, a value with capitals never matches in HAProxy. It must not
        # admit anybody here either.
        values = [value for value in values if not re.search(r"(?<!\\)[A-Z]", value)]

    # Routes test Host in place of the SNI name, but a client may send different names in the two.
    # Routes also lack match methods such as `bool` and `len`.
    if ("sni" in fetch and is_access_rule) or not (method in _TEXT_METHODS or tests_presence):
        return None
    if "sni" in fetch or (fetch == "hdr" and name == "host" and not tests_presence):
        is_same_host = HARMLESS_HOST_CONVERTERS.issuperset(converters)
        condition = _host_condition(method, values, context) if is_same_host else None
        sample_has_port = {*converters} <= {"lower"}
        # HAProxy sees the port in Host, and a route's `host` does not. So an access rule may have
        # to fall through, and test Host like any other header.
        needs_header_test = context.match_effect == ALLOWS or (is_access_rule and condition is None)
        if not (sample_has_port and needs_header_test):
            return condition

    url_test_begins_with_path = method == "beg" or (method == "str" and is_access_rule)
    if fetch == "path" or (fetch == "url" and url_test_begins_with_path):
        if not HARMLESS_PATH_CONVERTERS.issuperset(converters):
            return None
        if not is_exact:
            return _path_condition(method, values, ignores_case=ignores_case)
        if {*converters} - {"lower"} and re.search(r"(?a)[^\w/.~-]", "".join(values)):
            # The test uses `url_dec`, and only a route's regular expression sees `%3A` as `:`.
            values = [_regex_for(method, value) for value in values]
            method = "reg"
        return any_of(
            _exact_path_condition(fetch, method, value, context, ignores_case=ignores_case)
            for value in values
        )

    if {*converters} - {"lower"}:
        return None
    return _named_value_condition(match, method, values, context, ignores_case=ignores_case)


def _named_value_condition(
    match: re.Match[str],
    method: str,
    values: Sequence[str],
    context: ConditionContext,
    *,
    ignores_case: bool,
) -> Condition | None:
    """Convert a test of a header, a cookie or a query parameter, like `_text_condition`."""
    option = _ROUTE_OPTION_BY_FETCH.get(match["what"], "")
    name = (match["name"] or "").lower()
    is_exact = context.must_be_exact and context.is_http
    if (
        not (option and name)
        or name.startswith(("x-forwarded", "forwarded"))  # `trusted_proxies` handles these.
        # HAProxy compares a parameter as it was sent, and routes decode it.
        or (option == "query" and method != "reg" and re.search("[%+]", "".join(values)))
    ):
        return None
    if method == "found" and (regex := _PRESENCE_REGEXES.get((option, context.match_effect))):
        method = "reg"
        values = [regex]
    # Wildcard patterns ignore case, which is too lax for a token or another credential.
    is_secret = _IDENTIFIES_CLIENT.match(match[0]) is not None and not ignores_case
    needs_regex = is_exact or is_secret or method == "reg" or _tests_list(match, method)
    if method == "found" or not needs_regex:
        condition = _wildcard_value_condition(option, match["name"], method, values)
    else:
        condition = _any_of_or_none(
            _exact_value_condition(match, method, value, context, ignores_case=ignores_case)
            for value in values
        )
    if condition and option == "query" and context.match_effect == DENIES:
        # HAProxy also finds a parameter after `;`, and routes do not.
        return any_of([condition, unknown("", context, _SEMICOLON_ADVICE)])
    return condition


def _tests_list(match: re.Match[str], method: str) -> bool:
    """Return whether a test compares the elements of a list, which a wildcard pattern cannot."""
    is_list = match["index"] or _LIST_HEADER.fullmatch(match["name"])
    return match["what"] == "hdr" and method != "sub" and bool(is_list)


def _regex_for(method: str, value: str, start: str = "^", end: str = "$") -> str:
    """Return a regular expression that matches `value` as HAProxy's match `method` does.

    `start` and `end` are used in place of the anchors `^` and `$`. The result is empty if the
    method is not supported.
    """
    if method == "reg":
        anchors = {"^": start, "$": end}
        # Escapes and character classes are matched too, so that a `^` or `$` in them stays.
        return re.sub(
            r"\\.|\[\^?.[^]]*\]|[$^]", lambda token: anchors.get(token[0], token[0]), value
        )
    escaped = re.sub(r"[\\.+*?()|\[\]{}^$]", r"\\\g<0>", value)
    regexes = {
        "str": start + escaped + end,
        "beg": start + escaped,
        "end": escaped + end,
        "sub": escaped,
    }
    regexes["dir"] = f"(?:{start}|[/?]){escaped.strip('/')}(?:[/?]|{end})"
    regexes["dom"] = f"(?:{start}|[/?.:]){re.escape(value.strip('/?.:'))}(?:[/?.:]|{end})"
    return regexes.get(method, "")


def _exact_path_condition(
    fetch: str, method: str, value: str, context: ConditionContext, *, ignores_case: bool
) -> Condition:
    """Return the exact condition that the `path` or `url` matches one value, or else `unknown`."""
    unconvertible = unknown(f"{fetch} -m {method} {value}", context)
    if fetch == "url" and ("?" in value or method == "str"):
        # The test also depends on the query. Only its path can be converted.
        path_condition = _exact_path_condition(
            "path", "str", value.partition("?")[0], context, ignores_case=ignores_case
        )
        return all_of([path_condition, unconvertible])

    regex = _regex_for(method, value)
    # Routes see the normalised path, so they cannot test for dot segments (`..`, `./`).
    tests_dot_segment = re.search(r"\\\.(?:\\\.|\{2|\+|/)", regex.replace("[.]", r"\."))
    if not regex or tests_dot_segment or (fetch == "url" and not value.startswith("/")):
        return unconvertible

    # Prefer a plain `path` to a regular expression where that is exact too.
    is_plain = method in ("str", "beg") and is_valid_option("listener.*.routes.*.path", value)
    must_ignore_case = ignores_case and value != "/"
    if is_plain and not must_ignore_case and not re.search(r"\*|//", value):
        return _path_condition(method, [value], ignores_case=False) or unconvertible
    if "%" in value and (context.match_effect != NEUTRAL or method in ("dir", "end", "sub")):
        return unconvertible  # Routes match the decoded path, so they cannot test for an escape.
    return path_regex_condition(regex, ignores_case=ignores_case) or unconvertible


def _exact_value_condition(
    match: re.Match[str], method: str, value: str, context: ConditionContext, *, ignores_case: bool
) -> Condition | None:
    """Return the exact condition that a header, a cookie or a parameter matches one value.

    `match` is the result of `_SAMPLE`. Returns None if routes cannot express the test.
    """
    option = _ROUTE_OPTION_BY_FETCH[match["what"]]
    name = match["name"]
    index = match["index"]
    regex = _regex_for(method, value)
    # HAProxy's `hdr` tests each element of a comma-separated list, and `fhdr` each occurrence of
    # the header. Routes see a repeated header as one list, so the anchors must accept commas. An
    # `allow` with `fhdr` keeps the strict anchors, because it must not match too much.
    tests_each_element = _tests_list(match, method) or (
        context.must_be_exact and (context.match_effect != ALLOWS or match["what"] == "hdr")
    )
    if option == "header" and tests_each_element and name.lower() != "host":
        start = "^" if index == "1" else r"(?:^|,\s*)"
        end = "$" if index == "-1" else r"(?:\s*,|$)"
        regex = _regex_for(method, value, start, end)
        may_match_other_element = index and method != "str"
        spans_elements = method != "reg" and "," in value
        if context.match_effect == ALLOWS and (may_match_other_element or spans_elements):
            return None
    elif option == "cookie" and context.match_effect == DENIES and regex:
        # For HAProxy a comma also ends a cookie, so search the whole Cookie header.
        start = rf"(?:^|[;,])\s*{re.escape(name)}\s*=\s*"
        regex = _regex_for(method, value, start, r"\s*(?:[;,]|$)")
        # An expression without a start anchor still lacks the cookie's name.
        if start not in regex:
            regex = f"{start}[^;,]*(?:{regex})"
        option = "header"
        name = "Cookie"
    return value_regex_condition(option, name, regex, ignores_case=ignores_case) if regex else None


def _any_of_or_none(conditions: Iterable[Condition | None]) -> Condition | None:
    """Return the OR of `conditions`; None if any is None, which means inexpressible."""
    parts = list(conditions)
    return None if None in parts else any_of(part for part in parts if part is not None)


def _certificate_condition(sample: str, arguments: AclArguments) -> Condition | None:
    """Convert a test of the client's certificate; return None if routes cannot express it."""
    values = arguments.values
    if sample in ("ssl_c_used", "ssl_fc_has_crt"):
        return (
            HAS_CERTIFICATE
            if values in ([], ["1"]) and arguments.match_method in ("", "bool")
            else None
        )
    if sample == "ssl_c_verify":  # Clients with an invalid certificate cannot connect.
        return ALWAYS if values == ["0"] and arguments.match_method in ("", "int") else None
    compare = {
        "": certificate_field_equals,
        "str": certificate_field_equals,
        "reg": certificate_field_matches,
    }.get(arguments.match_method)
    if compare is None or sample not in FIELD_BY_HAPROXY_SAMPLE or not values:
        return None
    try:
        field_name = FIELD_BY_HAPROXY_SAMPLE[sample]
        ignores_case = arguments.ignores_case
        condition = _any_of_or_none(
            compare(field_name, value, ignores_case=ignores_case) for value in values
        )
    except ExpressionError:
        return None
    # Give up on a pattern that matches "", which shows as an extra case for clients without the
    # field. In HAProxy it does not match a missing sample.
    return condition if condition is not None and len(condition) <= len(values) else None


def _src_condition(arguments: AclArguments) -> Condition | None:
    """Convert a test of `src`; return None unless all of its values are addresses or networks."""
    parsed = [parse_network(value) for value in arguments.values]
    networks = tuple(sorted({candidate for candidate in parsed if candidate is not None}))
    if arguments.match_method not in ("", "ip") or None in parsed or not networks:
        return None
    if common_networks(networks, [_IPV4_MAPPED_RANGE]):
        networks = tuple(sorted({*networks, "0.0.0.0/0"}))
    return one_of([Criterion("from", networks)])


def _http_method_condition(arguments: AclArguments) -> Condition | None:
    """Convert a test of the HTTP method; return None unless it compares whole strings."""
    if arguments.match_method not in ("", "str"):
        return None
    names = arguments.values
    if arguments.ignores_case:
        # Without `-m str`, HAProxy ignores case only for methods that it does not know.
        known = () if arguments.match_method else _HTTP_METHODS
        names = [name if name.upper() in known else name.upper() for name in names]
    valid_names = tuple(dict.fromkeys(filter(_is_http_method, names)))
    return one_of([Criterion("method", valid_names)]) if valid_names else NEVER


def _wildcard_value_condition(
    option: str, name: str, method: str, values: Sequence[str]
) -> Condition | None:
    """Convert a test of a header field, a cookie or a query parameter into wildcard patterns.

    Returns None if such a pattern cannot express the match method or one of the values.
    """
    template = _WILDCARD_TEMPLATES.get(method)
    if template and name.lower() == "connection":
        template = "*%s*"  # The value of this field is a list.
    values = [""] if method == "found" else values
    if not (option and template) or any(
        "*" in value or not value.isprintable() for value in values
    ):
        return None
    return one_of(
        Criterion(option, template % value if "%s" in template else template, name)
        for value in values
    )


@dataclass(slots=True)
class AclArguments:
    """The flags and patterns that follow the sample fetch in a test.

    Attributes:
        values: the patterns to compare the sample with.
        files: the files with further patterns, from `-f`.
        match_method: the match method from `-m`, such as `beg`; empty if there is none.
        ignores_case: whether the test has `-i`.
    """

    values: list[str]
    files: list[str]
    match_method: str = ""
    ignores_case: bool = False


def parse_acl_arguments(words: Sequence[str]) -> AclArguments | None:
    """Return the flags and values of a test; None if it has an unsupported flag."""
    arguments = AclArguments(list(words), [])
    # The flags are popped from this list, which leaves the patterns.
    remaining_words = arguments.values
    while remaining_words and re.fullmatch(r"-[a-zA-Z-]", remaining_words[0]):
        flag = remaining_words.pop(0)
        if flag == "-m" and remaining_words:
            arguments.match_method = remaining_words.pop(0)
        elif flag == "-f" and remaining_words:
            arguments.files.append(remaining_words.pop(0))
        elif flag == "-i":
            arguments.ignores_case = True
        elif flag == "--":
            break
        elif flag != "-n":  # `-n` only forbids DNS look-ups.
            return None
    return arguments


def _host_condition(
    method: str, values: Sequence[str], context: ConditionContext
) -> Condition | None:
    """Convert a test of the host into host patterns; return None if they cannot express it.

    In these patterns, `**.example.com` matches the subdomains at any depth.
    """
    if method == "reg":
        return _any_of_or_none(map(host_regex_condition, values))
    is_exact = context.must_be_exact and context.is_http
    patterns: dict[str, None] = {}
    for value in values:
        host = re.sub(r":\d+\Z", "", value.lower())  # Routes match a host on all ports.
        if method in ("end", "sub") and host.isdigit():
            return None  # This may be part of the port.
        if method == "end" and host.startswith("."):
            host_patterns = [f"**{host}"]
        elif method == "end" and context.is_http:
            host_patterns = [f"*{host}"]
        elif method in ("dom", "end") and "." in host and not is_exact:
            host_patterns = [host, f"**.{host}"]
        elif method == "dom":
            host_patterns = [host, f"{host}.*", f"**.{host}", f"*.{host}.*"]
        elif method in ("str", "beg", "sub"):
            host_patterns = [_WILDCARD_TEMPLATES[method] % host]
        else:
            return None
        if "*" in host or not host:
            return None  # A route would take a literal `*` for a wildcard.
        patterns |= dict.fromkeys(host_patterns)
    if not all(map(_HOST_NAME.fullmatch, patterns)):
        return None
    return one_of(Criterion("host", pattern) for pattern in patterns)


def _path_condition(method: str, values: Sequence[str], *, ignores_case: bool) -> Condition | None:
    """Convert a test of the path into paths of routes; return None if they cannot express it."""
    if method == "reg":
        return _any_of_or_none(
            path_regex_condition(value, ignores_case=ignores_case) for value in values
        )
    conditions: list[Condition] = []
    for value in values:
        route_paths = _route_paths_for(method, value, ignores_case=ignores_case)
        if not route_paths:
            return None
        if any(text in _MATCH_ALL_PATHS and not is_exact for text, is_exact in route_paths):
            return ALWAYS
        conditions.append(
            one_of(
                _path_criterion(text, is_exact=is_exact, acl_value=value, ignores_case=ignores_case)
                for text, is_exact in route_paths
            )
        )
    return any_of(conditions)


def _path_criterion(text: str, *, is_exact: bool, acl_value: str, ignores_case: bool) -> Criterion:
    """Return the criterion for the route's path `text`, which was made from HAProxy's `acl_value`.

    A route ignores case only if its path is a glob. If HAProxy's test differs in that, the
    criterion gets a `counterexample`: a spelling for which the two disagree.
    """
    has_letters = re.search("[A-Za-z]", acl_value) is not None
    treats_case_alike = not has_letters or ignores_case == (is_pattern(text) and not is_exact)
    # `sample_of` fills in the wildcards: `/a/…` for `/a/*`.
    example_path = sample_of(text) if "*" in text else text
    if treats_case_alike:
        counterexample = ""
    elif example_path.upper() != example_path:
        counterexample = example_path.upper()
    else:
        counterexample = example_path.lower()
    return Criterion("path", text, is_exact=is_exact, counterexample=counterexample)


def _route_paths_for(method: str, value: str, *, ignores_case: bool) -> list[tuple[str, bool]]:
    """Return the paths of routes for one value of a test, each with whether it is an exact path.

    The result is empty if routes cannot express the test. A path whose only `*` is at its end is a
    case-sensitive prefix. Any other `*`, or `**`, makes it a glob, which ignores case.
    """
    if "%" in value and method in ("dir", "end", "sub"):
        return []  # Routes match the decoded path.
    if "*" in value:
        return []  # A route would take a literal `*` for a wildcard.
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


FINAL_STATUSES: Final = range(200, 600)
"""The status codes of final responses."""

SINGLE_STATUSES_MAX: Final = 20
"""The most statuses that are listed singly. A header edit that needs more becomes a note."""

_COMPARISONS: Final[dict[str, Callable[[int, int], bool]]] = {
    "eq": eq, "ge": ge, "gt": gt, "le": le, "lt": lt
}  # fmt: skip


def parse_statuses(values: Sequence[str]) -> tuple[int, ...]:
    """Return the status codes that a `status` test matches; empty if a value is not a status.

    `values` are codes and ranges, such as `404` and `500:599`, or a comparison such as `ge 500`.
    """
    compare = _COMPARISONS.get("".join(values[:1]))
    statuses: set[int] = set()
    for value in values if compare is None else values[1:]:
        first, colon, last = value.partition(":")
        lowest = parse_number(first)
        highest = parse_number(last if colon else first)
        if lowest is None or highest is None:
            return ()
        if compare is None:
            statuses.update(status for status in FINAL_STATUSES if lowest <= status <= highest)
        else:
            statuses.update(status for status in FINAL_STATUSES if compare(status, lowest))
    return tuple(sorted(statuses))


def statuses_in(condition: Condition) -> str:
    """Return the statuses for which a condition holds, such as `5xx 404`.

    The header option `set_on_status` has this form. The result is empty if the condition also
    depends on something else.
    """
    statuses: set[int] = set()
    for case in condition:
        status_lists = [
            criterion.value
            for criterion in case
            if criterion.option == "status" and criterion.is_positive
        ]
        if len(status_lists) != len(case) or len(status_lists) != 1:
            return ""
        statuses.update(status_lists[0])
    return _format_statuses(statuses)


def _format_statuses(statuses: set[int]) -> str:
    """Format `statuses` as in `5xx 404`; return "" if too many are outside a complete class."""
    complete_classes = [
        n for n in range(2, 6) if statuses.issuperset(range(100 * n, 100 * n + 100))
    ]
    single_codes = [status for status in sorted(statuses) if status // 100 not in complete_classes]
    if len(single_codes) > SINGLE_STATUSES_MAX:
        return ""
    return " ".join([*(f"{n}xx" for n in complete_classes), *map(str, single_codes)])
