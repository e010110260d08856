"""The placeholders in configured texts, such as `{client}`, each with its value.

Header values, error pages, redirects such as `https://{host}/new/{1}{query}`, and login URLs each
have a table of placeholders. In a URL, a value is escaped for its position. The schema accepts, and
the importer recognises, only what a table has, so there is no placeholder without a value.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, Generic, NamedTuple, TypeVar
from urllib.parse import quote, unquote_to_bytes

from meshlb.core.protocols.tls.client_identity import ClientIdentity, identity_of
from meshlb.records import dataclass

Facts = TypeVar("Facts")

CLIENT: Final = "{client}"
HOST: Final = "{host}"
QUERY: Final = "{query}"
REQUEST_ID: Final = "{request_id}"
TARGET: Final = "{target}"
USER: Final = "{user}"

OF_CERTIFICATE: Final = {f"{{cert_{name}}}": at for at, name in enumerate(ClientIdentity._fields)}
"""The placeholders such as `{cert_subject}`, each with its index in `ClientIdentity`."""

CERT_VERIFY: Final = "{cert_verify}"
"""The only certificate placeholder that has a value (`NONE`) without a certificate."""

names_certificate: Final = re.compile("|".join(map(re.escape, OF_CERTIFICATE))).search
"""Finds a certificate placeholder in a text."""


class Placeholders(Generic[Facts]):
    """The placeholders of one kind of text.

    Attributes:
        values: for each placeholder, with its braces, the function that returns its value.
        pattern: a regular expression that matches any of them.
    """

    def __init__(self, values: Mapping[str, Callable[[Facts], bytes]]) -> None:
        self.values = values
        self.pattern = "|".join(map(re.escape, values))
        self._replace = re.compile(self.pattern.encode()).sub

    def fill(self, text: bytes, facts: Facts, escape: Callable[[bytes], bytes] = bytes) -> bytes:
        """Return `text` with its placeholders replaced; those within a value stay as they are."""
        return self._replace(lambda found: escape(self.values[found[0].decode()](facts)), text)


@dataclass(frozen=True, slots=True)
class RequestVariables:
    """The variables of one request, and the lines that its login adds.

    Attributes:
        client, host, request_id, user: the values of the placeholders.
        request_lines: lines that a login adds to the request, each with its CRLF.
        response_lines: lines that a login adds to the response.
        adds_to_errors: whether it adds them to errors too.
    """

    client: bytes
    host: bytes
    request_id: bytes
    user: bytes = b""
    request_lines: bytes = b""
    response_lines: bytes = b""
    adds_to_errors: bool = True

    def lines_for(self, status: int) -> bytes:
        """Return the lines that the login adds to a response with this status."""
        return self.response_lines if self.adds_to_errors or status < 400 else b""


NO_VARIABLES: Final = RequestVariables(b"", b"", b"")


def _of_certificate(at: int) -> Callable[[RequestVariables], bytes]:
    return lambda request: identity_of(request.client)[at]


IN_FIELDS: Final = Placeholders[RequestVariables](
    {
        CLIENT: lambda request: request.client,
        HOST: lambda request: request.host,
        REQUEST_ID: lambda request: request.request_id,
        USER: lambda request: request.user,
        **{name: _of_certificate(at) for name, at in OF_CERTIFICATE.items()},
    }
)
"""The placeholders in the values of header fields."""


class ErrorFacts(NamedTuple):
    """The facts that an error page may show."""

    status: int
    request_id: bytes


IN_ERROR_PAGES: Final = Placeholders[ErrorFacts](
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
    starred: Sequence[bytes]
    """The text that each `*` of the route's path has matched."""


def _star(index: int) -> Callable[[UrlParts], bytes]:
    return lambda url: url.starred[index] if index < len(url.starred) else b""


IN_TARGETS: Final = Placeholders[UrlParts](
    {
        HOST: lambda url: url.host,
        QUERY: lambda url: url.query,
        **{f"{{{number}}}": _star(number - 1) for number in range(1, 10)},
    }
)
"""The placeholders in `redirect` and `rewrite`; the schema says where each of them may stand."""

_unsafe_in_parameter = re.compile(rb"%(?![0-9A-Fa-f]{2})|[^\w.~%/:@,-]")
_has_parameters = re.compile(r"\?|#.*=").search
_split_url = re.compile(r"(?s)(.*?)(#(?![/!]).*)?").fullmatch
"""Finds the fragment, unless it is the path of a single-page application, which takes the query."""


def as_parameter(part: bytes) -> bytes:
    """Return a part of a path as a value in a query, where `&` and `+` have a meaning."""
    return _unsafe_in_parameter.sub(lambda found: b"%%%02X" % found[0][0], part)


def _as_further_parameters(query: bytes) -> bytes:
    return b"&" + query[1:] if query[1:] else b""


class UrlSlot(NamedTuple):
    """A placeholder at its place in a URL; `escape` is None if the value fits there as it is."""

    name: str
    escape: Callable[[bytes], bytes] | None

    def value(self, url: UrlParts) -> bytes:
        """Return the text for this place."""
        value = IN_TARGETS.values[self.name](url)
        return value if self.escape is None else self.escape(value)


def redirect_parts(redirect: str) -> tuple[bytes | UrlSlot, ...]:
    """Return the texts and placeholders of a `redirect`, in their order in the new URL."""
    if redirect.endswith(QUERY) and (url := _split_url(redirect.removesuffix(QUERY))):
        redirect = re.sub(r"\?\Z|(\?.*)&\Z", r"\1", url[1]) + QUERY + (url[2] or "")
    parts: list[bytes | UrlSlot] = []
    before = ""
    for at, part in enumerate(re.split(f"({IN_TARGETS.pattern})", redirect)):
        if at % 2 == 0:
            parts.append(part.encode())
        elif part == QUERY:
            has_query = "?" in before.rpartition("#")[2]
            parts.append(UrlSlot(part, _as_further_parameters if has_query else None))
        else:
            parts.append(UrlSlot(part, as_parameter if _has_parameters(before) else None))
        before += part
    return tuple(parts)


class ReturnAddress(NamedTuple):
    """The request to which a client returns after its login."""

    site: bytes
    """The scheme and the host."""
    target: bytes
    method: bytes = b"GET"


IN_SIGN_IN: Final = Placeholders[ReturnAddress](
    {
        HOST: lambda back: back.site.partition(b"://")[2],
        "{scheme}": lambda back: back.site.partition(b"://")[0],
        "{method}": lambda back: quote(back.method, safe="").encode(),
        TARGET: lambda back: back.target,
        "{path}": lambda back: quote(back.target, safe="").encode(),
        "{url}": lambda back: quote(back.site + back.target, safe="").encode(),
    }
)
"""The placeholders in the address of a login page, and in the path of a login service."""

_in_sign_in = re.compile(IN_SIGN_IN.pattern.encode())
_is_in_authority = re.compile(rb"[^/?#]*//[^/?#]*").fullmatch
_is_in_path = re.compile(rb"[^?#]*").fullmatch
_port = re.compile(rb":[0-9]*\Z")
_name_in_query = re.compile(rb"(?<=[?&;])[^?&;=]+")
_punctuation_or_index = re.compile(rb"(?s)\[[^[]*\]|\0.*|[\W_]")


def _parameter_names(url: bytes) -> set[bytes]:
    """Return the names in `url` as the most lenient server reads them: `A.b[]` may be `a_b`."""
    names = map(unquote_to_bytes, _name_in_query.findall(url))
    return {_punctuation_or_index.sub(b"", name).lower() for name in names}


def login_url(text: bytes, back: ReturnAddress) -> bytes:
    """Fill `IN_SIGN_IN` into the URL `text`, so that no client can override its parameters.

    `{target}` is escaped only if it would override one, because some services read it without
    decoding. If it is in the path, the client's parameters follow those of `text`.
    """
    path, _, query = back.target.partition(b"?")
    own = _parameter_names(_in_sign_in.sub(b"", text))
    further = b""

    def value_of(found: re.Match[bytes]) -> bytes:
        nonlocal further
        name = found[0].decode()
        before = text[: found.start()]
        value = IN_SIGN_IN.values[name](back)
        if name == HOST and text.startswith(b":", found.end()):
            value = _port.sub(b"", value)
        if _is_in_authority(before):
            return value
        if _is_in_path(before):
            if name == TARGET:
                pairs = query.split(b"&")
                further = b"&".join([p for p in pairs if not own & _parameter_names(b"&" + p)])
                return path
            if not value.strip(b"."):  # A host or a method must not be a dot segment.
                return b"_"
        # Within a query, a further `?` begins no parameter.
        overrides = name == TARGET and own & _parameter_names(value.replace(b"?", b""))
        return quote(value, safe="/:?=@,[]").encode() if overrides or name == HOST else value

    url, mark, fragment = _in_sign_in.sub(value_of, text).partition(b"#")
    if further:
        url += (b"&" if b"?" in url else b"?") + further
    return url + mark + fragment
