"""Converts what HAProxy answers without a server: errors, fixed texts, redirects, statistics.

The statistics page becomes the dashboard, for the users in `stats auth`.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from meshlb.config.schema.route import METRICS
from meshlb.core.protocols.http.placeholders import HOST, QUERY
from meshlb.foreign_config.draft import (
    NO_ANSWER,
    Options,
    fits,
    fixed_answer,
    is_error_page,
    parse_number,
    refusal,
)
from meshlb.foreign_config.haproxy.conditions import ClientContext
from meshlb.foreign_config.haproxy.fields import EXPRESSIONS
from meshlb.foreign_config.haproxy.rules import EVERYBODY, RuleLogin, Target
from meshlb.foreign_config.haproxy.syntax import Line
from meshlb.foreign_config.haproxy.users import User
from meshlb.foreign_config.notes import ROUTE_LOST, Notes, Usage

_CODES: Final = ("status", "deny_status")
_REFUSALS: Final = {
    "deny": 403,
    "reject": NO_ANSWER,
    "return": 200,
    "silent-drop": NO_ANSWER,
    "tarpit": 500,
}
"""The default status of each action."""

_REQUEST_PATH: Final = re.compile(r"%\[(?:capture\.req\.uri|path|pathq|url)\]$")
_BY_TLS: Final = re.compile(r"https(?:$|://(?:www\.)?%\[[^]]*host)", re.IGNORECASE)
"""Matches a redirect to the same site over TLS."""

_SITE: Final = re.compile(r"\w+://[^/]+/?")


def own_status(line: Line) -> int | None:
    """Return the status with which HAProxy itself answers by this rule; None if it does not."""
    match line.words:
        case ("block", *_) | ("stats", "http-request", "deny", *_):
            return 403
        case ("http-request", "auth", *_) | ("stats", "http-request", "auth", *_):
            return 401
        case ("http-request", "use-service", "prometheus-exporter", *_):
            return 200
        case ("tcp-request", "connection" | "content" | "session", "reject" | "silent-drop", *_):
            return NO_ANSWER
        case ("http-request", verb, *rest) if verb in _REFUSALS:
            code = next((code for key, code in pairwise(rest) if key in _CODES), "")
            return parse_number(code) or _REFUSALS[verb]
    return None


def answer_options(line: Line, notes: Notes) -> Options:
    """Return the options of a route for a rule that answers; empty if its text is in a file."""
    status = own_status(line) or 0
    if status >= 400 or line.value in ("deny", "tarpit"):
        is_other = status != refusal(status)["refuse"] and str(status) in line.words
        if is_other or re.search(r" (?:errorfiles?|(?:lf-)?(?:file|string)|hdr) ", line.text):
            instead = "clients get meshlb's own page with status {refuse}: see `answer` of a route"
            notes.about(line, instead.format(**refusal(status)))
        return refusal(status)
    if line.words[1:2] == ("use-service",):
        return {"status_page": METRICS}
    words = line.words[2:]
    until = next((at for at, word in enumerate(words) if word in ("if", "unless")), len(words))
    given = dict(zip(words[:until:2], words[1:until:2], strict=False))
    if given.keys() - {"status", "content-type", "string"}:
        return {}
    answer = fixed_answer(str(status), given.get("string", ""), given.get("content-type", ""))
    return {} if answer is None else {"answer": answer}


def is_for_tls(line: Line, client: ClientContext) -> bool:
    """Return whether a line redirects clients without TLS to the same site over TLS."""
    return not client.has_tls and any(map(_BY_TLS.match, line.words))


def redirection_by(line: Line, notes: Notes) -> Options:
    """Return the options of a route for a line such as `redirect scheme https code 301`.

    If a route cannot do that, the result is empty.
    """
    words = line.words[line.words.index("redirect") + 1 :]
    given = dict(pairwise(words))
    kind = next((each for each in ("scheme", "prefix", "location") if each in given), "")
    site = EXPRESSIONS[HOST].sub(HOST, given.get(kind, ""))
    is_site = _SITE.fullmatch(site) is not None
    if kind == "scheme":
        site = f"{site}://{HOST}"
    elif kind == "prefix":
        site = site.rstrip("/") if is_site else ""
    elif _REQUEST_PATH.search(site):  # A site without a path keeps it.
        site = _REQUEST_PATH.sub("", site)
        site = site if _SITE.fullmatch(site) else ""
    elif is_site:
        site = f"{site.rstrip('/')}/"
    site = re.sub(r"\?%\[query\]$", QUERY, site)
    if not fits("listener.*.routes.*.redirect", site):
        return {}
    for word in (
        "append-slash",
        "clear-cookie",
        "drop-query",
        "keep-query",
        "set-cookie",
        "set-cookie-fmt",
    ):
        if word in words and (word != "drop-query" or kind != "location"):
            instead = "a route redirects to the same path and query, and cannot do this in addition"
            notes.add(line.place, f"{line.text}: {word}", instead)
    status = given.get("code", "")
    if status == "303":
        notes.about(line, "a route cannot send 303, so clients get 302")
    return {
        "redirect": site,
        "redirect_status": int(status) if status in ("301", "307", "308") else 302,
    }


DEFAULT_URI: Final = "/haproxy"
"""The default path of the statistics page, without `stats uri`."""

_NOT_ABOUT_PAGE: Final = frozenset(("socket", "timeout", "maxconn", "bind-process"))
"""Words after `stats` that do not ask for a page."""


def page_of(lines: Sequence[Line], notes: Notes, used: Usage) -> tuple[str, Target] | None:
    """Return the path of the statistics page of a section, and the rule for it.

    None means that the section has no page. `notes` get what is left out.
    """
    stats = [line for line in lines if line.words[0] == "stats" and line.words[1:]]
    stats = [line for line in stats if line.words[1] not in _NOT_ABOUT_PAGE]
    if not stats:
        return None
    path = DEFAULT_URI
    realm = "HAProxy Statistics"
    users = set[User]()
    for line in stats:
        match line.words[1:]:
            case ("uri", uri, *_):
                path = uri.partition("?")[0].partition(";")[0]
            case ("realm", *words) if words:
                realm = " ".join(words).replace("\\ ", " ")
            case ("auth", text, *_) if ":" in text:
                name, _, password = text.partition(":")
                users.add(User(name, password, is_plain=True, place=line.place))
            case ("admin", *_):
                notes.about(line, "the page is read-only here: use `meshlb drain` instead")
            case other if other != ("enable",):
                continue
        used.mark(line, at=lines)
    place = stats[0].place
    if not fits("listener.*.routes.*.path", path):
        notes.add(place, "stats uri", ROUTE_LOST + "is not a valid path of a route; left out")
        return None
    login = RuleLogin(frozenset(users), realm=realm) if users else EVERYBODY
    return path, Target(options={"status_page": True}, login=login, title="stats", place=place)


def error_pages_of(lines: Iterable[Line]) -> Options:
    """Return the valid error pages of lines `errorfile CODE FILE`, by status."""
    pages: Options = {}
    for line in lines:
        match line.words:
            case ("errorfile", status, name, *_):
                path = str(Path(line.place.file).parent.absolute() / name)
                if is_error_page(status, path):
                    pages[status] = path
    return pages
