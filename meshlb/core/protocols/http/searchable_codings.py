"""Keeps a backend from compressing a response with a coding that `BodyScanner` cannot unpack.

If a session id is expected in the response, `Accept-Encoding: gzip, br, zstd` goes to the backend
as `Accept-Encoding: gzip`. The client accepts whatever the backend may then choose.

Spec: RFC 9110, 12.5.3.
"""

from typing import Final

from meshlb.core.protocols.http.body_scanner import SEARCHABLE_CODINGS
from meshlb.core.protocols.http.fields import field_value, weights_of, without_fields

_FIELD: Final = b"accept-encoding"
_ANY: Final = b"*"


def accepting_searchable_codings(head: bytes) -> bytes:
    """Return the request's `head`, with only searchable codings in its `Accept-Encoding`."""
    accepted = field_value(head, _FIELD)
    if accepted is None or (narrowed := narrow_codings(accepted)) == accepted:
        return head
    # The field keeps its place, because the C code adds some fields only afterwards.
    start = head.lower().index(b"\n%b:" % _FIELD) + 1
    later_lines = without_fields(head[start:].removesuffix(b"\r\n"), [_FIELD])
    return b"%bAccept-Encoding: %b\r\n%b\r\n" % (head[:start], narrowed, later_lines)


def narrow_codings(accepted: bytes) -> bytes:
    """Return a value of `Accept-Encoding` without the codings that cannot be searched."""
    weights = weights_of(accepted)
    if not any(
        weight and name and name not in SEARCHABLE_CODINGS for name, weight in weights.items()
    ):
        return accepted

    kept = {name: weight for name, weight in weights.items() if name in SEARCHABLE_CODINGS}
    if _ANY in weights:
        # The wildcard's weight applies to all codings that the client has not named.
        kept.setdefault(b"gzip", weights[_ANY])
        kept.setdefault(b"identity", weights[_ANY])
    if not any(kept.values()):
        if b"identity" in kept:
            return accepted  # The client refuses all that can be searched, and would get a 406.
        kept[b"identity"] = 1.0
    return b", ".join(
        name if weight == 1 else b"%b;q=%g" % (name, weight) for name, weight in kept.items()
    )
