"""Edits header fields of requests and responses as a route's settings say: set, add and remove.

A value may contain the placeholders of `IN_FIELDS`, such as `{client}`; the rest of it is literal.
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
    IN_FIELDS,
    OF_CERTIFICATE,
    RequestVariables,
)
from meshlb.core.protocols.http.response import NOT_MODIFIED, ResponseHead
from meshlb.core.protocols.tls.client_identity import has_certificate

_FRAMING: Final = frozenset((b"content-length", b"transfer-encoding"))
"""Fields that no rule can remove, because they show where a body ends."""

OF_ONE_ANSWER: Final = (
    rb"content-(?:encoding|language|length|range|type)|allow|date|etag|last-modified|location"
    rb"|proxy-authenticate|retry-after"
)
HOW_LONG: Final = (
    rb"(?:.+-)?cache-control|edge-control|expires|pragma|surrogate-control|x-accel-expires"
)
"""Fields that describe a single message, and fields that tell caches how long to keep it."""

Matches = Callable[[bytes], object]
"""Returns whether a lower-case name belongs to a set of names."""

_none: Final[Matches] = re.compile(rb"(?!)").fullmatch
_describes_message: Final[Matches] = re.compile(OF_ONE_ANSWER).fullmatch
_describes_message_or_caching: Final[Matches] = re.compile(
    OF_ONE_ANSWER + b"|" + HOW_LONG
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
        removed: the lower-case names of the fields that are removed first.
        constant: the lines that every message gets.
        appended: the lower-case names in `constant` that follow a message's fields of that name.
        varying_lines: lines split into literal text (even indexes) and placeholders (odd indexes).
        certified_lines: the same for lines that only clients with a certificate get.
        defaults: the same for lines that are added only if their lower-case name is missing.
    """

    __slots__ = (
        "_edited",
        "appended",
        "certified_lines",
        "constant",
        "defaults",
        "removed",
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
        self.removed: list[bytes] = [name for name in names if name not in _FRAMING]
        self.constant = b""
        self.varying_lines: list[list[str]] = []
        self.certified_lines: list[list[str]] = []
        self._edited: Memo[tuple[ResponseHead, ResponseHead]] = Memo()
        by_name = {name.lower(): (name, value) for name, value in to_set}
        self.removed += [name.encode() for name in by_name if name.encode() not in self.removed]
        given = by_name.values()
        by_name = {name.lower(): (name, value) for name, value in defaults}
        self.defaults = {name.encode(): _parts(*field) for name, field in by_name.items()}
        for name, value in (*given, *to_add):
            parts = _parts(name, value)
            if len(parts) == 1:
                self.constant += parts[0].encode()
            elif any(each in OF_CERTIFICATE and each != CERT_VERIFY for each in parts[1::2]):
                self.certified_lines.append(parts)
            else:
                self.varying_lines.append(parts)
        constant_names = _names_in(self.constant, bytes.lower)
        self.appended = tuple(sorted(constant_names - {b"", *self.removed, *_FRAMING}))

    def at(self, status: int) -> "HeaderEdits":
        """Return the changes for a response with this status."""
        return self

    def edit(self, lines: bytes, variables: RequestVariables) -> bytes:
        """Return the edited field `lines` of a request, each with its CRLF."""
        kept = without_fields(lines, self.removed, disguised=True)
        edited = kept + self.constant + self.varying(variables)
        if self.certified_lines and has_certificate(variables.client):
            edited += b"".join([_written(parts, variables) for parts in self.certified_lines])
        return edited + self._missing(edited, variables, hyphenated) if self.defaults else edited

    def concerns(self, name: bytes) -> bool:
        """Return whether `edit` removes a request's fields with the lower-case `name`."""
        return name in self.removed or hyphenated(name) in self.removed

    def edit_for_client(
        self, response: ResponseHead, variables: RequestVariables
    ) -> tuple[ResponseHead, bytes]:
        """Return the edited `response`, and the lines that are added for this client only."""
        edited = self.edit_response(response)
        added = self.varying(variables)
        if self.defaults:
            added += self._missing(edited.forward + added, variables, bytes.lower)
        return edited, added

    def edit_response(self, response: ResponseHead) -> ResponseHead:
        """Return the edited `response`, without the fields from `varying`."""
        # The same bytes parse differently in response to HEAD, so compare the objects too.
        known = self._edited.get(response.head)
        if known is not None and known[0] is response:
            return known[1]
        earlier = b""
        kept = without_fields(response.forward, self.removed)
        if self.appended and (others := without_fields(kept, self.appended)) != kept:
            earlier = _only_fields(kept, self.appended)
            kept = others
        # New lines go in front, because the framing field has to stay last.
        edited = response.carrying(earlier + self.constant + kept)
        self._edited.keep(response.head, (response, edited))
        return edited

    def edit_answer(self, lines: bytes, variables: RequestVariables) -> bytes:
        """Return the edited field `lines` of a response of this node's own."""
        edited = without_fields(lines, self.removed) + self.constant + self.varying(variables)
        return edited + self._missing(edited, variables, bytes.lower)

    def varying(self, variables: RequestVariables) -> bytes:
        """Return the lines that differ from request to request, each with its CRLF."""
        return b"".join([_written(parts, variables) for parts in self.varying_lines])

    def _missing(
        self, lines: bytes, variables: RequestVariables, fold: Callable[[bytes], bytes]
    ) -> bytes:
        """Return the defaults whose names, normalised by `fold`, are not in `lines`."""
        there = _names_in(lines, fold)
        missing = [parts for name, parts in self.defaults.items() if fold(name) not in there]
        return b"".join([_written(parts, variables) for parts in missing])


class StatusEdits(HeaderEdits):
    """Changes to responses that depend on their status."""

    __slots__ = ("_by_status", "_make")

    def __init__(self, make: Callable[[int], HeaderEdits]) -> None:
        """Take the changes for each status from `make`."""
        super().__init__((), ())
        self._make = make
        self._by_status: dict[int, HeaderEdits] = {}

    def at(self, status: int) -> HeaderEdits:
        """Return the changes for a response with this status; at most 900 of them are cached."""
        edits = self._by_status.get(status)
        if edits is None:
            edits = self._by_status[status] = self._make(status)
        return edits


def _parts(name: str, value: str) -> list[str]:
    """Return a field line split into text (even indexes) and placeholders (odd indexes)."""
    return _split_at_placeholders(f"{name}: {value}\r\n")


def _written(parts: Sequence[str], variables: RequestVariables) -> bytes:
    values = IN_FIELDS.values
    return b"".join(
        [values[part](variables) if at % 2 else part.encode() for at, part in enumerate(parts)]
    )


def _names_in(lines: bytes, fold: Callable[[bytes], bytes]) -> set[bytes]:
    return {fold(line.partition(b":")[0]) for line in lines.split(b"\r\n")}


def _only_fields(lines: bytes, names: Sequence[bytes]) -> bytes:
    each_line = lines.splitlines(keepends=True)
    return b"".join([line for line in each_line if line.partition(b":")[0].lower() in names])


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
    # Clients cannot supply these fields themselves, in whatever spelling.
    forms = [hyphenated(name.encode()).decode() for name, _ in to_set]
    return edits_of(
        to_set,
        [*(name for level in levels for name in level.remove_request), *forms],
        [field for level in levels for field in level.add_request],
        # The last one applies if two defaults have the same name.
        [field for level in levels for field in level.default_request],
    )


def from_backends(status: int) -> Matches:
    """Return which fields of a backend's response are protected from a route's rules: none."""
    return _none


def from_files(status: int) -> Matches:
    """Return which fields are protected in a response from a folder. Errors come from this node."""
    return _none if status < 300 or status == NOT_MODIFIED else from_node(status)


def from_redirection(status: int) -> Matches:
    """Return which fields are protected in a redirect; its rules may set how long to cache it."""
    return _describes_message if status < 400 else from_node(status)


def from_node(status: int) -> Matches:
    """Return which fields are protected in an error or a redirect to a login.

    This includes the caching fields, or caches would keep an error as long as the real page.
    """
    return _describes_message_or_caching


def edits_for_clients(
    *levels: HeaderSettings, protected: Callable[[int], Matches] = from_backends
) -> HeaderEdits | None:
    """Return the changes to responses, by the settings of a listener and then of its route.

    Args:
        protected: returns which fields are protected, by the status; see `from_backends`.
    """
    to_set = [field for level in levels for field in level.set_response]
    to_remove = [name for level in levels for name in level.remove_response]
    to_add = [field for level in levels for field in level.add_response]
    defaults = [field for level in levels for field in level.default_response]
    same = edits_of(to_set, to_remove, to_add, defaults)
    by_status = any(level.set_on_status or level.add_on_status for level in levels)
    if not by_status and (same is None or protected is from_backends):
        return same

    def make(status: int) -> HeaderEdits:
        own = protected(status)
        # A rule that names an error status may well want caches to keep the error for a while.
        own_there = (
            _describes_message if own is _describes_message_or_caching and status >= 400 else own
        )
        there = [field for level in levels for field in level.set_on_status.at(status)]
        beside = [field for level in levels for field in level.add_on_status.at(status)]
        return HeaderEdits(
            [*_others(to_set, own), *_others(there, own_there)],
            [name for name in to_remove if not own(name.lower().encode())],
            [*_others(to_add, own), *_others(beside, own_there)],
            _others(defaults, own),
        )

    return StatusEdits(make)


def _others(fields: Fields, own: Matches) -> Fields:
    return [field for field in fields if not own(field[0].lower().encode())]
