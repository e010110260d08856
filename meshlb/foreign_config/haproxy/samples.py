"""Finds where the value of a sample, such as `var(txn.room),lower`, comes from in a request.

After `http-request set-var(txn.room) urlp(room)`, that sample is the query parameter `room`,
ignoring case. A sticky rule can read this directly; see `session_keys`.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from meshlb.foreign_config.haproxy.conditions import acls_of
from meshlb.foreign_config.haproxy.syntax import Line, after
from meshlb.foreign_config.notes import NOT_STICKY
from meshlb.foreign_config.session_keys import (
    HOST,
    PATH,
    QUERY,
    TARGET,
    UNKNOWN,
    WHOLE_VALUE,
    ForeignKey,
    Keys,
    either,
    joined,
    overridden,
)

Stored = Mapping[str, Keys]
"""Where the values that earlier rules have set come from in the request.

The keys are `path`, `query`, `hdr NAME` and `var NAME`; `script` marks that a Lua action has run.
"""

_QUOTED: Final = r"""\"[^"]*"|'[^']*'"""
_CALL: Final = re.compile(rf"([^,(]+)(?:\(((?:{_QUOTED}|(?!{_QUOTED})[^)])*)\))?")
_ARGUMENT: Final = re.compile(rf"({_QUOTED}|(?:\\.|(?!\\.)[^,])*),")
_IN_FORMAT: Final = re.compile(
    rf"%(?:\{{[^}}]*\}})?(?:\[((?:{_QUOTED}|(?!{_QUOTED})[^\]])*)\]|(\w+))"
)
_ALIASES: Final = {"ci": "src", "HP": "path", "HPO": "path", "HQ": "query", "HU": "url"}
_KEEPS_KEYS_APART: Final = re.compile(
    r"base64|crc32|digest|djb2|hex$|hmac|sdbm|sha\d|ub64enc|url_enc|wt6|xxh"
)
_LAST_GROUP: Final = re.compile(r"(.*)\((?:\.\*|\[\^((?:\\.|[^]\\])+)\]\+)\)")
_may_fail = re.compile(r"(?:req[._])?(?:cook|f?hdr|urlp|url_param)").match
_ADDRESS: Final = ForeignKey("source-ip")
_FORWARDED: Final = (
    "list the proxies in front in `trusted_proxies`: meshlb then uses the addresses of their "
    "clients"
)
_SCRIPT: Final = NOT_STICKY + "if a Lua script sets this header, write a rule for its source"
_CHANGED: Final = NOT_STICKY + "rules read the request as the client sent it, before any change"


def stored_by(lines: Sequence[Line], before: Stored) -> Stored:
    """Return the variables, headers and path as the rules in `lines` leave them."""
    stored = dict(before)
    acls = acls_of(lines)
    for line in lines:
        if line.words[0] not in ("http-request", "tcp-request"):
            continue
        words = line.words[1 if line.words[0] == "http-request" else 2 :]
        end = next((at for at, word in enumerate(words) if word in ("if", "unless")), len(words))
        named = [acl.text for word in words[end:] for acl in acls.get(word.lstrip("!"), ())]
        test = " ".join((*words[end:], *named))
        for place, new in _assigned(words[:end], stored).items():
            if not test and "ifnot" not in words[0]:
                stored[place] = new
                continue
            if_found = bool(test) and ("!" in test) == test.startswith("unless")
            is_plain = not test or "-m found" in test or place not in stored
            stored[place] = overridden(
                _at(place, stored), new, if_found=if_found if is_plain else None
            )
    for line in lines:
        if line.words[:2] == ("option", "forwardfor"):
            place = f"hdr {after(line.words, 'header').lower() or 'x-forwarded-for'}"
            stored[place] = either([*_at(place, stored), _ADDRESS])
    return stored


def _at(place: str, stored: Stored) -> Keys:
    kind, _, name = place.partition(" ")
    sent = {"path": [PATH], "hdr": [ForeignKey("header", name)]}.get(kind, [])
    return stored.get(place if kind == "var" else place.lower(), sent)


def _assigned(words: Sequence[str], stored: Stored) -> Stored:
    match words:
        case ("set-header" | "add-header", name, text):
            return {f"hdr {name.lower()}": _of_format(text, stored)}
        case ("replace-header" | "replace-value", name, pattern, new):
            return {f"hdr {name.lower()}": _replaced(_at(f"hdr {name}", stored), pattern, new)}
        case ("set-path", text):
            return {"path": _of_format(text, stored)}
        case ("replace-path", pattern, new):
            return {"path": _replaced(_at("path", stored), pattern, new)}
        case (action, *_) if action.startswith("lua."):
            return {"script": [UNKNOWN]}
        case ("set-query", *_):
            return {"query": [UNKNOWN]}
        case ("set-uri" | "set-pathq" | "replace-uri" | "replace-pathq", *_):
            return {"path": [PATH.noting(_CHANGED)], "query": [UNKNOWN]}
        case (action, text) if found := re.match(r"set-var(-fmt)?\(([^,)]+)", action):
            place = f"var {found[2]}"
            keys = (_of_format if found[1] else keys_of)(text, stored)
            # A fetch that finds nothing leaves the variable as it is.
            return {place: either([*keys, *_at(place, stored)]) if _may_fail(text) else keys}
    return {}


def _of_format(text: str, stored: Stored) -> Keys:
    samples = (sample or _ALIASES.get(alias, "") for sample, alias in _IN_FORMAT.findall(text))
    parts = [keys_of(each, stored) for each in samples]
    return joined(parts, has_text=bool(_IN_FORMAT.sub("", text)))


def _replaced(keys: Keys, pattern: str, new: str) -> Keys:
    """Return the keys after a value that matches `pattern` is replaced; others stay as they are."""
    groups = re.findall(r"\\(\d)", new)
    if len(groups) != 1 or "%" in new:
        return [key.noting(WHOLE_VALUE) for key in keys]
    found = joined([[key.captured(pattern, groups[0]) for key in keys]], has_text=len(new) > 2)
    return either([*found, *keys])


def keys_of(sample: str, stored: Stored) -> Keys:
    """Return the keys for a fetch with its converters."""
    fetch, *converters = [
        (name, *(each.strip("\"'") for each in _ARGUMENT.findall(f"{given},") if given))
        for name, given in _CALL.findall(sample)
    ] or [("",)]
    keys = _fetched((re.sub(r"^req[._]", "", fetch[0]), *fetch[1:]), stored)
    for converter in converters:
        keys = either(each for key in keys for each in _converted(key, converter))
    return keys


def _fetched(call: Sequence[str], stored: Stored) -> Keys:
    match call:
        case ("src",):
            return [_ADDRESS]
        case ("hdr_ip", name, *_) if name.lower() == "x-forwarded-for":
            return [_ADDRESS.noting(_FORWARDED)]
        case ("ssl_c_sha1" | "ssl_c_der",):
            return [ForeignKey("certificate")]
        case ("cook" | "cookie", name, *_):
            return [ForeignKey("app-cookie", name)]
        case ("hdr" | "fhdr", name, *_):
            may_be_made = "script" in stored and name.lower() != "host"
            keys = _at(f"hdr {name}", stored)
            return [key.noting(_SCRIPT) if may_be_made else key for key in keys]
        case ("urlp" | "url_param" | "urlp_val", name, *rest):
            key = ForeignKey("path" if rest[:1] == [";"] else "query", name)
            return [key.noting(_CHANGED) if "query" in stored else key]
        case ("var", name, *_):
            return stored.get(f"var {name}", [UNKNOWN])
        case ("path",):
            return _at("path", stored)
        case ("base" | "base32",):
            return joined([[HOST], _at("path", stored)])
        case ("url" | "pathq" | "capture.req.uri",):
            return [TARGET]
        case ("baseq" | "url32",):
            return joined([[HOST], [TARGET]])
        case ("query",):
            return [QUERY]
        case ("str" | "int", *_):
            return []
    return [UNKNOWN]


def _prefixes(masks: Sequence[str]) -> tuple[int, ...]:
    """Return the lengths of the masks for IPv4 and IPv6; nothing if a rule cannot have them."""
    try:
        pairs = zip(("0.0.0.0", "::"), masks, strict=False)
        lengths = tuple(ip_network(f"{base}/{mask}").prefixlen for base, mask in pairs)
    except ValueError:
        return ()
    return lengths if all(lengths) else ()


def _converted(key: ForeignKey, call: Sequence[str]) -> Keys:
    match call:
        case (name, *_) if _KEEPS_KEYS_APART.match(name):
            return [replace(key, is_altered=True)]
        case ("ipmask", *masks) if key == _ADDRESS and (prefixes := _prefixes(masks)):
            return [replace(key, prefixes=prefixes)]
        case _ if key.by == "source-ip":
            return [key.noting(f"{NOT_STICKY}meshlb treats each address as one client")]
        case ("lower" | "upper",):
            return [key.caseless()]
        case ("url_dec", *_) if key.by != "target":
            return [replace(key, is_decoded=True)]
        case ("host_only",):
            return [_field(key, "field", 1, ":", 1)]
        case ("field" | "word" as kind, index, marks, *count) if _are_small(index, *count):
            return [_field(key, kind, int(index), marks, int(count[0]) if count else 1)]
        case ("bytes", offset, *length) if _are_small(offset, *length):
            most = f"{{1,{length[0]}}}" if length else "*"
            return [_within(key, f".{{{offset}}}(.{most})")]
        case ("ltrim" | "rtrim" as kind, marks):
            run = f"[{re.escape(marks)}]*"
            return [_within(key, f"{run}(.*)" if kind == "ltrim" else f"(.*?){run}$")]
        case ("regsub", pattern, new, *flags):
            return _substituted(key, pattern, new, "".join(flags))
    return [key.noting(WHOLE_VALUE)]


def _are_small(*numbers: str) -> bool:
    return all(re.fullmatch(r"-?[0-9]{1,3}", each) for each in numbers)


def _within(key: ForeignKey, regex: str) -> ForeignKey:
    """Return the key for a `regex` that matches from the beginning of its present value."""
    if key.regex and not key.regex.endswith("(.*)"):
        return key.noting(WHOLE_VALUE)
    return key.narrowed((key.regex.removesuffix("(.*)") or "^") + regex)


def _field(key: ForeignKey, kind: str, index: int, marks: str, count: int) -> ForeignKey:
    """Apply the converter `field` or `word` (which skips empty fields); `count` 0 means all."""
    earlier = _LAST_GROUP.fullmatch(key.regex or "^(.*)")
    may_be_in_query = key.by == "target" and (marks, index) != ("?", 1) and {*marks} - {*"/?"}
    if earlier is None or not (index and marks) or may_be_in_query:
        return key.noting(WHOLE_VALUE)
    if key.by == "target" and marks == "?" and index != 1:
        return QUERY
    mark = re.escape(marks) if len(marks) == 1 else f"[{re.escape(marks)}]"
    other = f"[^{earlier[2] or ''}{re.escape(marks)}]"
    edge = f"{mark}*"
    gap = f"{mark}+"
    text = f"{other}+"
    if kind == "field":
        edge = ""
        gap = mark
        text = f"{other}*"
    most = f"{{0,{count - 1}}}" if count else "*"
    group = f"({other}+)" if count == 1 else f"({text}(?:{gap}{text}){most})"
    if index > 0:
        return key.narrowed(earlier[1] + edge + (text + gap) * (index - 1) + group)
    if key.regex:
        return key.noting(WHOLE_VALUE)
    return key.narrowed(group + (gap + text) * (-index - 1) + edge + "$")


def _substituted(key: ForeignKey, pattern: str, new: str, flags: str) -> Keys:
    """Return the keys for a `regsub` that keeps one group, or cuts off the beginning or the end."""
    is_first = pattern.startswith(("^", ".*"))
    is_last = pattern.endswith(("$", ".*", ".*)", ".+)"))
    has_branches = "|" in re.sub(r"\([^()]*\)", "", pattern)
    if is_first and is_last and not has_branches:
        return _replaced([key], "(?i)" * ("i" in flags) + pattern, new)
    is_in_query = key.by == "target" and not is_last
    if (
        is_first == is_last
        or has_branches
        or is_in_query
        or re.search(r"\\\d|\((?!\?)", new + pattern)
    ):
        return [key.noting(WHOLE_VALUE)]
    cut = f"(?{'i' * ('i' in flags)}:{pattern.removeprefix('^')})"
    found = _within(key, f"{cut}?(.*)" if is_first else f"(.*?){cut}?$")
    return joined([[found]], has_text=bool(new))
