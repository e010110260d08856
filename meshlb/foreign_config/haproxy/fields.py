"""Reads the lines of HAProxy that edit a header field or the path, in its new and old syntax."""

import re
from typing import Final

from meshlb.core.protocols.http.placeholders import CLIENT, HOST, REQUEST_ID, USER
from meshlb.foreign_config.haproxy.conditions import ClientContext
from meshlb.foreign_config.haproxy.syntax import Line, unset_in_action
from meshlb.foreign_config.routing.client_certificates import OF_HAPROXY

EXPRESSIONS: Final = {
    CLIENT: re.compile(r"%\[src\]|%ci\b"),
    HOST: re.compile(r"%\[(?:req\.)?f?hdr\(host\)(?:,lower)?\]", re.IGNORECASE),
    USER: re.compile(r"%\[http_auth_user\]"),
    REQUEST_ID: re.compile(r"%\[(?:unique-id|uuid(?:\(4?\))?)\]|%ID\b"),
}
"""HAProxy's expressions for each placeholder."""

_EDITS: Final = {"set-header": "set", "add-header": "add", "del-header": "remove"}
_OLD_EDITS: Final = {
    "reqadd": "add_request",
    "rspadd": "add_response",
    "reqidel": "remove_request",
    "reqdel": "remove_request",
    "rspidel": "remove_response",
    "rspdel": "remove_response",
}

_PATTERNS: Final = {"str": "_", "beg": "_*", "end": "*_", "sub": "*_*"}
"""The pattern that `-m` makes of the name in `del-header`; `_` stands for the name."""

_HOST_LINE: Final = re.compile(r"\^host:(?: ?\.\*)?\$?", re.IGNORECASE)
"""Matches the pattern by which the old syntax finds the field Host."""


_SAMPLE: Final = re.compile(r"%(?P<quoted>\{\+Q\})?\[(?P<sample>ssl_c_[^\]]*)\]")


def _of_certificate(found: re.Match[str]) -> str:
    """Return the placeholder for a sample of the client's certificate, or else the sample."""
    if (name := OF_HAPROXY.get(found["sample"].lower())) is None:
        return found[0]
    return f'"{{cert_{name}}}"' if found["quoted"] else f"{{cert_{name}}}"


def edit_of(line: Line, client: ClientContext) -> tuple[str, str, str] | tuple[()] | None:
    """Return an edit such as ("set_request", "X-Real-IP", "{client}"); None for other lines.

    The edit is empty if meshlb needs none.
    """
    match line.words:
        case ("http-request" | "http-response" | "http-after-response", verb, name, *rest) if (
            verb in _EDITS
        ):
            side = line.words[0].rpartition("-")[2]
            action = f"{_EDITS[verb]}_{side}"
            value = "" if verb == "del-header" else "".join(rest[:1])
            if verb == "del-header" and rest[:1] == ["-m"]:
                name = _PATTERNS.get("".join(rest[1:2]), "*").replace("_", name)
        case (word, text, *_) if word in _OLD_EDITS:
            action = _OLD_EDITS[word]
            name, colon, value = text.removeprefix("^").partition(":")
            name += "" if colon else "*"
            value = value.strip()
        case ("reqrep" | "reqirep", old, new, *_) if _HOST_LINE.fullmatch(old):
            action = "set_request"
            name = "Host"
            value = new.partition(":")[2].strip()
        case ("option", "forwardfor", *rest) if "header" in rest[:-1]:
            action = "set_request"
            name = rest[rest.index("header") + 1]
            value = "%[src]"
        case ("unique-id-header", name, *_):
            action, value = "set_request", "%[unique-id]"
        case _:
            return None
    if unset_in_action(line):
        return ()  # It has a note, and stays only because later rules see its result.
    value = re.sub(r"%\[dst_port\]|%fp\b", str(client.port), value)
    for placeholder, pattern in EXPRESSIONS.items():
        value = pattern.sub(placeholder, value)
    value = _SAMPLE.sub(_of_certificate, value)
    scheme = "https" if client.has_tls else "http"
    known = {"x-forwarded-for": CLIENT, "x-forwarded-host": HOST, "x-forwarded-proto": scheme}
    if action in ("add_request", "set_request") and known.get(name.lower()) == value:
        return ()  # meshlb sends the field anyway.
    is_same = re.fullmatch(rf"%\[(?:req\.)?f?hdr\({re.escape(name)}\)\]", value, re.IGNORECASE)
    if is_same and not name.lower().startswith("x-forwarded-"):
        return ()
    if action == "remove_request" and name.lower().startswith(("forwarded", "x-forwarded-")):
        return ()  # meshlb removes the client's value anyway.
    return action, name, value.replace("%%", "%")


_TAKEN_OFF: Final = re.compile(
    r"%\[pathq?,regsub\(\"?(?P<path>[^,\"]+?)(?P<slash>/\??)?\"?,\"?(?P<new>[^,)\"]*)\"?\)\]"
)
"""Matches the usual way to remove a prefix from a path."""

_PUT_BEFORE: Final = re.compile(r"(?P<before>/[^%]*)%\[pathq?\]")

_REQUEST_LINE: Final = re.compile(r"\^\(\[\^ :?\]\* ?(?:\) |(?P<slash>/)\))")
"""Matches the start of a `reqrep` pattern, which changes a path by matching the request line."""


def rewrite_of(line: Line) -> tuple[str, str] | None:
    """Return a line's path rewrite as (regex, replacement), ("", "") if unsupported, or None."""
    match line.words:
        case ("http-request", "replace-path" | "replace-pathq" | "replace-uri", pattern, new, *_):
            return pattern, new
        case ("http-request", "set-path" | "set-pathq" | "set-uri", new, *_):
            if (more := _PUT_BEFORE.fullmatch(new)) is not None:
                return "^/(.*)", rf"{more['before']}/\1"
            short = _TAKEN_OFF.fullmatch(new)
            if short is None:
                return "", ""
            become = short["new"].rstrip("/")
            if short["slash"] == "/":
                return f"{short['path']}/(.*)", f"{become}/\\1"
            return f"{short['path']}(/.*)?$", f"{become}\\1"
        case ("reqrep" | "reqirep", pattern, new, *_) if old := _REQUEST_LINE.match(pattern):
            # The first group is the method, and in some files includes the first slash.
            slash = old["slash"] or ""
            rest = pattern[old.end() :].replace("[/]?", "/?")
            new = new.removeprefix(r"\1" if slash else r"\1 ")
            return slash + rest, slash + re.sub(r"\\(\d)", lambda at: rf"\{int(at[1]) - 1}", new)
    return None
