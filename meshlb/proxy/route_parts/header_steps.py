"""Compiles a route's edits of request or response headers into steps for the C fast path."""

from collections.abc import Iterator, Mapping
from typing import Final

from meshlb.core.protocols.http.fields import hyphenated
from meshlb.core.protocols.http.placeholders import (
    CERTIFICATE_PLACEHOLDERS,
    CLIENT,
    HOST,
    REQUEST_ID,
    USER,
)
from meshlb.core.protocols.tls.client_identity import NO_IDENTITY
from meshlb.proxy.plans.facts import Fact, Piece, template
from meshlb.proxy.plans.steps import Do, Step
from meshlb.proxy.rewriting.headers import HeaderEdits, StatusEdits
from meshlb.proxy.route_parts.plan_draft import template_from_parts

_PLACEHOLDER_FACTS: Final[Mapping[str, Piece]] = {
    CLIENT: Piece(Fact.ADDRESS),
    HOST: Piece(Fact.HOST),
    REQUEST_ID: Piece(Fact.REQUEST_ID),
    USER: Piece(Fact.USER),
    **{
        name: Piece(Fact.CERTIFICATE, index, default=NO_IDENTITY[index])
        for name, index in CERTIFICATE_PLACEHOLDERS.items()
    },
}
"""The fact (request property) that each placeholder in a header value stands for."""


class _StepsByStatus(dict[int, tuple[Step, ...]]):
    """The steps for each status, compiled on first use; there are at most 900 statuses."""

    def __init__(self, edits: StatusEdits) -> None:
        super().__init__()
        self._edits = edits

    def __missing__(self, status: int) -> tuple[Step, ...]:
        return self.setdefault(
            status, tuple(header_steps(self._edits.for_status(status), is_request=False))
        )


def header_steps(edits: HeaderEdits | None, *, is_request: bool) -> Iterator[Step]:
    """Yield the steps by which the C code applies `edits` to the head of a request or response.

    They have the same effect as `HeaderEdits.edit_request` for a request, or `edit_for_client`
    otherwise.
    """
    if edits is None:
        return
    if type(edits) is StatusEdits:
        yield Step(Do.BY_STATUS, _StepsByStatus(edits))
        return

    # Each line is split into `parts`: literal text and placeholders in alternation.
    per_request_lines = [
        template_from_parts(parts, _PLACEHOLDER_FACTS) for parts in edits.varying_lines
    ]
    certificate_lines = [
        template_from_parts(parts, _PLACEHOLDER_FACTS) for parts in edits.certificate_lines
    ]
    defaults = {
        name: template_from_parts(parts, _PLACEHOLDER_FACTS)
        for name, parts in edits.defaults.items()
    }
    # Python has to write the head if a subclass has its own logic, or if a line has a placeholder
    # that the C code cannot fill in (its template is None).
    if type(edits) is not HeaderEdits or None in (
        *per_request_lines,
        *certificate_lines,
        *defaults.values(),
    ):
        yield Step(Do.ASK)
        return

    if edits.removed_names:
        yield Step(Do.REMOVE, tuple(edits.removed_names))
    # Constant lines go in front of a response's own. If a line has to follow a field of the same
    # name instead, Python reorders them.
    if edits.appended_names and not is_request:
        yield Step(Do.ASK_IF_FIELD, edits.appended_names)
    if edits.constant_lines:
        yield Step(Do.ADD if is_request else Do.PREPEND, template(edits.constant_lines))
    if per_request_lines:
        yield Step(Do.ADD, tuple(piece for line in per_request_lines for piece in line or ()))
    if certificate_lines:
        yield Step(
            Do.ADD_IF_CERTIFICATE,
            tuple(piece for line in certificate_lines for piece in line or ()),
        )
    # A default is a line that is added only if the message has no field of its name.
    for name, line in defaults.items():
        # In a request, other spellings of the name count too, such as `X_User` for `X-User`.
        yield Step(Do.ADD_IF_MISSING, line, (hyphenated(name) if is_request else name,))
