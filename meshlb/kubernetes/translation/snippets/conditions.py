"""Translates the tests of `if` and `location` into the conditions of routes."""

import re
from typing import Final

from meshlb.config.schema import RouteSettings
from meshlb.core.expressions import expression_of
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import sole_variable
from meshlb.kubernetes.translation.locations import has_outer_alternative
from meshlb.kubernetes.translation.objects import Options, schema_error
from meshlb.kubernetes.translation.snippets.directives import UnsupportedError

PATH_OPTIONS: Final = frozenset(("path", "path_regex", "exact"))

_OTHER_SCHEME: Final = {"http": "https", "https": "http"}
_TESTS_ADVICE: Final = (
    "expected a comparison of $host, $scheme, $request_method, $uri or a header, or of the literal"
    " start of $request_uri"
)

_is_plain_path = re.compile(r"/[\w.~/-]*", re.ASCII).fullmatch
_is_plain_host = re.compile(r"(?=.{1,253}$)[a-z0-9_-]+(?:\.[a-z0-9_-]+)*").fullmatch
_is_literal_start = re.compile(r"\^/(?:[\w/|()-]|\\[./-])*(?:\.\*|\(\.\*\))?", re.ASCII).fullmatch
"""Matches the expressions for `$request_uri` that cannot reach into its query."""
_is_method = re.compile(r"[A-Z]{1,32}").fullmatch
_method_list = re.compile(r"\^\(([A-Z]{1,32}(?:\|[A-Z]{1,32})*)\)\$").fullmatch
_is_cache_hint = re.compile(
    r"expires (?:max|[1-9]\w*)|add_header Cache-Control (?:public|immutable|max-age=[1-9]\d*|[, ])+"
).fullmatch


def both(first: Options, second: Options) -> Options | None:
    """Return the route `first`, limited to the conditions `second`; None if no request meets them.

    A path in `second` goes into `also` if `first` has its own, to whose groups it may refer.
    """
    if len({each["scheme"] for each in (first, second) if "scheme" in each}) > 1:
        return None
    path = {key: second[key] for key in second if key in PATH_OPTIONS}
    if path and not PATH_OPTIONS.isdisjoint(first):
        second = {key: second[key] for key in second if key not in path}
        if not path.items() <= first.items():
            second["also"] = [*second.get("also", ()), path]
    lists = {key: [*first[key], *second[key]] for key in {"also", "unless"} & {*first} & {*second}}
    return {**second, **first, **lists}


def regex_of(directive: Directive, text: str, *, ignores_case: bool = False) -> str:
    """Return an expression of a directive for a route, or raise `UnsupportedError`."""
    regex = f"(?i){text}" if ignores_case else text
    if not text:
        raise UnsupportedError(directive, "expected a regular expression")
    # nginx has decoded the path, whereas routes keep `%2F`.
    if "%" in text or schema_error(RouteSettings, "path_regex", regex):
        raise UnsupportedError(directive, "expected an expression of RE2, without `%`")
    return regex


def location_match(location: Directive) -> Options:
    """Return the route options that match the paths of a `location`."""
    match location.words:
        case ("~" | "~*" as modifier, text):
            return {"path_regex": regex_of(location, text, ignores_case=modifier == "~*")}
        case ("=", path):
            return _path_match(location, path, is_exact=True)
        case (path,) | ("^~", path):
            return _path_match(location, path, is_exact=False)
    raise UnsupportedError(location, "expected a path, after one of `=`, `^~`, `~` and `~*` or not")


def _path_match(directive: Directive, path: str, *, is_exact: bool) -> Options:
    is_normal = not re.search(r"//|/\.\.?(?:/|$)", path)
    if not (_is_plain_path(path) and is_normal) or schema_error(RouteSettings, "path", f"{path}*"):
        raise UnsupportedError(directive, "expected a path of letters, digits and `_.~/-`")
    return {"path": path, "exact": True} if is_exact else {"path": f"{path}*"}


def if_condition(block: Directive) -> Options:
    """Return the conditions of an `if`, as `also`, `unless` or `scheme`."""
    words = list(block.words)
    if not (words and words[0].startswith("(") and words[-1].endswith(")")):
        raise UnsupportedError(block, _TESTS_ADVICE)
    # Each parenthesis is a word of its own, or a part of the word next to it.
    words[:1] = filter(None, [words[0].removeprefix("(")])
    words[-1:] = filter(None, [words[-1].removesuffix(")")])
    match words:
        case [subject, "=" | "!=" | "~" | "~*" | "!~" | "!~*" as written, value]:
            variable = sole_variable(subject)
        case _:
            raise UnsupportedError(block, _TESTS_ADVICE)

    is_negated = written.startswith("!")
    operator = written.removeprefix("!")
    if operator == "=" and "$" in value:
        raise UnsupportedError(block, "expected a value without variables")
    if (variable, operator) == ("scheme", "=") and value in _OTHER_SCHEME:
        return {"scheme": _OTHER_SCHEME[value] if is_negated else value}
    if variable.startswith("http_") and (operator, value) == ("=", ""):
        # A header that is missing is empty too.
        operator, value, is_negated = "~", ".", not is_negated

    test = _test_of(block, variable, operator, value)
    if test is None:
        raise UnsupportedError(block, _TESTS_ADVICE)
    return {"unless" if is_negated else "also": [test]}


def _test_of(block: Directive, variable: str, operator: str, value: str) -> Options | None:
    """Return the entry of `also` for a comparison; None if there is no exact one."""
    if operator == "=":
        if variable == "uri":
            return _path_match(block, value, is_exact=True)
        if variable == "host" and _is_plain_host(value):
            return {"host": value}
        if variable == "request_method" and _is_method(value):
            return {"method": [value]}
        regex = f"^{re.escape(value)}$"
    else:
        regex = regex_of(block, value, ignores_case=operator == "~*")
        if variable == "uri" or (variable == "request_uri" and _path_suffices(block, value)):
            return {"path_regex": regex}
        # `$host` is in lower case, and `host_regex` ignores case.
        if variable == "host" and (operator == "~*" or value == value.lower()):
            return {"host_regex": value}
        if variable == "request_method" and (methods := _method_list(value)):
            return {"method": methods[1].split("|")}
    # A route's expression never matches a header that is missing.
    if variable.startswith("http_"):
        name = variable.removeprefix("http_").replace("_", "-")
        is_valid = not schema_error(RouteSettings, "header_regex", {name: regex})
        if is_valid and not expression_of(regex).matches(b""):
            return {"header_regex": {name: regex}}
    return None


def _path_suffices(block: Directive, regex: str) -> bool:
    """Return whether an `if` for `$request_uri` may test the path, without the query."""
    if _is_literal_start(regex) and not has_outer_alternative(regex):
        return True
    # A response that lacks the permission to cache it harms nobody.
    is_positive = not any(word.startswith("!~") for word in block.words)
    return (
        is_positive
        and "$" not in regex
        and all(_is_cache_hint(directive.text) for directive in block.block or ())
    )
