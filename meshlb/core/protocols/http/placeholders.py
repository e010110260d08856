"""Fills in placeholders such as `{client}` in strings from the configuration.

Header values, error pages, redirects such as `https://{host}/new/{1}{query}`, and login URLs each
have a table of placeholders. In a URL, a value is escaped according to where it stands. The
configuration schema and the importer of other proxies' configurations use the same tables, so they
accept no placeholder that has no value.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import quote, unquote_to_bytes

from meshlb.core.protocols.tls.client_identity import ClientIdentity, identity_of
from meshlb.records import dataclass

CLIENT: Final = "{client}"
HOST: Final = "{host}"
QUERY: Final = "{query}"
REQUEST_ID: Final = "{request_id}"
TARGET: Final = "{target}"
USER: Final = "{user}"

CERTIFICATE_PLACEHOLDERS: Final = {
    f"{{cert_{name}}}": index for index, name in enumerate(ClientIdentity._fields)
}
"""The placeholders such as `{cert_subject}`, each with its index in `ClientIdentity`."""

CERT_VERIFY: Final = "{cert_verify}"
"""The only certificate placeholder that has a value (`NONE`) without a certificate."""

find_certificate_placeholder: Final = re.compile(
    "|".join(map(re.escape, CERTIFICATE_PLACEHOLDERS))
).search
"""Finds a certificate placeholder in a text."""


class Placeholders[Source]:
    """A table of the placeholders that one kind of string may contain.

    Attributes:
        values: for each placeholder, with its braces, the function that returns its value.
        pattern: a regular expression that matches any of the placeholders.
    """

    def __init__(self, values: Mapping[str, Callable[[Source], bytes]]) -> None:
        self.values = values
        self.pattern = "|".join(map(re.escape, values))
        self._replace = re.compile(self.pattern.encode()).sub

    def fill(self, text: bytes, source: Source, escape: Callable[[bytes], bytes] = bytes) -> bytes:
        """Return `text` with its placeholders replaced by their escaped values.

        By default nothing is escaped. A value that looks like a placeholder is not expanded again.
        """
        return self._replace(lambda match: escape(self.values[match[0].decode()](source)), text)


@dataclass(frozen=True, slots=True)
class RequestVariables:
    """The placeholder values of one request, and the headers that its login service adds.

    A login service is an external server that authorises each request, as with nginx's
    `auth_request`.

    Attributes:
        client, host, request_id, user: the values of the placeholders with these names. `client` is
            an address; it may be of a subclass of bytes that also carries the client's certificate.
        request_lines: header lines that the login adds to the request, each with its CRLF.
        service_fields: the `hyphenated` names in the service's response, which the client's
            request loses.
        response_lines: header lines that the login adds to the response.
        adds_to_errors: whether `response_lines` are also added if the status is 400 or higher.
    """

    client: bytes
    host: bytes
    request_id: bytes
    user: bytes = b""
    request_lines: bytes = b""
    service_fields: frozenset[bytes] = frozenset()
    response_lines: bytes = b""
    adds_to_errors: bool = True

    def lines_for(self, status: int) -> bytes:
        """Return the lines that the login adds to a response with this status."""
        return self.response_lines if self.adds_to_errors or status < 400 else b""


NO_VARIABLES: Final = RequestVariables(b"", b"", b"")


def _certificate_getter(index: int) -> Callable[[RequestVariables], bytes]:
    return lambda request: identity_of(request.client)[index]


IN_FIELDS: Final = Placeholders[RequestVariables](
    {
        CLIENT: lambda request: request.client,
        HOST: lambda request: request.host,
        REQUEST_ID: lambda request: request.request_id,
        USER: lambda request: request.user,
        **{name: _certificate_getter(index) for name, index in CERTIFICATE_PLACEHOLDERS.items()},
    }
)
"""The placeholders in the values of header fields."""


class ErrorPageValues(NamedTuple):
    """The values that an error page may show."""

    status: int
    request_id: bytes


ERROR_PAGE_PLACEHOLDERS: Final = Placeholders[ErrorPageValues](
    {
        "{status}": lambda error: b"%d" % error.status,
        "{reason}": lambda error: HTTPStatus(error.status).phrase.encode(),
        REQUEST_ID: lambda error: error.request_id,
    }
)
"""The placeholders in error pages."""


class UrlParts(NamedTuple):
    """The parts of the requested URL."""

    host: bytes
    query: bytes
    """The query with its `?`; empty if there is none."""
    captures: Sequence[bytes]
    """The text that each `*` of the route's path has matched."""


def _capture_getter(index: int) -> Callable[[UrlParts], bytes]:
    """Return a function that gets the text which the `*` with this index has matched."""
    return lambda url: url.captures[index] if index < len(url.captures) else b""


URL_PLACEHOLDERS: Final = Placeholders[UrlParts](
    {
        HOST: lambda url: url.host,
        QUERY: lambda url: url.query,
        **{f"{{{number}}}": _capture_getter(number - 1) for number in range(1, 10)},
    }
)
"""The placeholders in the options `redirect` and `rewrite`. `{1}` to `{9}` are the texts that the
stars of the route's path have matched. The schema says where each placeholder may stand.
"""

_unsafe_in_parameter = re.compile(rb"%(?![0-9A-Fa-f]{2})|[^\w.~%/:@,-]")
_has_parameters = re.compile(r"\?|#.*=").search
"""Finds the start of parameters in a URL: a query, or a fragment with a `=`."""
_split_url = re.compile(r"(?s)(.*?)(#(?![/!]).*)?").fullmatch
"""Splits off the fragment of a URL. A fragment that begins with `#/` or `#!` is not split off: it
is the path of a single-page application, and the query belongs after it.
"""


def escape_for_query(part: bytes) -> bytes:
    """Escape a part of a path for use in a query, where `&` and `+` have a meaning."""
    return _unsafe_in_parameter.sub(lambda match: b"%%%02X" % match[0][0], part)


def _as_further_parameters(query: bytes) -> bytes:
    """Return `query` with `&` in place of its `?`, for a URL that already has a query."""
    return b"&" + query[1:] if query[1:] else b""


class UrlPlaceholder(NamedTuple):
    """A placeholder in a URL, with the `escape` function that its position needs, if any."""

    name: str
    escape: Callable[[bytes], bytes] | None

    def value(self, url: UrlParts) -> bytes:
        """Return the escaped value of the placeholder for the requested `url`."""
        value = URL_PLACEHOLDERS.values[self.name](url)
        return value if self.escape is None else self.escape(value)


def redirect_parts(redirect: str) -> tuple[bytes | UrlPlaceholder, ...]:
    """Split the URL of a `redirect` option into its literal texts and its placeholders."""
    if redirect.endswith(QUERY) and (url := _split_url(redirect.removesuffix(QUERY))):
        # Move a final `{query}` in front of the fragment. Drop a `?` or `&` before it, because its
        # value begins with a separator.
        redirect = re.sub(r"\?\Z|(\?.*)&\Z", r"\1", url[1]) + QUERY + (url[2] or "")

    parts: list[bytes | UrlPlaceholder] = []
    preceding_text = ""
    for index, part in enumerate(re.split(f"({URL_PLACEHOLDERS.pattern})", redirect)):
        if index % 2 == 0:  # `re.split` alternates between literal text and placeholders.
            parts.append(part.encode())
        elif part == QUERY:
            has_query = "?" in preceding_text.rpartition("#")[2]
            parts.append(UrlPlaceholder(part, _as_further_parameters if has_query else None))
        else:
            parts.append(
                UrlPlaceholder(part, escape_for_query if _has_parameters(preceding_text) else None)
            )
        preceding_text += part
    return tuple(parts)


class ReturnAddress(NamedTuple):
    """The request to which a client returns after its login."""

    site: bytes
    """The scheme and the host."""
    target: bytes
    """The path and the query."""
    method: bytes = b"GET"


LOGIN_URL_PLACEHOLDERS: Final = Placeholders[ReturnAddress](
    {
        HOST: lambda request: request.site.partition(b"://")[2],
        "{scheme}": lambda request: request.site.partition(b"://")[0],
        "{method}": lambda request: quote(request.method, safe="").encode(),
        TARGET: lambda request: request.target,
        "{path}": lambda request: quote(request.target, safe="").encode(),
        "{url}": lambda request: quote(request.site + request.target, safe="").encode(),
    }
)
"""The placeholders in the address of a login page, and in the path of a login service."""

_login_url_placeholder = re.compile(LOGIN_URL_PLACEHOLDERS.pattern.encode())
_is_in_authority = re.compile(rb"[^/?#]*//[^/?#]*").fullmatch
_is_in_path = re.compile(rb"[^?#]*").fullmatch
_port = re.compile(rb":[0-9]*\Z")
_name_in_query = re.compile(rb"(?<=[?&;])[^?&;=]+")
_punctuation_or_index = re.compile(rb"(?s)\[[^[]*\]|\0.*|[\W_]")


def _parameter_names(url: bytes) -> set[bytes]:
    """Return the parameter names in `url`, reduced to what the most lenient server compares.

    Some servers read `A.b[]` as `a_b`, so case, punctuation and array indexes are removed.
    """
    names = map(unquote_to_bytes, _name_in_query.findall(url))
    return {_punctuation_or_index.sub(b"", name).lower() for name in names}


def login_url(text: bytes, return_address: ReturnAddress) -> bytes:
    """Fill the placeholders of a login URL, so that no client can override its parameters.

    `text` is the configured URL, and `return_address` is the request that needs the login. In a
    query, `{target}` is escaped only if it would override a parameter, because some services read
    it without decoding. If it is in the path, the client's parameters follow those of `text`.
    """
    path, _, query = return_address.target.partition(b"?")
    configured_names = _parameter_names(_login_url_placeholder.sub(b"", text))
    client_parameters = b""

    def value_of(match: re.Match[bytes]) -> bytes:
        nonlocal client_parameters
        name = match[0].decode()
        preceding_text = text[: match.start()]
        value = LOGIN_URL_PLACEHOLDERS.values[name](return_address)
        if name == HOST and text.startswith(b":", match.end()):
            value = _port.sub(b"", value)  # The configured URL has a port of its own.
        if _is_in_authority(preceding_text):
            return value

        if _is_in_path(preceding_text):
            if name == TARGET:
                # Only the path goes here. The client's parameters are appended at the end, except
                # for those that the configured URL sets.
                pairs = query.split(b"&")
                client_parameters = b"&".join(
                    [pair for pair in pairs if not configured_names & _parameter_names(b"&" + pair)]
                )
                return path
            if not value.strip(b"."):  # A host or a method must not be a dot segment.
                return b"_"

        # Within a query, a further `?` does not begin a parameter.
        overridden_names = name == TARGET and configured_names & _parameter_names(
            value.replace(b"?", b"")
        )
        return quote(value, safe="/:?=@,[]").encode() if overridden_names or name == HOST else value

    url, hash_sign, fragment = _login_url_placeholder.sub(value_of, text).partition(b"#")
    if client_parameters:
        url += (b"&" if b"?" in url else b"?") + client_parameters
    return url + hash_sign + fragment
