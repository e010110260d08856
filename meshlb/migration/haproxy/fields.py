"""Parses the lines of HAProxy that edit a header field or rewrite the path.

Both the current syntax (`http-request set-header`) and the obsolete one (`reqadd`, `reqrep`) are
understood. `routes` turns the results into options of listeners and routes.
"""

import re
from collections.abc import Container
from typing import Final

from meshlb.core.protocols.http.placeholders import CLIENT, HOST, IN_FIELDS, REQUEST_ID, USER
from meshlb.migration.haproxy.conditions import ConditionContext
from meshlb.migration.haproxy.syntax import CONDITION, Line, unset_variables_in, word_after
from meshlb.migration.routing.client_certificates import FIELD_BY_HAPROXY_SAMPLE

PLACEHOLDER_EXPRESSIONS: Final = {
    CLIENT: re.compile(r"%\[src\]|%ci\b"),
    HOST: re.compile(r"%\[(?:req\.)?f?hdr\(host\)(?:,lower)?\]", re.IGNORECASE),
    USER: re.compile(r"%\[http_auth_user\]"),
    REQUEST_ID: re.compile(r"%\[(?:unique-id|uuid(?:\(4?\))?)\]|%ID\b"),
}
"""HAProxy's expressions that correspond to each of meshlb's placeholders, such as `{client}`."""

HEADER_EDIT_SHAPE: Final = (
    r"^(?:http-\S+ (?:(?:set|add)-header \S+ \S+|del-header \S+(?: -m \S+)?)|reqi?rep \S+ \S+"
    rf"|r(?:eq|sp)(?:add \S+|i?del [^:\s]+(?::[^\w\s]*)?)){CONDITION}"
    r"|^(?:option forwardfor header|unique-id-header) \S+"
)
PATH_REWRITE_SHAPE: Final = rf"^(?:http-request (?:set-\S+|\S+ \S+)|reqi?rep \S+) \S+{CONDITION}"
"""The words that `header_edit_of` and `path_rewrite_of` read, with the rule's condition."""

_HEADER_ACTIONS: Final = {"set-header": "set", "add-header": "add", "del-header": "remove"}
"""The first half of the name of meshlb's action, such as `set_request`, for each of HAProxy's."""
_OLD_HEADER_ACTIONS: Final = {
    "reqadd": "add_request",
    "rspadd": "add_response",
    "reqidel": "remove_request",
    "reqdel": "remove_request",
    "rspidel": "remove_response",
    "rspdel": "remove_response",
}

_NAME_PATTERNS: Final = {"str": "_", "beg": "_*", "end": "*_", "sub": "*_*"}
"""The pattern that `-m` makes of the name in `del-header`; `_` stands for the name."""

_HOST_LINE: Final = re.compile(r"\^host:(?: ?\.\*)?\$?", re.IGNORECASE)
"""Matches the pattern by which the old syntax finds the field Host."""


_CERTIFICATE_SAMPLE: Final = re.compile(r"%(?P<quoted>\{\+Q\})?\[(?P<sample>ssl_c_[^\]]*)\]")
"""Matches an expression for a field of the client's certificate; `%{+Q}` puts it in quotes."""


def _certificate_placeholder(match: re.Match[str]) -> str:
    """Return the placeholder for a field of the client's certificate, or else the same text."""
    if (name := FIELD_BY_HAPROXY_SAMPLE.get(match["sample"].lower())) is None:
        return match[0]
    return f'"{{cert_{name}}}"' if match["quoted"] else f"{{cert_{name}}}"


def header_edit_of(
    line: Line, context: ConditionContext, changed_names: Container[str] = ()
) -> tuple[str, str, str] | tuple[()] | None:
    """Return the header edit that a line makes, as (action, name, value).

    An example is ("set_request", "X-Real-IP", "{client}"). The result is None if the line does not
    edit a header, and the empty tuple if it does, but meshlb has nothing to do for it.
    `context` has the listener's port, and whether it uses TLS. `changed_names` are the lower-case
    names of the headers that earlier rules set, which no longer have meshlb's own value.
    """
    match line.words:
        case ("http-request" | "http-response" | "http-after-response", verb, name, *arguments) if (
            verb in _HEADER_ACTIONS
        ):
            side = line.words[0].rpartition("-")[2]
            action = f"{_HEADER_ACTIONS[verb]}_{side}"
            value = "" if verb == "del-header" else "".join(arguments[:1])
            if verb == "del-header" and arguments[:1] == ["-m"]:
                name = _NAME_PATTERNS.get("".join(arguments[1:2]), "*").replace("_", name)
        case (word, text, *_) if word in _OLD_HEADER_ACTIONS:
            action = _OLD_HEADER_ACTIONS[word]
            name, colon, value = text.removeprefix("^").partition(":")
            name += "" if colon else "*"  # Without a colon, the text is only the start of a name.
            value = value.strip()
        case ("reqrep" | "reqirep", old, new, *_) if _HOST_LINE.fullmatch(old):
            action = "set_request"
            name = "Host"
            value = new.partition(":")[2].strip()
        case ("option", "forwardfor", *arguments) if name := word_after(arguments, "header"):
            action = "set_request"
            value = "%[src]"
        case ("unique-id-header", name, *_):
            action = "set_request"
            value = "%[unique-id]"
        case _:
            return None

    if unset_variables_in(line.action_words):
        # The line uses an unset environment variable, and already has a note. It was kept only
        # because later rules see its result.
        return ()

    # This comes before the placeholders, because `{host}` lacks the port that Host may have.
    copies_itself = re.fullmatch(
        rf"%\[(?:req\.)?f?hdr\({re.escape(name)}\)\]", value, re.IGNORECASE
    )
    if copies_itself and not name.lower().startswith("x-forwarded-"):
        return ()  # The header is set to its own value, which meshlb passes on anyway.

    # HAProxy sends a text such as `{client}` as it is, which meshlb cannot. Its brace is therefore
    # written as an expression, so that it counts as one that has no placeholder.
    value = re.sub(IN_FIELDS.pattern, lambda text: "%[str({)]" + text[0][1:], value)
    value = re.sub(r"%\[dst_port\]|%fp\b", str(context.port), value)
    for placeholder, pattern in PLACEHOLDER_EXPRESSIONS.items():
        value = pattern.sub(placeholder, value)
    value = _CERTIFICATE_SAMPLE.sub(_certificate_placeholder, value)

    scheme = "https" if context.has_tls else "http"
    sent_by_default = {
        "x-forwarded-for": CLIENT,
        "x-forwarded-host": HOST,
        "x-forwarded-proto": scheme,
    }
    if name.lower() not in changed_names:
        if action in ("add_request", "set_request") and sent_by_default.get(name.lower()) == value:
            return ()  # meshlb sends the field anyway.
        if action == "remove_request" and re.fullmatch(r"(?i)forwarded\*?|x-forwarded-.*", name):
            return ()  # meshlb removes the client's value anyway.
    return action, name, value.replace("%%", "%")


_REPLACES_PREFIX: Final = re.compile(
    r"%\[pathq?,regsub\(\"?(?P<path>[^,\"]+)\"?,\"?(?P<new>[^,)\"]*)\"?\)\]"
)
"""Matches the usual way to remove or replace a prefix of a path: `%[path,regsub(^/api/,/)]`."""

_ADDS_PREFIX: Final = re.compile(r"(?P<before>/[^%]*)%\[pathq?\]")
"""Matches the usual way to add a prefix to a path: `/api%[path]`."""

_REQUEST_LINE: Final = re.compile(r"\^\(\[\^ :?\]\* ?(?:\) |(?P<slash>/)\))")
"""Matches the start of a `reqrep` pattern, which changes a path by matching the request line."""


def path_rewrite_of(line: Line) -> tuple[str, str] | None:
    """Return the path rewrite that a line makes, as (regular expression, replacement).

    The result is None if the line does not rewrite the path, and ("", "") if it does so in a way
    that is not supported.
    """
    match line.words:
        case (
            "http-request",
            "replace-path" | "replace-pathq" | "replace-uri",
            pattern,
            replacement,
            *_,
        ):
            return pattern, replacement
        case ("http-request", "set-path" | "set-pathq" | "set-uri", replacement, *_):
            if (added := _ADDS_PREFIX.fullmatch(replacement)) is not None:
                return "^/(.*)", rf"{added['before']}/\1"
            regsub = _REPLACES_PREFIX.fullmatch(replacement)
            if regsub is None:
                return "", ""
            # The rest of the path is in one more group than the pattern has itself.
            rest_group = len(re.findall(r"(?<!\\)\((?!\?)", regsub["path"])) + 1
            return f"{regsub['path']}(.*)", rf"{regsub['new'] or '/'}\{rest_group}"
        case ("reqrep" | "reqirep", pattern, replacement, *_) if (
            request_line := _REQUEST_LINE.match(pattern)
        ):
            # The first group is the method, and in some files includes the first slash. It is
            # removed here, so the numbers of the other groups go down by one.
            slash = request_line["slash"] or ""
            path_pattern = pattern[request_line.end() :].replace("[/]?", "/?")
            replacement = replacement.removeprefix(r"\1" if slash else r"\1 ")
            return slash + path_pattern, slash + re.sub(
                r"\\(\d)", lambda group: rf"\{int(group[1]) - 1}", replacement
            )
    return None
