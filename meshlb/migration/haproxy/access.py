"""Classifies HAProxy's rules: which may deny access, and which change what later rules see.

An import must not admit clients that HAProxy has refused. So if `routes` cannot convert a rule, it
asks this module whether the rule was access control, and then refuses the affected requests.

In HAProxy a rule tests the request as earlier rules have left it, but a route tests what the client
sent. So after `replace-path`, for example, an access rule for a path cannot be converted exactly.

A converted condition is an OR of cases, and a `Case` is an AND of criteria. A criterion tests one
`option` of a route; that is `unknown` for a test that routes cannot express, and its `value` is
then the advice for a note to the user.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from meshlb.foreign_syntax.source import SourceKind
from meshlb.migration.haproxy.answers import direct_response_status
from meshlb.migration.haproxy.keywords import ACTIONS, OPTIONS, PROXY_KEYWORDS
from meshlb.migration.haproxy.syntax import Line, unset_variables_in
from meshlb.migration.no_effect import has_no_effect
from meshlb.migration.routing.criteria import ALWAYS, Case, Condition, Criterion
from meshlb.migration.routing.expressions import path_regex_condition

_RULE_SET: Final = re.compile(
    r"(quic-initial)|(tcp-request connection)|(tcp-request session)|(tcp-request content)|(block)|"
    r"(http-request)|(stats http-request)|(req\w+)|(redirect)|(use_backend|default_backend)|"
    r"(tcp-response content)|(http-response)|(rsp\w+)|(http-after-response)"
)
"""Has a group for each set of rules, in the order in which HAProxy evaluates them."""

_MAY_REFUSE: Final = re.compile(
    r"option (?:checkcache|http-restrict-req-hdr-names (?:reject|delete))|"
    r"stats auth|ssl-f-use .* verify |"
    r"filter (?!bwlim|cache|comp|fcgi-app|opent|trace)|http-request use-service|"
    r"http-\S*response (?:return|redirect|set-status [45])"
)
"""Matches the lines that may refuse requests, although their keywords usually do not."""

_CLIENT_CRITERIA: Final = ("from", "cookie", "header", "query", "certificate", "login")
"""The prefixes of the criteria that can tell one client from another."""
_ACCESS_CONTROL_WORDS: Final = re.compile(
    r"admin|auth|block|denied|forbid|log[io]n|sign.?in|\bsso\b"
)
"""Matches words which suggest that a redirect leads to a login or to a refusal."""
_FORWARDED_PROTO_TEST: Final = re.compile(
    r"(?i) `\S*hdr\w*\([\w-]*(?:forwarded|proto|scheme|visitor)"
)
"""Matches a test of a header such as X-Forwarded-Proto, as quoted in the advice of a note."""
_PUBLIC_PAGE: Final = re.compile(r"well-known|robots|favicon|sitemap|^/(?:healthz?|ping|up)?$")
"""Matches the paths that are usually public, such as `/robots.txt` and health checks."""

APPROXIMATED_TEST: Final = re.compile(
    r"(?i)\S*(?:_sni|,-?1\)|\(host\).*:\d|cook.* found|fhdr|urlp|url_param)"
)
"""Matches the tests that routes only approximate, such as those of the SNI name or of a port in
Host.

To convert one safely, it must be known whether a match admits or refuses the request.
"""


def rule_phase_of(line: Line) -> int:
    """Return the phase in which HAProxy evaluates a rule, from 1; 0 if the line is not a rule.

    The phase is the number of the rule's group in `_RULE_SET`.
    """
    return (match.lastindex or 0) if (match := _RULE_SET.match(line.text)) else 0


def rules_in_evaluation_order(lines: Iterable[Line]) -> list[Line]:
    """Return the rules among `lines`, in the order in which HAProxy evaluates them."""
    return sorted(filter(rule_phase_of, lines), key=rule_phase_of)


def runs_last(line: Line) -> bool:
    """Return whether a rule follows the `http-response` rules of all sections, wherever it is."""
    return line.words[0] == "http-after-response"


def action_of(line: Line) -> str:
    """Return the action of a line such as `tcp-request content reject`; empty if it has none."""
    match = _RULE_SET.match(line.text)
    # Only rule sets with a hyphen, such as `http-request`, are followed by an action. An action may
    # have arguments in parentheses, as `set-var(txn.a)` has.
    action_words = line.words[len(match[0].split()) :] if match and "-" in match[0] else ()
    return "".join(action_words[:1]).partition("(")[0]


def advice_on(line: Line) -> str | None:
    """Return the advice for the note on a line that is not converted.

    The result is empty if the line has no effect and needs no note, and None if `keywords` does not
    know the line.
    """
    if has_no_effect(SourceKind.HAPROXY, line.text):
        return ""
    if action := action_of(line):
        return ACTIONS.get(action)
    option_advice = OPTIONS.get(line.first_argument) if line.words[0] == "option" else None
    return option_advice or PROXY_KEYWORDS.get(line.words[0])


def may_refuse(line: Line) -> bool:
    """Return whether a line may refuse requests; to be safe, any unknown keyword may."""
    if direct_response_status(line) is not None or _MAY_REFUSE.match(line.text):
        return True
    return advice_on(line) is None and line.words[0][:1].isalpha()


def looks_like_access_control(text: str, case: Case) -> bool:
    """Guess whether a redirect or a rewrite controls access, rather than serving a moved page.

    It does if its `text` has a word such as `login`, or if its condition, `case`, depends on who
    the client is.
    """
    return _ACCESS_CONTROL_WORDS.search(text) is not None or any(
        # The name of an `unknown` criterion begins with its kind; `who` tests an identity.
        criterion.option.startswith(_CLIENT_CRITERIA)
        or criterion.name.startswith(("who", "address"))
        for criterion in case
        if criterion.name.lower() not in ("host", "user-agent", "accept-language")
    )


def tests_forwarded_proto(criterion: Criterion) -> bool:
    """Return whether a criterion is an unconverted test of a header like X-Forwarded-Proto."""
    is_match = _FORWARDED_PROTO_TEST.search(str(criterion.value)) is not None
    return criterion.option == "unknown" and is_match


def only_serves_page(line: Line, case: Case) -> bool:
    """Return whether a line only serves a single page, a CORS preflight, or an error page.

    Such a line is not taken for access control. `case` is one alternative of its condition.
    """
    if (
        action_of(line) not in ("return", "use-service", "set-status")
        and "-response redirect" not in line.text
    ):
        return False
    # `is_exact` marks a test of one whole path.
    return (direct_response_status(line) or 200) < 300 and any(
        criterion.is_exact
        or criterion.value == ("OPTIONS",)
        or "well-known" in str(criterion.value)
        or (criterion.option == "status" and 200 not in criterion.value)
        for criterion in case
        if criterion.is_positive
    )


def hides_path(line: Line, tests: Iterable[Sequence[str]], case: Case) -> bool:
    """Return whether a direct response or a redirect kept non-public paths from the backend.

    `tests` are all tests in the line's condition, and `case` is one converted alternative of it.
    """
    samples = ["".join(test[:1]).lower() for test in tests]
    is_path_test = {
        sample.startswith(("path", "url")) for sample in samples if "(host)" not in sample
    }
    tests_only_paths = is_path_test == {True}  # There is a test of the path, and perhaps of Host.
    paths = (str(criterion.value) for criterion in case if criterion.option.startswith("path"))
    is_private = not all(map(_PUBLIC_PAGE.search, paths))
    return tests_only_paths and is_private and "response" not in line.words[0]


def tests_affected_by(line: Line) -> str:
    """Return a regular expression for the ACL tests whose result a rule may change; empty if none.

    For example, the expression for `http-request set-header X-Role a` matches `hdr(x-role) admin`.
    """
    action = action_of(line) if "-request" in line.words[0] else ""

    # The old `req…` keywords work on raw lines. Their argument begins with `Name:` for one header.
    header = re.match(r"\^?([\w-]+):", line.first_argument)
    if re.fullmatch("reqadd|reqi?del|reqi?rep" if header else "reqi?del", line.words[0]):
        return (
            _header_tests_regex(header[1])
            if header
            else _header_pattern_tests_regex(line.first_argument)
        )
    if line.words[0] in ("reqrep", "reqirep") or action.endswith(("-uri", "-pathq")):
        may_change_host = "://" in line.text or "host" in line.first_argument.lower()
        return "^(path|url)" + (r"|\(host\b" if may_change_host else "")

    if action.endswith(("-header", "-value", "-headers-bin")):
        name = "".join(line.words[2:3])
        if action.endswith("-bin") or unset_variables_in(
            line.words[2:3]
        ):  # The header's name is not known.
            return _header_pattern_tests_regex("")
        is_pattern = line.words[3:4] == ("-m",)
        return _header_pattern_tests_regex(name) if is_pattern else _header_tests_regex(name)
    if action.endswith(("-acl", "-map")):  # `add-acl(FILE)` changes the tests with `-f FILE`.
        return "-f " + re.escape(line.first_argument.partition("(")[2].rstrip(")"))

    # For actions such as `set-path`, the key is the part after the first hyphen.
    regexes = {"path": "^(path|url(?!p|_param))", "query": "^url", "method": "^method"}
    return (regexes | {"dst-port": "^dst_port"}).get(action.partition("-")[2], "")


def _header_tests_regex(name: str) -> str:
    """Return a regular expression for the tests of a header; "" means any header but Host."""
    header = rf"hdr\w*\({re.escape(name)}[,)]" if name else r"hdr\w*\((?!host\))"
    # These two headers also have sample fetches of their own.
    special_fetches = {"cookie": "|^(req.)?cook", "authorization": "|^http_auth"}
    return header + special_fetches.get(name.lower(), "")


def _header_pattern_tests_regex(pattern: str) -> str:
    """Return a regular expression for the tests of all headers that a pattern may match."""
    # Keep only the literal pieces of the pattern. Any ordinary header is assumed to match. Cookie
    # and Authorization match if they contain a piece, or there is none; Host only if it is named.
    literals = re.findall(
        r"[\w-]+", re.sub(r"\[.*?\]|\{.*?\}|\(\?!.*|\\.|\$.*", " ", pattern.lower())
    )
    names = [
        name
        for name in ("cookie", "authorization")
        if any(literal in name for literal in literals or [""])
    ]
    return "|".join(map(_header_tests_regex, ["", *names, *{"host"}.intersection(literals)]))


def paths_changed_by(line: Line) -> Condition:
    """Return a condition that holds for all requests that a rule may change.

    It is narrower than `ALWAYS` only for a rewrite whose pattern says which paths it applies to.
    """
    pattern = "".join(line.words[2:3])
    if unset_variables_in(line.words[2:3]):
        return ALWAYS
    if line.first_argument == "set-path" and (
        regsub := re.fullmatch(r"%\[path,regsub\(([^,\"']+),[^,]*\)\]", pattern)
    ):
        return path_regex_condition(regsub[1]) or ALWAYS
    return (line.first_argument == "replace-path" and path_regex_condition(pattern)) or ALWAYS
