"""Translates the `filters` of a rule into the options of routes. Must not know backends.

A field that the listener sets, such as `X-Real-IP`, can be replaced but not removed. A split whose
Services get different request fields is not compiled. With `CORS`, nodes answer all preflights, and
remove the pod's CORS fields.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import field
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from meshlb.config.schema.route import HeaderSettings, SplitHeaderSettings
from meshlb.config.values.kinds import OWN_HEADERS, HeaderFields
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.matches import Match, below
from meshlb.kubernetes.gateway.values import (
    UnsupportedError,
    accepted,
    fields_of,
    named_values,
    unexpected,
)
from meshlb.kubernetes.translation.objects import Options
from meshlb.model import PoolName
from meshlb.records import dataclass

CORS_AGE_S_MAX: Final = 365 * 86_400
"""The most that `cors.max_age` accepts. A longer one is shortened, as browsers do anyway."""

_ADDED_SET_COOKIE: Final = "cookie"
"""The key in the `headers` option that holds the value of a `Set-Cookie` to add to responses.

The schema refuses that field in `add_response`, so `_combined` puts it there after validation.
"""

_PORTS: Final = {"http": 80, "https": 443}
_NEVER_REMOVED: Final = OWN_HEADERS - {"cookie", "set-cookie"} | {"host"}

_is_host = re.compile(r"[a-z0-9.-]{1,253}").fullmatch
_placeholder = re.compile(r"\{[a-z_][a-z0-9_]*\}|\{\}").search


@dataclass(slots=True)
class Filters:
    """What the filters of a rule ask for.

    Attributes:
        options: the route options that depend neither on the match nor on the listener.
        redirect: its `requestRedirect`; None: backends answer.
        path: the new path for the redirect or the backends; None: it stays.
        replaces_prefix: `path` replaces only the prefix of the match, and has no final slash.
    """

    options: Options = field(default_factory=dict)
    redirect: Object | None = None
    path: str | None = None
    replaces_prefix: bool = False

    def routes(self, match: Match, scheme: str, port: int) -> Iterator[Options]:
        """Yield the routes for `match` at a listener, without their host and backends.

        Replacing the prefix `/old` with `/new` takes two routes. One rewrites `/old/*` to
        `/new/{1}`, where `{1}` stands for the text that `*` matched. The other rewrites exactly
        `/old` to `/new`.
        """
        places = [(match.place, self.path)]
        if self.replaces_prefix and match.prefix is not None:
            places = [(below(match.prefix), f"{self.path}/{{1}}")]
            if match.prefix:
                places.append(({"path": match.prefix, "exact": True}, self.path or "/"))
        for place, path in places:
            options = place | match.conditions | self.options
            if self.redirect is not None:
                site = _site_of(self.redirect, scheme, port)
                options["redirect"] = f"{site}{path}{{query}}" if path else site
            elif path:
                options["rewrite"] = path
            yield options


def filters_of(entries: list[Any], where: str, *, only_headers: bool) -> Filters:
    """Return the translation of all `entries`, or raise `UnsupportedError`."""
    filters = Filters()
    kinds = set[str]()
    known = [kind for kind in _READERS if not only_headers or kind.endswith("HeaderModifier")]
    for number, entry in enumerate(entries):
        here = f"{where}[{number}]"
        kind = entry.get("type") if isinstance(entry, dict) else None
        if kind is None or kind not in known:
            raise unexpected(here, f"a filter that meshlb has ({', '.join(known)})", kind)
        if kind in kinds or {*kinds, kind} >= {"RequestRedirect", "URLRewrite"}:
            advice = f"{kind} repeats or contradicts an earlier filter; remove one of them"
            raise UnsupportedError(here, advice, "IncompatibleFilters")
        kinds.add(kind)
        key, read = _READERS[kind]
        read(filters, fields_of(entry, here, type=str, **{key: dict}).get(key), f"{here}.{key}")
    return filters


def headers_of(of_rule: Options, by_pool: Mapping[PoolName, Options]) -> HeaderSettings:
    """Combine a rule's header edits with those of each of its backends, given in `by_pool`."""
    own = {pool: _combined(of_rule, each) for pool, each in by_pool.items()}
    if len(set(own.values())) < 2:
        return next(iter(own.values()), None) or _combined(of_rule)
    common = _combined(of_rule)
    return SplitHeaderSettings.model_construct(
        by_pool=tuple(own.items()),
        request_by_pool=any(key.endswith("_request") for e in by_pool.values() for key in e),
        **{key: getattr(common, key) for key in common.model_fields_set},
    )


def _combined(*levels: Options) -> HeaderSettings:
    """Merge header edits into one set that has the effect of applying `levels` in order."""
    merged: Options = {}
    for level in levels:
        in_schema = {key: each for key, each in level.items() if key != _ADDED_SET_COOKIE}
        validated = HeaderSettings.model_validate(in_schema)
        for side in ("request", "response"):
            merged |= _merged_side(side, merged, level, validated)
    return HeaderSettings.model_construct(**{key: each for key, each in merged.items() if each})


def _merged_side(side: str, earlier: Options, level: Options, validated: HeaderSettings) -> Options:
    """Return the edits of requests or of responses: the `earlier` ones, then those of `level`.

    If `level` sets or removes a field, earlier edits that set or add this field are dropped.
    """
    setting = f"set_{side}"
    adding = f"add_{side}"
    removing = f"remove_{side}"
    overridden = {name.lower() for key in (setting, removing) for name in level.get(key, ())}
    edits: Options = {removing: (*earlier.get(removing, ()), *getattr(validated, removing))}
    for key in (setting, adding):
        fields = [each for each in earlier.get(key, ()) if each[0].lower() not in overridden]
        if key == "add_response" and _ADDED_SET_COOKIE in level:
            fields.append(("Set-Cookie", level[_ADDED_SET_COOKIE]))
        edits[key] = HeaderFields((*fields, *getattr(validated, key)))
    return edits


def _add_headers(side: str, filters: Filters, raw: object, where: str) -> None:
    asked = fields_of(raw, where, set=list, add=list, remove=list)
    headers = filters.options.setdefault("headers", {})
    for action in ("set", "add"):
        here = f"{where}.{action}"
        option = f"{action}_{side}"
        for each in named_values(asked.get(action, []), here):
            name, value = each["name"], each["value"]
            if found := _placeholder(value):
                raise unexpected(here, "a value without placeholders", found[0])
            if option == "add_request" and name.lower() == "host":
                raise UnsupportedError(here, "a request has only one `Host`; use URLRewrite")
            if (option, name.lower()) == ("add_response", "set-cookie"):
                accepted(f"headers.{option}", {"value": value}, here)
                headers[_ADDED_SET_COOKIE] = value
            else:
                checked = accepted(f"headers.{option}", {name: value}, here)
                headers.setdefault(option, {}).update(checked)
    for name in asked.get("remove", ()):
        if accepted(f"headers.remove_{side}", name, f"{where}.remove").lower() in _NEVER_REMOVED:
            raise UnsupportedError(where, f"`{name}` is managed by the proxy and cannot be removed")
        headers.setdefault(f"remove_{side}", []).append(name)


def _add_redirect(filters: Filters, raw: object, where: str) -> None:
    asked = fields_of(raw, where, scheme=str, hostname=str, path=dict, port=int, statusCode=int)
    if asked.get("scheme", "http") not in _PORTS:
        raise unexpected(f"{where}.scheme", "http or https", asked["scheme"])
    if not 0 < asked.get("port", 80) < 1 << 16:
        raise unexpected(f"{where}.port", "a port from 1 to 65535", asked["port"])
    _add_url(filters, asked, where)
    status = accepted("redirect_status", asked.get("statusCode", 302), f"{where}.statusCode")
    filters.options |= {"redirect_status": status, "redirect_always": True}
    filters.redirect = asked


def _site_of(redirect: Object, scheme: str, port: int) -> str:
    """Return the beginning of the `Location`, for a listener with this scheme and port."""
    port = redirect.get("port") or _PORTS.get(redirect.get("scheme", ""), port)
    scheme = redirect.get("scheme", scheme)
    site = f"{scheme}://{redirect.get('hostname', '{host}')}"
    return site if port == _PORTS[scheme] else f"{site}:{port:d}"


def _add_rewrite(filters: Filters, raw: object, where: str) -> None:
    asked = fields_of(raw, where, hostname=str, path=dict)
    _add_url(filters, asked, where)
    if "hostname" in asked:
        headers = filters.options.setdefault("headers", {})
        headers.setdefault("set_request", {})["Host"] = asked["hostname"]


def _add_url(filters: Filters, asked: Object, where: str) -> None:
    """Check the host of a redirect or a rewrite, and add its path."""
    if "hostname" in asked and not _is_host(asked["hostname"]):
        raise unexpected(f"{where}.hostname", "a host name in lower case", asked["hostname"])
    if "path" not in asked:
        return
    where = f"{where}.path"
    kind = asked["path"].get("type")
    if kind not in ("ReplaceFullPath", "ReplacePrefixMatch"):
        raise unexpected(where, "ReplaceFullPath or ReplacePrefixMatch", kind)
    key = f"r{kind[1:]}"
    text = fields_of(asked["path"], where, type=str, **{key: str}).get(key)
    if text is None or not re.fullmatch(r"(?:/(?!/)[^?#]*)?", text):
        raise unexpected(f"{where}.{key}", "one `/` at the beginning, and no `?` or `#`", text)
    path = quote(text, safe="/%!$&'()*+,;=:@", errors="replace")
    filters.replaces_prefix = kind == "ReplacePrefixMatch"
    filters.path = path.rstrip("/") if filters.replaces_prefix else path or "/"
    accepted("rewrite", filters.path + "/{1}" * filters.replaces_prefix, where)


def _add_cors(filters: Filters, raw: object, where: str) -> None:
    lists = {
        "allowOrigins": "origins",
        "allowMethods": "methods",
        "allowHeaders": "headers",
        "exposeHeaders": "expose",
    }
    asked = fields_of(raw, where, allowCredentials=bool, maxAge=int, **dict.fromkeys(lists, list))
    credentials = asked.get("allowCredentials", False)
    age_s = asked.get("maxAge", 5)
    cors: Options = {option: asked.get(key, []) for key, option in lists.items()}
    # The Gateway API's `*` spans any number of labels, like meshlb's `**`: `https://*.example.com`
    # becomes `https://**.example.com`. A lone `*` stays, unless credentials are allowed: then
    # browsers require the response to name the origin, which a lone `**` does.
    cors["origins"] = [
        each.replace("*", "**") if credentials or each != "*" else each
        for each in map(str, cors["origins"])
    ]
    if credentials and "*" in cors["expose"]:
        advice = "browsers ignore `*` together with allowCredentials; name the headers"
        raise UnsupportedError(f"{where}.exposeHeaders", advice)
    for key, option in lists.items():
        for each in cors[option]:
            accepted(f"cors.{option}", each, f"{where}.{key}")
    cors["max_age"] = accepted("cors.max_age", f"{min(age_s, CORS_AGE_S_MAX)}s", f"{where}.maxAge")
    filters.options["cors"] = cors | {"credentials": credentials, "exclusive": True}


_READERS: Final[Mapping[str, tuple[str, Callable[[Filters, object, str], None]]]] = {
    "RequestHeaderModifier": ("requestHeaderModifier", partial(_add_headers, "request")),
    "ResponseHeaderModifier": ("responseHeaderModifier", partial(_add_headers, "response")),
    "RequestRedirect": ("requestRedirect", _add_redirect),
    "URLRewrite": ("urlRewrite", _add_rewrite),
    "CORS": ("cors", _add_cors),
}
"""The filters that meshlb has, each with the field for its settings."""
