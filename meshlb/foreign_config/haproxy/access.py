"""Tells which lines of HAProxy may keep clients out, and what their tests see.

A rule tests the request as earlier rules have left it, but a route tests what the client sent. So
after `replace-path`, an access rule for a path cannot be converted exactly.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from meshlb.foreign_config.haproxy.answers import own_status
from meshlb.foreign_config.haproxy.keywords import ACTIONS, OPTIONS, PROXY
from meshlb.foreign_config.haproxy.syntax import Line, unset_in
from meshlb.foreign_config.no_effect import has_no_effect
from meshlb.foreign_config.routing.criteria import ALWAYS, Case, Condition, Criterion
from meshlb.foreign_config.routing.expressions import paths_of
from meshlb.foreign_config.source import SourceKind

_RULE_SET: Final = re.compile(
    r"(quic-initial)|(tcp-request connection)|(tcp-request session)|(tcp-request content)|(block)|"
    r"(http-request)|(stats http-request)|(req\w+)|(redirect)|(use_backend|default_backend)|"
    r"(tcp-response content|http-(?:after-)?response|rsp\w+)"
)
"""Has a group for each set of rules, in the order in which HAProxy evaluates them."""

_REFUSING: Final = re.compile(
    r"option (?:checkcache|http-restrict-req-hdr-names reject)|stats auth|ssl-f-use .* verify |"
    r"filter (?!bwlim|cache|comp|fcgi-app|opent|trace)|http-request use-service|"
    r"http-\S*response (?:return|redirect|set-status [45])"
)
"""Matches the lines that may refuse requests, although their keywords usually do not."""

_OF_CLIENTS: Final = ("from", "cookie", "header", "query", "certificate", "login")
_TURNS_AWAY: Final = re.compile(r"admin|auth|block|denied|forbid|log[io]n|sign.?in|\bsso\b")
_CLAIM_OF_TLS: Final = re.compile(r"(?i) `\S*hdr\w*\([\w-]*(?:forwarded|proto|scheme|visitor)")
_PUBLIC_PAGE: Final = re.compile(r"well-known|robots|favicon|sitemap|^/(?:healthz?|ping|up)?$")

APPROXIMATED: Final = re.compile(
    r"(?i)\S*(?:_sni|,-?1\)|\(host\).*:\d|cook.* found|fhdr|urlp|url_param)"
)
"""Matches the tests that are exact only if it is known whether a match admits or refuses."""


def rule_set_of(line: Line) -> int:
    """Return when HAProxy evaluates a rule, counting from 1; 0 if the line is not a rule."""
    return (found.lastindex or 0) if (found := _RULE_SET.match(line.text)) else 0


def in_turn(lines: Iterable[Line]) -> list[Line]:
    """Return the rules among `lines`, in the order in which HAProxy evaluates them."""
    return sorted(filter(rule_set_of, lines), key=rule_set_of)


def action_of(line: Line) -> str:
    """Return the action of a line such as `tcp-request content reject`; empty if it has none."""
    found = _RULE_SET.match(line.text)
    rest = line.words[len(found[0].split()) :] if found and "-" in found[0] else ()
    return "".join(rest[:1]).partition("(")[0]


def advice_on(line: Line) -> str | None:
    """Return the advice for a line that is left out; empty if it needs none, None if unknown."""
    if has_no_effect(SourceKind.HAPROXY, line.text):
        return ""
    if action := action_of(line):
        return ACTIONS.get(action)
    special = OPTIONS.get(line.value) if line.words[0] == "option" else None
    return special or PROXY.get(line.words[0])


def may_refuse(line: Line) -> bool:
    """Return whether a line may refuse requests, as all do that are not known to be harmless."""
    if own_status(line) is not None or _REFUSING.match(line.text):
        return True
    return advice_on(line) is None and line.words[0][:1].isalpha()


def turns_away(text: str, case: Case) -> bool:
    """Return whether the redirect or rewrite `text` is an access rule, rather than a moved page."""
    return _TURNS_AWAY.search(text) is not None or any(
        each.option.startswith(_OF_CLIENTS) or each.name.startswith(("who", "address"))
        for each in case
        if each.name.lower() not in ("host", "user-agent", "accept-language")
    )


def is_claim_of_tls(unknown: Criterion) -> bool:
    """Return whether any client could pass a test by a header such as X-Forwarded-Proto."""
    return _CLAIM_OF_TLS.search(str(unknown.value)) is not None


def is_page(line: Line, case: Case) -> bool:
    """Return whether a line only serves a single page, a CORS preflight, or an error page."""
    if (
        action_of(line) not in ("return", "use-service", "set-status")
        and "-response redirect" not in line.text
    ):
        return False
    return (own_status(line) or 200) < 300 and any(
        each.is_exact
        or each.value == ("OPTIONS",)
        or "well-known" in str(each.value)
        or (each.option == "status" and 200 not in each.value)
        for each in case
        if each.holds
    )


def hides_path(line: Line, tests: Iterable[Sequence[str]], case: Case) -> bool:
    """Return whether an answer or a redirect kept certain paths from the backend."""
    samples = ["".join(each[:1]).lower() for each in tests]
    of_path = {each.startswith(("path", "url")) for each in samples if "(host)" not in each}
    paths = (str(each.value) for each in case if each.option.startswith("path"))
    is_private = not all(map(_PUBLIC_PAGE.search, paths))
    return of_path == {True} and is_private and "response" not in line.words[0]


def changed_by(line: Line) -> str:
    """Return a regular expression for the tests whose result a rule may change; empty if none."""
    action = action_of(line) if "-request" in line.words[0] else ""
    field = re.match(r"\^?([\w-]+):", line.value)
    if re.fullmatch("reqadd|reqi?del|reqi?rep" if field else "reqi?del", line.words[0]):
        return _tests_of_header(field[1]) if field else _tests_of_headers(line.value)
    if line.words[0] in ("reqrep", "reqirep") or action.endswith(("-uri", "-pathq")):
        return "^(path|url)" + r"|\(host\b" * ("://" in line.text or "host" in line.value.lower())
    if action.endswith(("-header", "-value", "-headers-bin")):
        name = "".join(line.words[2:3])
        if action.endswith("-bin") or unset_in([name]):
            return _tests_of_headers("")
        return _tests_of_headers(name) if line.words[3:4] == ("-m",) else _tests_of_header(name)
    if action.endswith(("-acl", "-map")):
        return "-f " + re.escape(line.value.partition("(")[2].rstrip(")"))
    parts = {"path": "^(path|url(?!p|_param))", "query": "^url", "method": "^method"}
    return (parts | {"dst-port": "^dst_port"}).get(action.partition("-")[2], "")


def _tests_of_header(name: str) -> str:
    """Return a regular expression for the tests of a header, or of any if `name` is empty."""
    header = rf"hdr\w*\({re.escape(name)}[,)]" if name else r"hdr\w*\((?!host\))"
    others = {"cookie": "|^(req.)?cook", "authorization": "|^http_auth"}
    return header + others.get(name.lower(), "")


def _tests_of_headers(pattern: str) -> str:
    """Return a regular expression for the tests of all headers that a pattern may match."""
    parts = re.findall(r"[\w-]+", re.sub(r"\[.*?\]|\{.*?\}|\(\?!.*|\\.|\$.*", " ", pattern.lower()))
    names = [it for it in ("cookie", "authorization") if any(p in it for p in parts or [""])]
    return "|".join(map(_tests_of_header, ["", *names, *{"host"}.intersection(parts)]))


def paths_changed_by(line: Line) -> Condition:
    """Return a condition that holds for all requests that an edit may change."""
    pattern = "".join(line.words[2:3])
    if unset_in([pattern]):
        return ALWAYS
    if line.value == "set-path" and (
        one := re.fullmatch(r"%\[path,regsub\(([^,\"']+),[^,]*\)\]", pattern)
    ):
        return paths_of(one[1]) or ALWAYS
    return (line.value == "replace-path" and paths_of(pattern)) or ALWAYS
