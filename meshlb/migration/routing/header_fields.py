"""Converts other proxies' edits of header fields into the `headers` of a listener or route.

An action is a key of that `headers` table, such as `set_request` or `remove_response`. Where meshlb
cannot make the same edit, the functions here supply the advice for a note to the user.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from meshlb.core.protocols.http.placeholders import CLIENT, HOST, IN_FIELDS, REQUEST_ID
from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import substituted, variables_in
from meshlb.migration.draft import Options, is_valid_option
from meshlb.migration.routing.client_certificates import FIELD_BY_NGINX_VARIABLE

TRUSTED_PROXIES_ADVICE: Final = (
    "list the proxy in front in `trusted_proxies`, so that meshlb believes what it says about "
    "clients"
)
_ALLOWED_VALUES_ADVICE: Final = (
    f"a value can only have text, `{CLIENT}`, `{HOST}` and `{REQUEST_ID}`; "
)
UNSUPPORTED_VALUE_ADVICE: Final = f"{_ALLOWED_VALUES_ADVICE}left out"
FORGEABLE_HEADERS_ADVICE: Final = (
    "name each header in `remove_request`, or applications get what clients send there"
)
_RESPONSE_HEADERS_STAY_ADVICE: Final = "name each header in `remove_response`, or clients get them"
NGINX_SUCCESS_STATUSES: Final = "200 201 204 206 301 302 303 304 307 308"
"""Statuses for which nginx applies `expires`, and `add_header` without `always`."""

SET_BY_MESHLB: Final = frozenset(
    (
        "connection",
        "forwarded",
        "upgrade",
        "x-forwarded-for",
        "x-forwarded-host",
        "x-forwarded-proto",
    )
)
"""Request fields that meshlb sets itself."""

_SINGLE_HEADER_NAME: Final = re.compile(r"\w+(?:[.-]\w+)*", re.ASCII)
"""Matches a single header name; other characters, or a final `-`, are taken for a pattern."""

_STANDARD_CLIENT_HEADER: Final = re.compile(
    r"(?:accept|content|if|sec)-.+|accept|authorization|cache-control|cookie|date|destination|expect|"
    r"from|host|max-forwards|origin|pragma|range|referer|te|trailer|transfer-encoding|user-agent|"
    r"via"
)
"""Matches request fields that clients write for the application, and that no proxy adds."""

_SENT_ANYWAY: Final = {
    "connection": r".*",
    "content-length": r".*",
    "host": r"\$(?:http_)?host(?::\$(?!proxy_port)\w+)?",
    "transfer-encoding": r".*",
    "upgrade": r".*",
    "x-forwarded-for": r"\$(?:proxy_add_x_forwarded_for|remote_addr|realip_remote_addr)",
    "x-forwarded-host": r"\$(?:http_)?host(?::\$\w+)?",
    "x-forwarded-proto": r"\$scheme",
}
"""The fields that meshlb sends anyway, with patterns for the nginx values that need no edit."""

_VALUE_FROM_FRONT_PROXY: Final = re.compile(
    r"(?:\$\{?http_|hdr(?:_ip)?\()(?:x_scheme|cf_|x_real_ip|true_client|\w*forwarded)|forwarded",
    re.ASCII | re.IGNORECASE,
)
"""Finds nginx and HAProxy values that are read from a header of another proxy in front."""

_CLIENT_ADDRESS_FROM_FRONT_PROXY: Final = re.compile(
    r"(?:\$\{?http_|%\[(?:req\.)?f?hdr(?:_ip)?\()"
    r"(?:cf_connecting_ip|true_client_ip|x_(?:client_ip|forwarded_for|real_ip))(?:,_?\d+)?\W*",
    re.ASCII | re.IGNORECASE,
)
"""Matches an nginx or HAProxy value that is the client's address from a proxy in front."""

ACTION_BY_NGINX_DIRECTIVE: Final = {
    "proxy_set_header": "set_request",
    "grpc_set_header": "set_request",
    "more_set_input_headers": "set_request",
    "more_clear_input_headers": "remove_request",
    "add_header": "add_response",
    "more_set_headers": "set_response",
    "more_clear_headers": "remove_response",
    "proxy_hide_header": "remove_response",
    "grpc_hide_header": "remove_response",
}
_PLACEHOLDER_BY_VARIABLE: Final = {
    "remote_addr": CLIENT,
    "realip_remote_addr": CLIENT,
    "host": HOST,
    "http_host": HOST,
    "request_id": REQUEST_ID,
    "req_id": REQUEST_ID,
    **{variable: f"{{cert_{name}}}" for variable, name in FIELD_BY_NGINX_VARIABLE.items()},
}
"""The placeholder of meshlb, such as `{client}`, for each variable of nginx that has one."""

_is_relayed_by_own_name: Final = re.compile(
    r"content-type|x-forwarded-(?:port|prefix|protocol|scheme|ssl)"
).fullmatch
"""Matches the fields for which a variable of the same name, such as `$content_type`, stands for the
incoming value. With others, such as `Remote-User $remote_user`, nginx overwrites that value.
"""
has_placeholder: Final = re.compile(IN_FIELDS.pattern).search
"""Finds a placeholder, such as `{client}`, that meshlb would replace in the value of a field."""
_REMOVE_ACTION_BY_SET_ACTION: Final = {
    "set_request": "remove_request",
    "set_response": "remove_response",
}


def edit(options: Options, action: str, name: str, value: str = "") -> bool:
    """Set, add or remove a field in the `headers` of a listener's or a route's `options`.

    `action` is a key of `headers`. Returns False if meshlb cannot do it, for example because `name`
    is a pattern for several fields. An edit that is skipped on purpose returns True.
    """
    if not _SINGLE_HEADER_NAME.fullmatch(name):
        return False
    if action.endswith("_response") and name.lower() == "alt-svc" and "h3" in value:
        return True  # It would announce HTTP/3, which meshlb does not serve.
    is_add_action = action in ("add_request", "add_response")
    if is_add_action and not value:
        return True  # There is nothing to add.
    if replaces_values(action, name):
        action = "set_request"
    is_set_action = action in _REMOVE_ACTION_BY_SET_ACTION
    if is_set_action and not value:
        # nginx removes a field by setting it to an empty value.
        return edit(options, _REMOVE_ACTION_BY_SET_ACTION[action], name)
    if (action, name.lower()) == ("remove_request", "host"):
        return False  # HTTP/1.1 requires the header.
    option_value: Any = {name: value} if is_set_action or is_add_action else name
    if not is_valid_option(f"listener.*.headers.{action}", option_value):
        return False
    # Fields to remove are kept in a dict too, with empty values.
    fields = options.setdefault("headers", {}).setdefault(action, {})
    name = next((spelling for spelling in fields if spelling.lower() == name.lower()), name)
    # Several fields with one name are equivalent to one comma-separated list (RFC 9110 5.3).
    appends = is_add_action and name in fields
    fields[name] = f"{fields[name]}, {value}" if appends else value
    return True


def replaces_values(action: str, name: str) -> bool:
    """Return whether `edit` sets a header that the old proxy added.

    Clients must not add values of their own to what the proxy says.
    """
    return action == "add_request" and not _STANDARD_CLIENT_HEADER.fullmatch(name.lower())


def handle_unsupported_value(options: Options, name: str, value: str) -> str:
    """Handle a request field that the old proxy set to a `value` that meshlb cannot produce.

    The old proxy overwrote what the client sent, so the field is removed, or set to the client's
    address if that was meant. Standard headers and those that meshlb sets itself stay, as any value
    is better than none.

    Returns:
        The advice for a note.
    """
    if name.lower() in SET_BY_MESHLB:
        return TRUSTED_PROXIES_ADVICE
    if _STANDARD_CLIENT_HEADER.fullmatch(name.lower()):
        return f"{_ALLOWED_VALUES_ADVICE}applications get the header as clients send it"
    value = value.replace("-", "_")  # The patterns spell header names as nginx's variables do.
    if _CLIENT_ADDRESS_FROM_FRONT_PROXY.fullmatch(value):
        edit(options, "set_request", name, CLIENT)
        return TRUSTED_PROXIES_ADVICE
    edit(options, "remove_request", name)
    return (
        TRUSTED_PROXIES_ADVICE
        if _VALUE_FROM_FRONT_PROXY.search(value)
        else f"{_ALLOWED_VALUES_ADVICE}applications do not get this header"
    )


def removal_advice(action: str, name: str) -> str:
    """Return the advice if `edit` cannot remove a field, usually because the name is a pattern."""
    if name.lower() == "host":
        return "HTTP/1.1 requires the header, so applications get it as clients send it"
    return (
        FORGEABLE_HEADERS_ADVICE if action.endswith("_request") else _RESPONSE_HEADERS_STAY_ADVICE
    )


def edit_on_status(options: Options, statuses: str, action: str, name: str, value: str) -> bool:
    """Set or add a field in responses with certain statuses; return False if meshlb cannot.

    `statuses` is a list with spaces, such as `200 301` or `5xx`.
    """
    action = {"set_response": "set_on_status", "add_response": "add_on_status"}.get(action, "")
    if not (
        action
        and value
        and is_valid_option(f"listener.*.headers.{action}", {statuses: {name: value}})
    ):
        return False
    headers = options.setdefault("headers", {})
    fields = headers.setdefault(action, {}).setdefault(statuses, {})
    appends = action == "add_on_status" and name in fields
    fields[name] = f"{fields[name]}, {value}" if appends else value
    return True


def apply_nginx_directive(
    options: Options, directive: Directive, variables: Mapping[str, str] | None = None
) -> str:
    """Apply one of the directives in `ACTION_BY_NGINX_DIRECTIVE` to the `headers` of `options`.

    `variables` has the values of further nginx variables by their names, without `$`. Returns the
    advice for a note if meshlb cannot do the same, otherwise an empty text.
    """
    action = ACTION_BY_NGINX_DIRECTIVE[directive.name]
    # Most directives have the form `add_header NAME VALUE`. Those of the headers-more module take
    # any number of "Name: value" words.
    fields = [(word, "".join(directive.words[1:2])) for word in directive.words[:1]]
    if directive.name.startswith("more_"):
        fields = [
            (name, value.strip())
            for name, _, value in (word.partition(":") for word in directive.words)
        ]

    variables = {**_PLACEHOLDER_BY_VARIABLE, **(variables or {})}
    advice_by_field = [_edit_field(options, action, *field, variables) for field in fields]
    return next(filter(None, advice_by_field), "")


def _edit_field(
    options: Options, action: str, name: str, value: str, variables: Mapping[str, str]
) -> str:
    """Apply nginx's edit of one field; return the advice for a note, or "" if none is needed."""
    lower_name = name.lower()
    value = substituted(value, {})
    if has_placeholder(value.replace("${", "$")):
        # nginx sends a text such as `{client}` as it is; meshlb would replace it.
        if action == "set_request":
            return handle_unsupported_value(options, name, value)
        return UNSUPPORTED_VALUE_ADVICE
    if action == "set_request":
        # The default, `(?!)`, matches nothing.
        if re.fullmatch(_SENT_ANYWAY.get(lower_name, r"(?!)"), value):
            return ""
        # A field that is set to its own value, as in `X-Id $http_x_id`, needs no edit. But meshlb
        # believes incoming `X-Forwarded-*` fields only from trusted proxies.
        variable = lower_name.replace("-", "_")
        if value == f"$http_{variable}" or (
            value == f"${variable}" and _is_relayed_by_own_name(lower_name)
        ):
            return TRUSTED_PROXIES_ADVICE if lower_name.startswith("x-forwarded-") else ""

    # Unknown variables keep their `$`.
    known = substituted(value, variables)
    if not variables_in(known) and edit(options, action, name, known):
        return ""
    if variables_in(value) and action == "set_request":
        return handle_unsupported_value(options, name, value)
    return UNSUPPORTED_VALUE_ADVICE if value else removal_advice(action, name)


def merge(options: Options, headers: Options) -> None:
    """Merge the table `headers` into that of `options`, whose own values take precedence."""
    if not headers:
        return
    own_headers = options.setdefault("headers", {})
    for action, fields in headers.items():
        own_fields = own_headers.get(action, {})
        merged = (
            {**own_fields, **fields} if action.startswith("remove") else {**fields, **own_fields}
        )
        if action.endswith("_on_status"):  # These have a table of fields for each set of statuses.
            merged = {
                statuses: {**fields.get(statuses, {}), **own_fields.get(statuses, {})}
                for statuses in merged
            }
        own_headers[action] = merged
