"""Traces a sample expression, such as `var(txn.room),lower`, back to a part of the request.

HAProxy can stick on or hash a computed value, but a sticky rule of meshlb reads the request
directly. After `http-request set-var(txn.room) urlp(room)`, the sample above is the query parameter
`room`, ignoring case. `pools` uses this for `stick` and `balance` lines.

A result (`Keys`, see `session_keys`) lists the parts of the request that the value may come from,
in the order in which they are tried. Converters that cut out a piece become a regular expression.
Where a sticky rule would behave differently, the key carries a note for the user.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from meshlb.migration.haproxy.conditions import acls_of
from meshlb.migration.haproxy.syntax import Line, word_after
from meshlb.migration.notes import NOT_STICKY, ROUTING_TOKEN_ADVICE
from meshlb.migration.session_keys import (
    HOST,
    PATH,
    QUERY,
    TARGET,
    UNKNOWN,
    WHOLE_VALUE_ADVICE,
    ForeignKey,
    Keys,
    distinct_keys,
    keys_after_assignment,
    keys_of_concatenation,
)

AssignedValues = Mapping[str, Keys]
"""For each value that earlier rules have set, the parts of the request that it comes from.

The mapping's keys are `path`, `query`, `hdr NAME` and `var NAME`. The key `script` only marks that
a Lua action has run.
"""

_QUOTED: Final = r"""\"[^"]*"|'[^']*'"""
_CALL: Final = re.compile(rf"([^,(]+)(?:\(((?:{_QUOTED}|(?!{_QUOTED})[^)])*)\))?")
"""Matches one fetch or converter, such as `field(2,/)`, and captures its name and arguments."""
_ARGUMENT: Final = re.compile(rf"({_QUOTED}|(?:\\.|(?!\\.)[^,])*),")
_FORMAT_EXPRESSION: Final = re.compile(
    rf"%(?:\{{[^}}]*\}})?(?:\[((?:{_QUOTED}|(?!{_QUOTED})[^\]])*)\]|(\w+))"
)
"""Matches `%[SAMPLE]` or an alias such as `%ci` in a log-format string."""
_FORMAT_ALIASES: Final = {"ci": "src", "HP": "path", "HPO": "path", "HQ": "query", "HU": "url"}
"""The sample fetch for each alias of a log format."""
_HASH_OR_ENCODING: Final = re.compile(
    r"base64|crc32|digest|djb2|hex$|hmac|sdbm|sha\d|ub64enc|url_enc|wt6|xxh"
)
"""Matches the hashes and encodings. They change a key's text, but not which clients share it."""
_LAST_GROUP: Final = re.compile(r"(.*)\((?:\.\*|\[\^((?:\\.|[^]\\])+)\]\+)\)")
"""Splits a key's regular expression that ends with `(.*)` or `([^…]+)` into what precedes that
group, and the characters that the group excludes.
"""
_may_find_nothing = re.compile(r"(?:req[._])?(?:cook|f?hdr|urlp|url_param|payload|rdp)").match
"""Matches the fetches that find nothing in some requests."""
_CLIENT_ADDRESS: Final = ForeignKey("source-ip")
_FORWARDED_ADVICE: Final = (
    "list the proxies in front in `trusted_proxies`: meshlb then uses the addresses of their "
    "clients"
)
_SCRIPT_ADVICE: Final = NOT_STICKY + "if a Lua script sets this header, write a rule for its source"
_EDITED_REQUEST_ADVICE: Final = (
    NOT_STICKY + "rules read the request as the client sent it, before any change"
)


def values_assigned_by(lines: Sequence[Line], before: AssignedValues) -> AssignedValues:
    """Return the variables, headers and path as the rules in `lines` leave them.

    `before` has what was set before the request reached these rules.
    """
    assigned = dict(before)
    acls = acls_of(lines)
    for line in lines:
        if line.words[0] not in ("http-request", "tcp-request"):
            continue
        # Split the rule into its action and its condition, to which the named ACLs are appended.
        words = line.action_words[1 if line.words[0] == "http-request" else 2 :]
        terms = line.condition_words
        acl_texts = [acl.text for word in terms for acl in acls.get(word.lstrip("!"), ())]
        condition = " ".join((*terms, *acl_texts))

        for location, new_keys in _assignments_of(words, assigned).items():
            # `set-var(txn.a,ifnotset)` has a condition of its own.
            if not condition and "ifnot" not in words[0]:
                assigned[location] = new_keys
                continue
            # The old value may survive. Which value to try first is taken from the condition if
            # that tests whether a value is present, or if no rule has set the old one.
            sets_if_found = bool(condition) and ("!" in condition) == condition.startswith("unless")
            is_order_known = not condition or "-m found" in condition or location not in assigned
            assigned[location] = keys_after_assignment(
                _current_keys(location, assigned),
                new_keys,
                if_found=sets_if_found if is_order_known else None,
            )
    for line in lines:
        if line.words[:2] == ("option", "forwardfor"):
            location = f"hdr {word_after(line.words, 'header').lower() or 'x-forwarded-for'}"
            assigned[location] = distinct_keys(
                [*_current_keys(location, assigned), _CLIENT_ADDRESS]
            )
    return assigned


def _current_keys(location: str, assigned: AssignedValues) -> Keys:
    """Return the current keys of a `location`, such as `hdr NAME` or `var NAME`.

    If no rule has set it, a header and the path are as the client sent them, and a variable is
    empty.
    """
    kind, _, name = location.partition(" ")
    from_client = {"path": [PATH], "hdr": [ForeignKey("header", name)]}.get(kind, [])
    # The names of variables are case-sensitive, and those of headers are not.
    return assigned.get(location if kind == "var" else location.lower(), from_client)


def _assignments_of(words: Sequence[str], assigned: AssignedValues) -> AssignedValues:
    """Return what the action in `words` sets, with the keys of each new value."""
    match words:
        case ("set-header" | "add-header", name, text):
            return {f"hdr {name.lower()}": _keys_of_format(text, assigned)}
        case ("replace-header" | "replace-value", name, pattern, replacement):
            return {
                f"hdr {name.lower()}": _keys_after_replace(
                    _current_keys(f"hdr {name}", assigned), pattern, replacement
                )
            }
        case ("set-path", text):
            return {"path": _keys_of_format(text, assigned)}
        case ("replace-path", pattern, replacement):
            return {
                "path": _keys_after_replace(_current_keys("path", assigned), pattern, replacement)
            }
        case (action, *_) if action.startswith("lua."):
            return {"script": [UNKNOWN]}  # A script may set any header.
        case ("set-query", *_):
            return {"query": [UNKNOWN]}
        case ("set-uri" | "set-pathq" | "replace-uri" | "replace-pathq", *_):
            return {"path": [PATH.with_note(_EDITED_REQUEST_ADVICE)], "query": [UNKNOWN]}
        case (action, text) if set_var := re.match(r"set-var(-fmt)?\(([^,)]+)", action):
            location = f"var {set_var[2]}"
            keys = _keys_of_format(text, assigned) if set_var[1] else keys_of(text, assigned)
            # A fetch that finds nothing leaves the variable as it is.
            return {
                location: distinct_keys([*keys, *_current_keys(location, assigned)])
                if _may_find_nothing(text)
                else keys
            }
    return {}


def _keys_of_format(text: str, assigned: AssignedValues) -> Keys:
    """Return the keys for a log-format string, such as `room-%[urlp(room)]`."""
    samples = (
        sample or _FORMAT_ALIASES.get(alias, "")
        for sample, alias in _FORMAT_EXPRESSION.findall(text)
    )
    parts = [keys_of(expression, assigned) for expression in samples]
    return keys_of_concatenation(parts, has_text=bool(_FORMAT_EXPRESSION.sub("", text)))


def _keys_after_replace(keys: Keys, pattern: str, replacement: str) -> Keys:
    r"""Return the keys after a value that matches `pattern` is replaced by `replacement`.

    That can be traced only if `replacement` uses one group, such as `\1`, and no expression. A
    value that does not match stays as it is, so the old keys follow the new ones.
    """
    groups = re.findall(r"\\(\d)", replacement)
    if len(groups) != 1 or "%" in replacement:
        return [key.with_note(WHOLE_VALUE_ADVICE) for key in keys]
    # Constant text around the group marks the key as altered: later patterns cannot be applied to
    # the request itself.
    has_text = len(replacement) > 2  # It has more than the two characters of the group's reference.
    captured = keys_of_concatenation(
        [[key.narrowed_to_group(pattern, groups[0]) for key in keys]], has_text=has_text
    )
    return distinct_keys([*captured, *keys])


def keys_of(sample: str, assigned: AssignedValues) -> Keys:
    """Return the parts of a request that a sample, a fetch with its converters, comes from."""
    # Each call is a tuple: `field(2,/)` becomes ("field", "2", "/").
    fetch, *converters = [
        (name, *(word.strip("\"'") for word in _ARGUMENT.findall(f"{arguments},") if arguments))
        for name, arguments in _CALL.findall(sample)
    ] or [("",)]
    fetch = (re.sub(r"^req[._]", "", fetch[0]), *fetch[1:])
    if fetch[:2] == ("payload", "0") and converters and _is_mqtt_client_id(converters[0]):
        keys: Keys = [ForeignKey("mqtt")]
        del converters[0]
    else:
        keys = _keys_of_fetch(fetch, assigned)
    for converter in converters:
        keys = distinct_keys(
            converted for key in keys for converted in _apply_converter(key, converter)
        )
    return keys


def _is_mqtt_client_id(call: Sequence[str]) -> bool:
    """Return whether a converter reads the client id of a CONNECT packet, whose type is 1."""
    return [word.lower() for word in call] in (
        ["mqtt_field_value", "connect", "client_identifier"],
        ["mqtt_field_value", "1", "client_identifier"],
    )


def _keys_of_fetch(call: Sequence[str], assigned: AssignedValues) -> Keys:
    """Return the keys for a fetch; `call` is its name, followed by its arguments."""
    match call:
        case ("src",):
            return [_CLIENT_ADDRESS]
        case ("hdr_ip", name, *_) if name.lower() == "x-forwarded-for":
            return [_CLIENT_ADDRESS.with_note(_FORWARDED_ADVICE)]
        case ("ssl_c_sha1" | "ssl_c_der",):
            return [ForeignKey("certificate")]
        case ("cook" | "cookie", name, *_):
            return [ForeignKey("app-cookie", name)]
        case ("hdr" | "fhdr", name, *index):
            may_come_from_script = "script" in assigned and name.lower() != "host"
            keys = _current_keys(f"hdr {name}", assigned)
            if index not in ([], ["-1"]) and name.lower() != "host":
                # The index selects one element of a list, whose other elements may change.
                keys = [key.with_note(WHOLE_VALUE_ADVICE) for key in keys]
            return [key.with_note(_SCRIPT_ADVICE) if may_come_from_script else key for key in keys]
        case ("urlp" | "url_param" | "urlp_val", name, *rest):
            # With the delimiter `;`, this is a path parameter, as in `/a;jsessionid=1`.
            key = ForeignKey("path" if rest[:1] == [";"] else "query", name)
            return [key.with_note(_EDITED_REQUEST_ADVICE) if "query" in assigned else key]
        case ("var", name, *_):
            return assigned.get(f"var {name}", [UNKNOWN])
        case ("path",):
            return _current_keys("path", assigned)
        case ("base" | "base32",):
            return keys_of_concatenation([[HOST], _current_keys("path", assigned)])
        case ("url" | "pathq" | "capture.req.uri",):
            return [TARGET]
        case ("baseq" | "url32",):
            return keys_of_concatenation([[HOST], [TARGET]])
        case ("query",):
            return [QUERY]
        case ("rdp_cookie", name) if name.lower() == "mstshash":
            return [ForeignKey("rdp")]
        case ("rdp_cookie",):
            return [ForeignKey("rdp", note=ROUTING_TOKEN_ADVICE)]
        case ("str" | "int", *_):
            return []  # A constant comes from no part of the request.
    return [UNKNOWN]


def _prefix_lengths(masks: Sequence[str]) -> tuple[int, ...]:
    """Return the prefix lengths of the IPv4 and IPv6 masks of `ipmask`; empty if invalid or 0."""
    try:
        pairs = zip(("0.0.0.0", "::"), masks, strict=False)
        lengths = tuple(ip_network(f"{base}/{mask}").prefixlen for base, mask in pairs)
    except ValueError:
        return ()
    return lengths if all(lengths) else ()


def _apply_converter(key: ForeignKey, call: Sequence[str]) -> Keys:
    """Return what becomes of `key` after a converter; `call` is its name and its arguments.

    After a converter that no sticky rule can imitate, the key stays whole, and gets a note.
    """
    match call:
        case (name, *_) if _HASH_OR_ENCODING.match(name):
            # The mark says that a later pattern cannot be applied to the request itself.
            return [replace(key, is_altered=True)]
        case ("ipmask", *masks) if key == _CLIENT_ADDRESS and (prefixes := _prefix_lengths(masks)):
            return [replace(key, prefix_lengths=prefixes)]
        case _ if key.by == "source-ip":
            return [key.with_note(f"{NOT_STICKY}meshlb treats each address as one client")]
        case ("lower" | "upper",):
            return [key.ignoring_case()]
        case ("url_dec", *_) if key.by != "target":
            return [replace(key, is_decoded=True)]
        case ("host_only",):
            return [_apply_field(key, "field", 1, ":", 1)]  # This is the same as `field(1,:)`.
        case ("field" | "word" as kind, index, characters, *count) if _are_small_integers(
            index, *count
        ):
            return [_apply_field(key, kind, int(index), characters, int(count[0]) if count else 1)]
        case ("bytes", offset, *length) if _are_small_integers(offset, *length):
            quantifier = f"{{1,{length[0]}}}" if length else "*"
            return [_narrow_further(key, f".{{{offset}}}(.{quantifier})")]
        case ("ltrim" | "rtrim" as kind, characters):
            trimmed = f"[{re.escape(characters)}]*"
            return [
                _narrow_further(key, f"{trimmed}(.*)" if kind == "ltrim" else f"(.*?){trimmed}$")
            ]
        case ("regsub", pattern, new, *flags):
            return _apply_regsub(key, pattern, new, "".join(flags))
    return [key.with_note(WHOLE_VALUE_ADVICE)]


def _are_small_integers(*numbers: str) -> bool:
    return all(re.fullmatch(r"-?[0-9]{1,3}", each) for each in numbers)


def _narrow_further(key: ForeignKey, regex: str) -> ForeignKey:
    """Narrow `key` by a `regex` that matches from the beginning of its present value.

    If the key has a regular expression already, that works only if it ends with `(.*)`.
    """
    if key.regex and not key.regex.endswith("(.*)"):
        return key.with_note(WHOLE_VALUE_ADVICE)
    return key.narrowed_by_regex((key.regex.removesuffix("(.*)") or "^") + regex)


def _apply_field(key: ForeignKey, kind: str, index: int, delimiters: str, count: int) -> ForeignKey:
    """Narrow `key` as the converter `field` does, or `word`, which skips empty fields.

    `kind` is the converter's name. Any character of `delimiters` separates fields. `index` counts
    from 1, or from the end if it is negative. `count` fields are kept; 0 means all the rest. For
    example, `field(2,/)` gives `^[^/]*/([^/]+)`.
    """
    earlier_regex = _LAST_GROUP.fullmatch(key.regex or "^(.*)")
    # The key `target` is the path with its query, so other delimiters may be found in either.
    may_be_in_query = (
        key.by == "target" and (delimiters, index) != ("?", 1) and {*delimiters} - {*"/?"}
    )
    if earlier_regex is None or not (index and delimiters) or may_be_in_query:
        return key.with_note(WHOLE_VALUE_ADVICE)
    if key.by == "target" and delimiters == "?" and index != 1:
        return QUERY

    # Build the pieces of the regular expression. A field cannot contain a delimiter, nor a
    # character at which the key's earlier group ended.
    delimiter = re.escape(delimiters) if len(delimiters) == 1 else f"[{re.escape(delimiters)}]"
    field_char = f"[^{earlier_regex[2] or ''}{re.escape(delimiters)}]"
    padding = f"{delimiter}*"
    separator = f"{delimiter}+"
    one_field = f"{field_char}+"
    if kind == "field":  # Unlike words, fields may be empty.
        padding = ""
        separator = delimiter
        one_field = f"{field_char}*"
    repeats = f"{{0,{count - 1}}}" if count else "*"
    group = (
        f"({field_char}+)" if count == 1 else f"({one_field}(?:{separator}{one_field}){repeats})"
    )

    if index > 0:
        return key.narrowed_by_regex(
            earlier_regex[1] + padding + (one_field + separator) * (index - 1) + group
        )
    if key.regex:  # Counting from the end is supported only for the whole value.
        return key.with_note(WHOLE_VALUE_ADVICE)
    return key.narrowed_by_regex(group + (separator + one_field) * (-index - 1) + padding + "$")


def _apply_regsub(key: ForeignKey, pattern: str, replacement: str, flags: str) -> Keys:
    """Return the keys for a `regsub` that keeps one group, or cuts off the beginning or the end."""
    matches_start = pattern.startswith(("^", ".*"))
    matches_end = pattern.endswith(("$", ".*", ".*)", ".+)"))
    has_alternatives = "|" in re.sub(r"\([^()]*\)", "", pattern)
    case_flag = "i" if "i" in flags else ""
    if matches_start and matches_end and not has_alternatives:  # The whole value is replaced.
        return _keys_after_replace([key], ("(?i)" if case_flag else "") + pattern, replacement)

    # Otherwise the pattern has to match at exactly one end, and must not use groups.
    keeps_query = key.by == "target" and not matches_end
    if (
        matches_start == matches_end
        or has_alternatives
        or keeps_query
        or re.search(r"\\\d|\((?!\?)", replacement + pattern)
    ):
        return [key.with_note(WHOLE_VALUE_ADVICE)]
    removed = f"(?{case_flag}:{pattern.removeprefix('^')})"
    remainder = _narrow_further(key, f"{removed}?(.*)" if matches_start else f"(.*?){removed}?$")
    # With a single part, this only marks the key as altered if text was put in.
    return keys_of_concatenation([[remainder]], has_text=bool(replacement))
