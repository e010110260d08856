"""Edits header fields of requests and responses as a route's settings say: set, add and remove.

A value may contain placeholders such as `{client}` (see `IN_FIELDS`); the rest of it is literal.
The framing and the hop-by-hop fields belong to the proxy, so no setting can edit them.
"""

import os
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from meshlb.bounded import Memo
from meshlb.config.schema import HeaderSettings
from meshlb.core.protocols.http.fields import hyphenated, without_fields
from meshlb.core.protocols.http.placeholders import (
    CERT_VERIFY,
    CERTIFICATE_PLACEHOLDERS,
    IN_FIELDS,
    RequestVariables,
)
from meshlb.core.protocols.http.response import NOT_MODIFIED, ResponseHead
from meshlb.core.protocols.tls.client_identity import has_certificate

_FRAMING: Final = frozenset((b"content-length", b"transfer-encoding"))
"""Fields that no rule can remove, because they show where a body ends."""

MESSAGE_FIELDS_PATTERN: Final = (
    rb"content-(?:encoding|language|length|range|type)|allow|date|etag|last-modified|location"
    rb"|proxy-authenticate|retry-after"
)
"""A regex for the fields that describe one particular response, such as its type or location."""

CACHING_FIELDS_PATTERN: Final = (
    rb"(?:.+-)?cache-control|edge-control|expires|pragma|surrogate-control|x-accel-expires"
)
"""A regex for the fields that tell caches how long to keep a response."""

NamePredicate = Callable[[bytes], object]
"""A predicate on lower-case field names, whose result is truthy for the names in some set."""

_matches_nothing: Final[NamePredicate] = re.compile(rb"(?!)").fullmatch
_describes_message: Final[NamePredicate] = re.compile(MESSAGE_FIELDS_PATTERN).fullmatch
_describes_message_or_caching: Final[NamePredicate] = re.compile(
    MESSAGE_FIELDS_PATTERN + b"|" + CACHING_FIELDS_PATTERN
).fullmatch

Fields = Sequence[tuple[str, str]]
"""Names and values of fields."""

_split_at_placeholders = re.compile(f"({IN_FIELDS.pattern})").split


REQUEST_ID_BYTES: Final = 16


def new_request_id() -> bytes:
    """Return an id for a request that has none."""
    return os.urandom(REQUEST_ID_BYTES).hex().encode()


class HeaderEdits:
    """The changes that one route makes to header fields.

    Attributes:
        removed_names: the lower-case names of the fields that are removed first.
        constant_lines: the added lines without placeholders, which are the same for every message.
        appended_names: the lower-case names in `constant_lines` that are not removed. Such a line
            has to follow the message's own fields of that name.
        varying_lines: the added lines with placeholders, each split into literal text (even
            indexes) and placeholders (odd indexes).
        certificate_lines: the same for lines that are added only if the client has a certificate.
        defaults: the same for lines that are added only if their lower-case name is missing.
    """

    __slots__ = (
        "_response_cache",
        "appended_names",
        "certificate_lines",
        "constant_lines",
        "defaults",
        "removed_names",
        "varying_lines",
    )

    def __init__(
        self,
        to_set: Iterable[tuple[str, str]],
        to_remove: Iterable[str],
        to_add: Iterable[tuple[str, str]] = (),
        defaults: Iterable[tuple[str, str]] = (),
    ) -> None:
        """Remove fields, set others, and then add more.

        The last one applies if two fields to set have the same name. A field of `defaults` is added
        only if its name is not present by then.
        """
        names = [name.lower().encode() for name in to_remove]
        self.removed_names: list[bytes] = [name for name in names if name not in _FRAMING]
        self.constant_lines = b""
        self.varying_lines: list[list[str]] = []
        self.certificate_lines: list[list[str]] = []
        self._response_cache: Memo[tuple[ResponseHead, ResponseHead]] = Memo()
        """Caches `edit_response`: (original, edited) pairs by the bytes of the original head."""

        # To set a field is to remove it, and then to add it.
        by_name = {name.lower(): (name, value) for name, value in to_set}
        self.removed_names += [
            name.encode() for name in by_name if name.encode() not in self.removed_names
        ]
        set_fields = by_name.values()

        defaults_by_name = {name.lower(): (name, value) for name, value in defaults}
        self.defaults = {
            name.encode(): _split_line(*field) for name, field in defaults_by_name.items()
        }

        for name, value in (*set_fields, *to_add):
            parts = _split_line(name, value)
            if len(parts) == 1:  # The value has no placeholder.
                self.constant_lines += parts[0].encode()
            # Of the certificate placeholders, only `CERT_VERIFY` has a value without a certificate.
            elif any(
                part in CERTIFICATE_PLACEHOLDERS and part != CERT_VERIFY for part in parts[1::2]
            ):
                self.certificate_lines.append(parts)
            else:
                self.varying_lines.append(parts)
        constant_names = _names_in(self.constant_lines, bytes.lower)
        self.appended_names = tuple(sorted(constant_names - {b"", *self.removed_names, *_FRAMING}))

    def for_status(self, status: int) -> HeaderEdits:
        """Return the changes for a response with this status."""
        return self

    def edit_request(self, lines: bytes, variables: RequestVariables) -> bytes:
        """Return the edited field `lines` of a request, each with its CRLF."""
        # Other spellings are removed too, such as `X_User` for `X-User`.
        kept_lines = without_fields(lines, self.removed_names, include_lookalikes=True)
        edited = kept_lines + self.constant_lines + self.render_varying_lines(variables)
        if self.certificate_lines and has_certificate(variables.client):
            edited += b"".join([_render_line(parts, variables) for parts in self.certificate_lines])
        return (
            edited + self._missing_defaults(edited, variables, hyphenated)
            if self.defaults
            else edited
        )

    def removes_field(self, name: bytes) -> bool:
        """Return whether `edit_request` removes a request's fields with the lower-case `name`."""
        # `hyphenated` turns `x_user` into `x-user`, since applications may not tell them apart.
        return name in self.removed_names or hyphenated(name) in self.removed_names

    def edit_for_client(
        self, response: ResponseHead, variables: RequestVariables
    ) -> tuple[ResponseHead, bytes]:
        """Return the edited `response`, and the header lines that depend on this request.

        The two are separate because the edited response can be cached.
        """
        edited = self.edit_response(response)
        added = self.render_varying_lines(variables)
        if self.defaults:
            added += self._missing_defaults(edited.lines_to_forward + added, variables, bytes.lower)
        return edited, added

    def edit_response(self, response: ResponseHead) -> ResponseHead:
        """Return the edited `response`, without the lines that depend on the request."""
        # The same bytes parse differently in response to HEAD, so compare the objects too.
        cached = self._response_cache.get(response.head)
        if cached is not None and cached[0] is response:
            return cached[1]
        leading_lines = b""
        kept_lines = without_fields(response.lines_to_forward, self.removed_names)
        # The backend's fields with the name of an added line are moved in front of that line.
        if (
            self.appended_names
            and (other_lines := without_fields(kept_lines, self.appended_names)) != kept_lines
        ):
            leading_lines = _only_fields(kept_lines, self.appended_names)
            kept_lines = other_lines
        # New lines go in front, because the framing field has to stay last.
        edited = response.with_fields(leading_lines + self.constant_lines + kept_lines)
        self._response_cache.keep(response.head, (response, edited))
        return edited

    def edit_local_response(self, lines: bytes, variables: RequestVariables) -> bytes:
        """Return the edited header `lines` of a response that this node generates itself."""
        edited = (
            without_fields(lines, self.removed_names)
            + self.constant_lines
            + self.render_varying_lines(variables)
        )
        return edited + self._missing_defaults(edited, variables, bytes.lower)

    def render_varying_lines(self, variables: RequestVariables) -> bytes:
        """Return the lines that differ from request to request, each with its CRLF."""
        return b"".join([_render_line(parts, variables) for parts in self.varying_lines])

    def _missing_defaults(
        self, lines: bytes, variables: RequestVariables, normalise: Callable[[bytes], bytes]
    ) -> bytes:
        """Return the default lines whose normalised names are not in `lines`."""
        present_names = _names_in(lines, normalise)
        missing = [
            parts for name, parts in self.defaults.items() if normalise(name) not in present_names
        ]
        return b"".join([_render_line(parts, variables) for parts in missing])


class StatusEdits(HeaderEdits):
    """Changes to responses that depend on their status."""

    __slots__ = ("_by_status", "_make")

    def __init__(self, make: Callable[[int], HeaderEdits]) -> None:
        """Use `make(status)` for the changes to the responses with that status."""
        super().__init__((), ())
        self._make = make
        self._by_status: dict[int, HeaderEdits] = {}

    def for_status(self, status: int) -> HeaderEdits:
        """Return the changes for a response with this status; at most 900 of them are cached."""
        edits = self._by_status.get(status)
        if edits is None:
            edits = self._by_status[status] = self._make(status)
        return edits


def _split_line(name: str, value: str) -> list[str]:
    """Return a field line split into text (even indexes) and placeholders (odd indexes)."""
    return _split_at_placeholders(f"{name}: {value}\r\n")


def _render_line(parts: Sequence[str], variables: RequestVariables) -> bytes:
    """Return the header line that consists of `parts`, with its placeholders filled in."""
    values = IN_FIELDS.values
    return b"".join(
        [
            values[part](variables) if index % 2 else part.encode()
            for index, part in enumerate(parts)
        ]
    )


def _names_in(lines: bytes, normalise: Callable[[bytes], bytes]) -> set[bytes]:
    return {normalise(line.partition(b":")[0]) for line in lines.split(b"\r\n")}


def _only_fields(lines: bytes, names: Sequence[bytes]) -> bytes:
    all_lines = lines.splitlines(keepends=True)
    return b"".join([line for line in all_lines if line.partition(b":")[0].lower() in names])


def edits_of(
    to_set: Sequence[tuple[str, str]],
    to_remove: Sequence[str],
    to_add: Sequence[tuple[str, str]] = (),
    defaults: Sequence[tuple[str, str]] = (),
) -> HeaderEdits | None:
    """Return the changes, or None if there are none."""
    if not (to_set or to_remove or to_add or defaults):
        return None
    return HeaderEdits(to_set, to_remove, to_add, defaults)


def edits_for_backends(*levels: HeaderSettings) -> HeaderEdits | None:
    """Return the changes to requests, by the settings of a listener and then of its route."""
    to_set = [field for level in levels for field in level.set_request]
    # Also remove the hyphenated form of each field that is set, which stands for all its spellings,
    # so that clients cannot supply such a field themselves.
    hyphenated_names = [hyphenated(name.encode()).decode() for name, _ in to_set]
    return edits_of(
        to_set,
        [*(name for level in levels for name in level.remove_request), *hyphenated_names],
        [field for level in levels for field in level.add_request],
        # The last one applies if two defaults have the same name.
        [field for level in levels for field in level.default_request],
    )


# The following functions say which fields of a response a route's header rules must not touch. Each
# is for one source of responses, and returns a predicate on field names for the given status.


def protected_in_backend_response(status: int) -> NamePredicate:
    """Return the protected fields of a backend's response: there are none."""
    return _matches_nothing


def protected_in_file_response(status: int) -> NamePredicate:
    """Return the protected fields of a response from a folder: none for a success or a 304.

    Any other response is treated like an error response of this node.
    """
    return (
        _matches_nothing
        if status < 300 or status == NOT_MODIFIED
        else protected_in_error_response(status)
    )


def protected_in_configured_response(status: int) -> NamePredicate:
    """Return the protected fields of a configured redirect or fixed response.

    Unless it is an error, the route's rules may set how long it is cached.
    """
    return _describes_message if status < 400 else protected_in_error_response(status)


def protected_in_error_response(status: int) -> NamePredicate:
    """Return the protected fields of this node's error response, or of its redirect to a login.

    This includes the caching fields, or caches would keep an error as long as the real page.
    """
    return _describes_message_or_caching


def edits_for_clients(
    *levels: HeaderSettings,
    protected: Callable[[int], NamePredicate] = protected_in_backend_response,
) -> HeaderEdits | None:
    """Return the changes to responses, by the settings of a listener and then of its route.

    Return None if there are no changes.

    Args:
        protected: given a status, returns which fields the rules must not touch.
    """
    to_set = [field for level in levels for field in level.set_response]
    to_remove = [name for level in levels for name in level.remove_response]
    to_add = [field for level in levels for field in level.add_response]
    defaults = [field for level in levels for field in level.default_response]
    status_independent_edits = edits_of(to_set, to_remove, to_add, defaults)
    has_status_rules = any(level.set_on_status or level.add_on_status for level in levels)
    if not has_status_rules and (
        status_independent_edits is None or protected is protected_in_backend_response
    ):
        return status_independent_edits

    def edits_for_status(status: int) -> HeaderEdits:
        is_protected = protected(status)
        # A rule that names an error status may well want caches to keep the error for a while, so
        # such a rule may set the caching fields.
        if is_protected is _describes_message_or_caching and status >= 400:
            is_protected_on_status = _describes_message
        else:
            is_protected_on_status = is_protected

        set_on_status = [
            field for level in levels for field in level.set_on_status.for_status(status)
        ]
        add_on_status = [
            field for level in levels for field in level.add_on_status.for_status(status)
        ]
        return HeaderEdits(
            [
                *_unprotected(to_set, is_protected),
                *_unprotected(set_on_status, is_protected_on_status),
            ],
            [name for name in to_remove if not is_protected(name.lower().encode())],
            [
                *_unprotected(to_add, is_protected),
                *_unprotected(add_on_status, is_protected_on_status),
            ],
            _unprotected(defaults, is_protected),
        )

    return StatusEdits(edits_for_status)


def _unprotected(fields: Fields, is_protected: NamePredicate) -> Fields:
    return [field for field in fields if not is_protected(field[0].lower().encode())]
