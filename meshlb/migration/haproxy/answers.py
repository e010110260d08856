"""Converts the responses that HAProxy sends itself: errors, fixed texts, redirects, statistics.

`routes` uses these functions for the options of its routes. HAProxy's statistics page becomes
meshlb's dashboard, for the users in `stats auth`.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Final

from meshlb.config.schema.route import METRICS_PAGE
from meshlb.core.protocols.http.placeholders import HOST, QUERY
from meshlb.migration.draft import (
    NGINX_NO_RESPONSE,
    Options,
    fixed_answer,
    is_valid_error_page,
    is_valid_option,
    parse_number,
    refusal_option,
)
from meshlb.migration.haproxy.conditions import ConditionContext
from meshlb.migration.haproxy.fields import PLACEHOLDER_EXPRESSIONS
from meshlb.migration.haproxy.rules import NO_LOGIN_REQUIRED, RuleLogin, Target
from meshlb.migration.haproxy.syntax import CONDITION, Line, last_line
from meshlb.migration.haproxy.users import User
from meshlb.migration.notes import KEPT_QUERY_ADVICE, ROUTE_LOST, Notes
from meshlb.migration.words import UsedWords

_DIRECT_RESPONSE_SHAPE: Final = (
    r"^(?:block|(?:stats )?http-request (?:use-service )?\S+|tcp-request \S+ \S+)"
    r"(?: (?:default-errorfiles|(?:deny_)?status \d+|hdr \S+ \S+"
    rf"|(?:content-type|errorfiles?|(?:lf-)?(?:file|string)|realm|rst-ttl) \S+))*{CONDITION}"
)
_FURTHER_REDIRECT_OPTIONS: Final = (
    r"(?: (?:code 30[12378]|append-slash|(?:drop|keep)-query|(?:clear|set)-cookie(?:-fmt)? \S+))*"
)
_REDIRECT_SHAPE: Final = (
    rf"^(?:http-request )?redirect{_FURTHER_REDIRECT_OPTIONS} (?:location|prefix|scheme) \S+"
    + _FURTHER_REDIRECT_OPTIONS
    + CONDITION
)
"""The words that `direct_response_options` and `redirect_options` convert, or add a note on."""

_UNCONVERTED_REDIRECT_OPTION: Final = re.compile(r"append-slash|\w+-(?:query|cookie(?:-fmt)?)")

_STATUS_KEYWORDS: Final = ("status", "deny_status")
"""The keywords that are followed by a status code."""
_DEFAULT_STATUSES: Final = {
    "deny": 403,
    "reject": NGINX_NO_RESPONSE,
    "return": 200,
    "silent-drop": NGINX_NO_RESPONSE,
    "tarpit": 500,
}
"""The default status of each action that responds. `NGINX_NO_RESPONSE` stands for closing the
connection without a response.
"""

_REQUEST_PATH: Final = re.compile(r"%\[(?:capture\.req\.uri|path|pathq|url)\]$")
"""Matches an expression for the request's path at the end of a redirect's location."""
_HTTPS_REDIRECT: Final = re.compile(r"https(?:$|://(?:www\.)?%\[[^]]*host)", re.IGNORECASE)
"""Matches a redirect to the same site over TLS."""

_URL_WITHOUT_PATH: Final = re.compile(r"\w+://[^/]+/?")
"""Matches a URL without a path, such as `https://example.com`."""


def direct_response_status(line: Line) -> int | None:
    """Return the status with which HAProxy itself answers by this rule; None if it does not."""
    match line.action_words:
        case ("block", *_) | ("stats", "http-request", "deny", *_):
            return 403
        case ("http-request", "auth", *_) | ("stats", "http-request", "auth", *_):
            return 401
        case ("http-request", "use-service", "prometheus-exporter", *_):
            return 200
        case ("tcp-request", "connection" | "content" | "session", "reject" | "silent-drop", *_):
            return NGINX_NO_RESPONSE
        case ("http-request", action, *arguments) if action in _DEFAULT_STATUSES:
            code = next((code for key, code in pairwise(arguments) if key in _STATUS_KEYWORDS), "")
            return parse_number(code) or _DEFAULT_STATUSES[action]
    return None


def is_redirect(line: Line) -> bool:
    """Return whether a line redirects requests."""
    return line.text.startswith(("redirect", "http-request redirect"))


def response_shape_of(line: Line) -> str:
    """Return the shape of the words that are converted in a line by which HAProxy may respond."""
    if direct_response_status(line) is not None:
        return _DIRECT_RESPONSE_SHAPE
    return _REDIRECT_SHAPE if is_redirect(line) else ".*"  # Any other line gets a note as a whole.


def direct_response_options(line: Line, notes: Notes) -> Options:
    """Return the options of a route for a rule that responds, such as `deny` or `return`.

    The result is empty if a route cannot send that response, for example because its text is in a
    file.
    """
    status = direct_response_status(line) or 0
    if status >= 400 or line.first_argument in ("deny", "tarpit"):
        # A route can refuse only with certain statuses, and without the rule's body or headers.
        status_differs = status != refusal_option(status)["refuse"] and str(status) in line.words
        if status_differs or re.search(r" (?:errorfiles?|(?:lf-)?(?:file|string)|hdr) ", line.text):
            advice = "clients get meshlb's own page with status {refuse}: see `answer` of a route"
            notes.add_for_line(line, advice.format(**refusal_option(status)))
        return refusal_option(status)
    if line.words[1:2] == ("use-service",):
        return {"status_page": METRICS_PAGE}

    # The arguments of `return`, up to its condition, are pairs of a name and a value.
    arguments = dict(zip(line.action_words[2::2], line.action_words[3::2], strict=False))
    if arguments.keys() - {"status", "content-type", "string"}:
        return {}
    answer = fixed_answer(
        str(status), arguments.get("string", ""), arguments.get("content-type", "")
    )
    return {} if answer is None else {"answer": answer}


def is_https_redirect(line: Line, context: ConditionContext) -> bool:
    """Return whether a line redirects clients without TLS to the same site over TLS."""
    return not context.has_tls and any(map(_HTTPS_REDIRECT.match, line.words))


def redirect_options(line: Line, notes: Notes) -> Options:
    """Return the options of a route for a line such as `redirect scheme https code 301`.

    If a route cannot do that, the result is empty.
    """
    words = line.action_words
    next_word = dict(pairwise(words))
    kind = next((word for word in ("scheme", "prefix", "location") if word in next_word), "")
    if "{" in next_word.get(kind, ""):
        return {}  # A route would take it for a placeholder.
    location = PLACEHOLDER_EXPRESSIONS[HOST].sub(HOST, next_word.get(kind, ""))

    # A route's `redirect` keeps the request's path if it has no path itself, and is a fixed address
    # otherwise. An empty `location` is invalid, and so means that a route cannot do it.
    has_no_path = _URL_WITHOUT_PATH.fullmatch(location) is not None
    if kind == "scheme":
        location = f"{location}://{HOST}"
    elif kind == "prefix":
        location = location.rstrip("/") if has_no_path else ""
    elif _REQUEST_PATH.search(location):  # As in `https://example.com%[path]`.
        location = _REQUEST_PATH.sub("", location)
        location = location.rstrip("/") if _URL_WITHOUT_PATH.fullmatch(location) else ""
    elif has_no_path:
        location = f"{location.rstrip('/')}/"  # HAProxy does not keep the path here.
    location = re.sub(r"\?%\[query\]$", QUERY, location)
    if line.words[0] == "http-request":  # Only here is the location a log-format string.
        if re.search(r"%[\[{A-Za-z]", location.replace("%%", "")):
            return {}  # A route would send the text of the expression.
        location = location.replace("%%", "%")
    if not is_valid_option("listener.*.routes.*.redirect", location):
        return {}
    if line.words[0] == "redirect" and "%[" in next_word[kind]:
        notes.add_for_line(line, "HAProxy sent `%[…]` as plain text here; check the new address")
    elif next_word[kind].endswith("%[path]"):
        notes.add_for_line(line, KEPT_QUERY_ADVICE)
    for word in filter(_UNCONVERTED_REDIRECT_OPTION.fullmatch, words):
        # `drop-query` has no effect on a `location`.
        if word != "drop-query" or kind != "location":
            advice = "a route redirects to the same path and query, and cannot do this in addition"
            notes.add(line.place, f"{line.text}: {word}", advice)

    status = next_word.get("code", "")
    if status == "303":
        notes.add_for_line(line, "a route cannot send 303, so clients get 302")
    return {
        "redirect": location,
        "redirect_status": int(status) if status in ("301", "307", "308") else 302,
    }


DEFAULT_STATS_URI: Final = "/haproxy"
"""The default path of the statistics page, without `stats uri`."""

_OTHER_STATS_KEYWORDS: Final = frozenset(("socket", "timeout", "maxconn", "bind-process"))
"""The words after `stats` that do not enable the statistics page."""


def stats_page_of(
    lines: Sequence[Line], notes: Notes, used: UsedWords, *, serves: bool
) -> tuple[str, Target] | None:
    """Return the path of a section's statistics page, and the target of the route for it.

    The target holds the route's options and the login that it requires. None means that the section
    has no such page, or that its path is invalid. `notes` get what is left out. `serves` says
    whether the section also passes requests to servers.
    """
    stats = [line for line in lines if line.words[0] == "stats" and line.words[1:]]
    stats = [line for line in stats if line.words[1] not in _OTHER_STATS_KEYWORDS]
    if not stats:
        return None
    path = DEFAULT_STATS_URI
    realm = "HAProxy Statistics"
    users = set[User]()
    for line in stats:
        match line.words[1:]:
            case ("uri", uri, *_):
                path = uri.partition("?")[0].partition(";")[0]
            case ("realm", *words) if words:
                realm = " ".join(words).replace("\\ ", " ")
            case ("auth", credentials, *_) if ":" in credentials:
                name, _, password = credentials.partition(":")
                users.add(User(name, password, is_plain=True, place=line.place))
            case other if other != ("enable",):
                continue  # Any other line stays unused, and so gets its note elsewhere.
        # The line counts as converted only for this section, which `lines` identifies.
        used.take(line, r"^stats (?:enable|(?:auth|uri) \S+|realm .+)", at=lines)
    source_line = stats[0].place
    uri_line = last_line(stats, "stats", "uri")
    if serves and uri_line and path not in (uri_line.words[-1], DEFAULT_STATS_URI):
        # HAProxy told `/admin?stats` from the application's `/admin`, but the dashboard takes a
        # whole folder. At the root, that would be the whole site.
        if path == "/":
            path = DEFAULT_STATS_URI
            notes.add_for_line(uri_line, f"the page needs a path of its own, and is now at {path}")
        else:
            advice = f"the page hides the application's {path}: change the `path` of its route"
            notes.add_for_line(uri_line, ROUTE_LOST + advice)
    if not is_valid_option("listener.*.routes.*.path", path):
        notes.add(source_line, "stats uri", ROUTE_LOST + "is not a valid path of a route; left out")
        return None
    login = RuleLogin(frozenset(users), realm=realm) if users else NO_LOGIN_REQUIRED
    return path, Target(
        options={"status_page": True}, login=login, title="stats", place=source_line
    )


def error_pages_of(lines: Iterable[Line]) -> Options:
    """Return the valid error pages of lines `errorfile CODE FILE`, by status."""
    pages: Options = {}
    for line in lines:
        match line.words:
            case ("errorfile", status, name, *_):
                path = str(Path(line.place.file).parent.absolute() / name)
                if is_valid_error_page(status, path):
                    pages[status] = path
    return pages
