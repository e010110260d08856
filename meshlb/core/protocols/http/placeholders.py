"""The placeholders in configured texts, such as `{client}`, each with its value.

Owns one table for each kind of text. The schema accepts, and the importer recognises, only what a
table has, so there is no placeholder without a value. Must not know how a text is used, or where
the facts about a request come from.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from typing import Final, Generic, NamedTuple, TypeVar
from urllib.parse import quote

from meshlb.core.protocols.tls.client_identity import ClientIdentity, identity_of
from meshlb.records import dataclass

Facts = TypeVar("Facts")

CLIENT: Final = "{client}"
HOST: Final = "{host}"
QUERY: Final = "{query}"
REQUEST_ID: Final = "{request_id}"
USER: Final = "{user}"

OF_CERTIFICATE: Final = {f"{{cert_{name}}}": at for at, name in enumerate(ClientIdentity._fields)}
"""The placeholders for a client's certificate, each with its place in `ClientIdentity`."""

CERT_VERIFY: Final = "{cert_verify}"
"""The only one of them that has a value without a certificate."""

names_certificate: Final = re.compile("|".join(map(re.escape, OF_CERTIFICATE))).search
"""Finds one of these in a text."""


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
    """

    client: bytes
    host: bytes
    request_id: bytes
    user: bytes = b""
    request_lines: bytes = b""
    response_lines: bytes = b""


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
        "{target}": lambda back: back.target,
        "{path}": lambda back: quote(back.target, safe="").encode(),
        "{url}": lambda back: quote(back.site + back.target, safe="").encode(),
    }
)
"""The placeholders in the address of a login page, and in the path of a login service."""
