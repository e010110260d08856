"""Translates the `filters` of a Gateway API rule into the options of meshlb's routes.

This module must not depend on how backends are resolved.

A header that meshlb's listener sets, such as `X-Real-IP`, can be replaced but not removed. If the
Services of a weighted split get different request headers, the C fast path does not serve that
route. With the filter `CORS`, meshlb answers all preflight requests itself, and removes the CORS
headers from the pod's responses.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import field
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from meshlb.config.schema.route import HeaderSettings, SplitHeaderSettings
from meshlb.config.values.kinds import PROXY_MANAGED_HEADERS, HeaderFields
from meshlb.kubernetes.api import Object
from meshlb.kubernetes.gateway.matches import Match, match_below
from meshlb.kubernetes.gateway.values import (
    UnsupportedError,
    name_value_entries,
    unexpected_value,
    validate_fields,
    validate_option,
)
from meshlb.kubernetes.translation.objects import Options
from meshlb.model import PoolName
from meshlb.records import dataclass

CORS_AGE_S_MAX: Final = 365 * 86_400
"""The largest `cors.max_age` that meshlb accepts. A longer one is capped, as browsers do anyway."""

_ADDED_SET_COOKIE: Final = "cookie"
"""The key in the `headers` option that holds the value of a `Set-Cookie` to add to responses.

The schema refuses that field in `add_response`, so `_merge_header_edits` puts it there after
validation.
"""

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_NEVER_REMOVED: Final = PROXY_MANAGED_HEADERS - {"cookie", "set-cookie"} | {"host"}
"""The headers that a filter may not remove, in lower case."""

_is_host = re.compile(r"[a-z0-9.-]{1,253}").fullmatch
_find_placeholder = re.compile(r"\{[a-z_][a-z0-9_]*\}|\{\}").search


@dataclass(slots=True)
class Filters:
    """The translation of a rule's filters.

    Attributes:
        options: the route options that depend neither on the match nor on the listener.
        redirect: the rule's `requestRedirect`; None if requests go to backends.
        path: the new path for the redirect or the backends; None if the path is not changed.
        replaces_prefix: whether `path` replaces only the prefix of the match. It then has no
            trailing slash.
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
        # Each variant is (the options that match the path, the new path).
        variants = [(match.path_options, self.path)]
        if self.replaces_prefix and match.prefix is not None:
            variants = [(match_below(match.prefix), f"{self.path}/{{1}}")]
            if match.prefix:  # The prefix `/` is "" here, and `/*` covers all of its paths.
                variants.append(({"path": match.prefix, "exact": True}, self.path or "/"))

        for path_options, new_path in variants:
            options = path_options | match.conditions | self.options
            if self.redirect is not None:
                origin = _redirect_origin(self.redirect, scheme, port)
                options["redirect"] = f"{origin}{new_path}{{query}}" if new_path else origin
            elif new_path:
                options["rewrite"] = new_path
            yield options


def translate_filters(entries: list[Any], field_path: str, *, only_headers: bool) -> Filters:
    """Translate the `entries` of a `filters` list, or raise `UnsupportedError`.

    With `only_headers`, only the filters that modify headers are allowed.
    """
    filters = Filters()
    seen_types = set[str]()
    supported = [
        filter_type
        for filter_type in _FILTER_TYPES
        if not only_headers or filter_type.endswith("HeaderModifier")
    ]
    for index, entry in enumerate(entries):
        entry_path = f"{field_path}[{index}]"
        filter_type = entry.get("type") if isinstance(entry, dict) else None
        if filter_type is None or filter_type not in supported:
            raise unexpected_value(
                entry_path, f"a filter that meshlb has ({', '.join(supported)})", filter_type
            )
        incompatible_types = {"RequestRedirect", "URLRewrite"}
        if filter_type in seen_types or {*seen_types, filter_type} >= incompatible_types:
            advice = f"{filter_type} repeats or contradicts an earlier filter; remove one of them"
            raise UnsupportedError(entry_path, advice, "IncompatibleFilters")
        seen_types.add(filter_type)

        settings_key, add_filter = _FILTER_TYPES[filter_type]
        settings = validate_fields(entry, entry_path, type=str, **{settings_key: dict}).get(
            settings_key
        )
        add_filter(filters, settings, f"{entry_path}.{settings_key}")
    return filters


def combine_header_edits(
    rule_edits: Options, edits_by_pool: Mapping[PoolName, Options]
) -> HeaderSettings:
    """Combine a rule's header edits with those of each of its backends."""
    combined = {
        pool: _merge_header_edits(rule_edits, edits) for pool, edits in edits_by_pool.items()
    }
    if len(set(combined.values())) < 2:  # The edits do not depend on the chosen backend.
        return next(iter(combined.values()), None) or _merge_header_edits(rule_edits)

    common = _merge_header_edits(rule_edits)
    return SplitHeaderSettings.model_construct(
        by_pool=tuple(combined.items()),
        request_by_pool=any(
            key.endswith("_request") for edits in edits_by_pool.values() for key in edits
        ),
        **{key: getattr(common, key) for key in common.model_fields_set},
    )


def _merge_header_edits(*levels: Options) -> HeaderSettings:
    """Merge header edits into one set that has the effect of applying `levels` in order.

    Each level is a `headers` option: that of a rule, or that of one of its backends.
    """
    merged: Options = {}
    for level in levels:
        in_schema = {key: value for key, value in level.items() if key != _ADDED_SET_COOKIE}
        validated = HeaderSettings.model_validate(in_schema)
        for direction in ("request", "response"):
            merged |= _merge_direction(direction, merged, level, validated)
    return HeaderSettings.model_construct(**{key: value for key, value in merged.items() if value})


def _merge_direction(
    direction: str, earlier: Options, level: Options, validated: HeaderSettings
) -> Options:
    """Merge the header edits of `level` into the `earlier` ones, for one direction.

    If `level` sets or removes a header, earlier edits that set or add this header are dropped.

    Args:
        direction: "request" or "response".
        validated: `level` as the schema has parsed it, without an added `Set-Cookie`.
    """
    set_key = f"set_{direction}"
    add_key = f"add_{direction}"
    remove_key = f"remove_{direction}"
    overridden = {name.lower() for key in (set_key, remove_key) for name in level.get(key, ())}
    edits: Options = {remove_key: (*earlier.get(remove_key, ()), *getattr(validated, remove_key))}
    for key in (set_key, add_key):
        headers = [header for header in earlier.get(key, ()) if header[0].lower() not in overridden]
        if key == "add_response" and _ADDED_SET_COOKIE in level:
            headers.append(("Set-Cookie", level[_ADDED_SET_COOKIE]))
        edits[key] = HeaderFields((*headers, *getattr(validated, key)))
    return edits


def _add_headers(direction: str, filters: Filters, raw: object, field_path: str) -> None:
    """Add a header modifier to `filters`; `direction` is "request" or "response"."""
    modifier = validate_fields(raw, field_path, set=list, add=list, remove=list)
    headers = filters.options.setdefault("headers", {})
    for action in ("set", "add"):
        action_path = f"{field_path}.{action}"
        option = f"{action}_{direction}"
        for entry in name_value_entries(modifier.get(action, []), action_path):
            name, value = entry["name"], entry["value"]
            # meshlb would expand a text such as `{host}`, which the Gateway API means literally.
            if placeholder := _find_placeholder(value):
                raise unexpected_value(action_path, "a value without placeholders", placeholder[0])
            if option == "add_request" and name.lower() == "host":
                raise UnsupportedError(action_path, "a request has only one `Host`; use URLRewrite")
            if (option, name.lower()) == ("add_response", "set-cookie"):
                # The schema refuses this header's name, so check the value under a dummy name.
                validate_option(f"headers.{option}", {"value": value}, action_path)
                headers[_ADDED_SET_COOKIE] = value
            else:
                checked = validate_option(f"headers.{option}", {name: value}, action_path)
                headers.setdefault(option, {}).update(checked)

    for name in modifier.get("remove", ()):
        checked_name = validate_option(f"headers.remove_{direction}", name, f"{field_path}.remove")
        if checked_name.lower() in _NEVER_REMOVED:
            raise UnsupportedError(
                field_path, f"`{name}` is managed by the proxy and cannot be removed"
            )
        headers.setdefault(f"remove_{direction}", []).append(name)


def _add_redirect(filters: Filters, raw: object, field_path: str) -> None:
    redirect = validate_fields(
        raw, field_path, scheme=str, hostname=str, path=dict, port=int, statusCode=int
    )
    if redirect.get("scheme", "http") not in _DEFAULT_PORTS:
        raise unexpected_value(f"{field_path}.scheme", "http or https", redirect["scheme"])
    if not 0 < redirect.get("port", 80) < 1 << 16:
        raise unexpected_value(f"{field_path}.port", "a port from 1 to 65535", redirect["port"])
    _add_host_and_path(filters, redirect, field_path)
    status = validate_option(
        "redirect_status", redirect.get("statusCode", 302), f"{field_path}.statusCode"
    )
    # The Gateway API redirects even a request that is already at the target.
    filters.options |= {"redirect_status": status, "redirect_always": True}
    filters.redirect = redirect


def _redirect_origin(redirect: Object, scheme: str, port: int) -> str:
    """Return the scheme, host and port of a redirect's `Location`, given those of the listener."""
    # Without a port of its own, a redirect that names a scheme uses that scheme's default port.
    port = redirect.get("port") or _DEFAULT_PORTS.get(redirect.get("scheme", ""), port)
    scheme = redirect.get("scheme", scheme)
    origin = f"{scheme}://{redirect.get('hostname', '{host}')}"
    return origin if port == _DEFAULT_PORTS[scheme] else f"{origin}:{port:d}"


def _add_rewrite(filters: Filters, raw: object, field_path: str) -> None:
    rewrite = validate_fields(raw, field_path, hostname=str, path=dict)
    _add_host_and_path(filters, rewrite, field_path)
    if "hostname" in rewrite:
        headers = filters.options.setdefault("headers", {})
        headers.setdefault("set_request", {})["Host"] = rewrite["hostname"]


def _add_host_and_path(filters: Filters, settings: Object, field_path: str) -> None:
    """Validate the `hostname` of a redirect or a rewrite, and store its new path in `filters`."""
    if "hostname" in settings and not _is_host(settings["hostname"]):
        raise unexpected_value(
            f"{field_path}.hostname", "a host name in lower case", settings["hostname"]
        )
    if "path" not in settings:
        return

    field_path = f"{field_path}.path"
    modifier_type = settings["path"].get("type")
    if modifier_type not in ("ReplaceFullPath", "ReplacePrefixMatch"):
        raise unexpected_value(field_path, "ReplaceFullPath or ReplacePrefixMatch", modifier_type)
    key = f"r{modifier_type[1:]}"  # The value is in `replaceFullPath` or `replacePrefixMatch`.
    text = validate_fields(settings["path"], field_path, type=str, **{key: str}).get(key)
    if text is None or not re.fullmatch(r"(?:/(?!/)[^?#]*)?", text):
        raise unexpected_value(
            f"{field_path}.{key}", "one `/` at the beginning, and no `?` or `#`", text
        )

    path = quote(text, safe="/%!$&'()*+,;=:@", errors="replace")
    filters.replaces_prefix = modifier_type == "ReplacePrefixMatch"
    filters.path = path.rstrip("/") if filters.replaces_prefix else path or "/"
    # Validate the path in the form that `Filters.routes` will give it.
    suffix = "/{1}" if filters.replaces_prefix else ""
    validate_option("rewrite", filters.path + suffix, field_path)


def _add_cors(filters: Filters, raw: object, field_path: str) -> None:
    list_options = {
        "allowOrigins": "origins",
        "allowMethods": "methods",
        "allowHeaders": "headers",
        "exposeHeaders": "expose",
    }
    settings = validate_fields(
        raw, field_path, allowCredentials=bool, maxAge=int, **dict.fromkeys(list_options, list)
    )
    allows_credentials = settings.get("allowCredentials", False)
    max_age_s = settings.get("maxAge", 5)  # This is the Gateway API's default.
    cors: Options = {option: settings.get(key, []) for key, option in list_options.items()}
    # The Gateway API's `*` spans any number of labels, like meshlb's `**`: `https://*.example.com`
    # becomes `https://**.example.com`. A lone `*` stays, unless credentials are allowed: then
    # browsers require the response to name the origin, which a lone `**` does.
    cors["origins"] = [
        origin.replace("*", "**") if allows_credentials or origin != "*" else origin
        for origin in map(str, cors["origins"])
    ]
    if allows_credentials and "*" in cors["expose"]:
        advice = "browsers ignore `*` together with allowCredentials; name the headers"
        raise UnsupportedError(f"{field_path}.exposeHeaders", advice)

    for key, option in list_options.items():
        for entry in cors[option]:
            validate_option(f"cors.{option}", entry, f"{field_path}.{key}")
    cors["max_age"] = validate_option(
        "cors.max_age", f"{min(max_age_s, CORS_AGE_S_MAX)}s", f"{field_path}.maxAge"
    )
    # With `exclusive`, the pods cannot allow more than this filter does.
    filters.options["cors"] = cors | {"credentials": allows_credentials, "exclusive": True}


_FILTER_TYPES: Final[Mapping[str, tuple[str, Callable[[Filters, object, str], None]]]] = {
    "RequestHeaderModifier": ("requestHeaderModifier", partial(_add_headers, "request")),
    "ResponseHeaderModifier": ("responseHeaderModifier", partial(_add_headers, "response")),
    "RequestRedirect": ("requestRedirect", _add_redirect),
    "URLRewrite": ("urlRewrite", _add_rewrite),
    "CORS": ("cors", _add_cors),
}
"""Maps each supported filter type to (the field with its settings, its translating function)."""
