"""Reads the id that a server returns in JSON, for a sticky rule with the option `learn`.

Suppose `POST /session` gets `{"value": {"capabilities": {…}, "sessionId": "7f"}}`. The path
`value.sessionId` leads to `7f`. The reader walks along the members of the objects on that path, and
lets the `json` module skip all other values. So text that only looks like the member is never taken
for it. The rest of the body need not have arrived. In an event stream, the JSON is the first
event's data.

Only the first `SCANNED_BYTES_MAX` bytes are read. `searchable_codings` keeps Brotli and zstd away.

Spec: protocol/spec/sealing.md, "Ids that servers return".
"""

import enum
import json
import re
from codecs import BOM_UTF8
from collections.abc import Callable, Sequence
from typing import Final
from urllib.parse import quote_from_bytes

from meshlb.core.affinity.keys.key_kinds import KeyCarrier
from meshlb.core.affinity.keys.session_key import KeyRule
from meshlb.core.affinity.learning.issued_session_ids import SCANNED_BYTES_MAX

ID_BYTES_MAX: Final = 256
"""The longest id, in UTF-8; a UUID has 36 bytes."""

CREATING_STATUSES: Final = range(200, 203)
"""The statuses of the responses to a POST that are read; see also `may_return_id` in C."""

_decode_value: Final = json.JSONDecoder().raw_decode
_next_token: Final = re.compile(r"[^ \t\r\n]").search


class IdOutcome(enum.StrEnum):
    """The result of searching one response for the id of a rule with `learn`."""

    FOUND = "found"
    ABSENT = "absent"
    """The response has no body, or its JSON lacks the member."""
    UNREADABLE = "unreadable"
    """The body is not JSON, the id comes too late, or it is not a string of a valid length."""
    DUPLICATE = "duplicate"
    """The id was found, but the stick table already binds it to another backend."""


class _MemberSearch:
    """Follows one dotted path through a JSON text that arrives piece by piece.

    Attributes:
        outcome: the result of the search; None while more text is needed.
        value: the id, if it was found.
    """

    def __init__(self, path: str) -> None:
        self.outcome: IdOutcome | None = None
        self.value = b""
        self._member_names = path.split(".")
        self._depth = 0
        """How many of the path's member names have been found."""
        self._offset = 0
        self._is_at_value = True
        """Whether a value on the path begins at `_offset`; otherwise an object's next member does.
        """

    def read(self, text: str) -> None:
        """Continue the search in `text`, which is all that has arrived so far."""
        try:
            while self.outcome is None:
                if self._is_at_value:
                    self._enter_value(text)
                else:
                    self._read_member(text)
        except json.JSONDecodeError:
            return  # The value may just be incomplete.
        except RecursionError, ValueError:
            self.outcome = IdOutcome.UNREADABLE

    def _enter_value(self, text: str) -> None:
        """Take the next value as the id if the path ends there, and otherwise step into it."""
        offset = _token_at(text, self._offset)
        is_id = self._depth == len(self._member_names)
        if is_id and text[offset] == '"':
            self.value = _decode_value(text, offset)[0].encode()
            is_valid = 0 < len(self.value) <= ID_BYTES_MAX
            self.outcome = IdOutcome.FOUND if is_valid else IdOutcome.UNREADABLE
        elif is_id:
            is_null = text[offset] == "n"
            self.outcome = IdOutcome.ABSENT if is_null else IdOutcome.UNREADABLE
        elif text[offset] == "{":
            self._offset = offset + 1
            self._is_at_value = False
        elif self._depth or text[offset] == "[":
            # This is JSON, but the path leads through something other than an object.
            self.outcome = IdOutcome.ABSENT
        else:
            self.outcome = IdOutcome.UNREADABLE

    def _read_member(self, text: str) -> None:
        """Enter the next member if it is on the path, and otherwise skip it and its comma."""
        offset = _token_at(text, self._offset, expected='"}')
        if text[offset] == "}":
            self.outcome = IdOutcome.ABSENT
            return
        name, offset = _decode_value(text, offset)
        offset = _token_at(text, offset, expected=":") + 1
        if name == self._member_names[self._depth]:
            self._offset = offset
            self._depth += 1
            self._is_at_value = True
            return

        _, offset = _decode_value(text, _token_at(text, offset))
        # Until a delimiter has arrived, a number may still get more digits.
        offset = _token_at(text, offset, expected=",}")
        self._offset = offset + 1 if text[offset] == "," else offset


def _token_at(text: str, start: int, expected: str = "") -> int:
    """Return the index of the next character that is not white space.

    Raise `JSONDecodeError` if there is none, or if `expected` is given and does not contain it.
    """
    found = _next_token(text, start)
    if found is None or (expected and found[0] not in expected):
        raise json.JSONDecodeError("expected more JSON", text, start)
    return found.start()


class JsonIdReader:
    """Looks for the ids of the given rules in the body of one response.

    Attributes:
        found: maps each rule's `KeyRule.label` to its id, in the form in which that is hashed.
    """

    def __init__(
        self, rules: Sequence[KeyRule], on_outcome: Callable[[IdOutcome], None], *, is_stream: bool
    ) -> None:
        """Prepare a search for each of `rules`.

        Args:
            on_outcome: called with the outcome for each rule, for the metrics.
            is_stream: whether the body consists of Server-Sent Events.
        """
        self.found: dict[str, bytes] = {}
        self._searches = [(rule, _MemberSearch(rule.learn)) for rule in rules]
        self._on_outcome = on_outcome
        self._is_stream = is_stream
        self._received = b""

    def feed(self, piece: bytes, *, ended: bool = False) -> bool:
        """Read the next piece of the body, and return whether `found` is complete."""
        self._received += piece[: SCANNED_BYTES_MAX - len(self._received)]
        ended = ended or len(self._received) >= SCANNED_BYTES_MAX
        # Skip a byte order mark, even if only a part of it has arrived.
        content = (
            b"" if BOM_UTF8.startswith(self._received) else self._received.removeprefix(BOM_UTF8)
        )
        if self._is_stream:
            content, is_event_complete = _data_of_first_event(content)
            ended = ended or is_event_complete

        text = content.decode(errors="surrogateescape")
        for _, search in self._searches:
            search.read(text)
        if not (ended or all(search.outcome for _, search in self._searches)):
            return False

        for rule, search in self._searches:
            self._on_outcome(search.outcome or (IdOutcome.UNREADABLE if text else IdOutcome.ABSENT))
            if search.outcome is IdOutcome.FOUND:
                self.found[rule.label] = _key_of(rule, search.value)
        self._searches.clear()
        return True


def _key_of(rule: KeyRule, issued_id: bytes) -> bytes:
    """Return the key that `rule` finds when a client sends the id `issued_id`."""
    if rule.kind.carrier is KeyCarrier.TARGET:  # In a URL, the client percent-encodes the id.
        issued_id = quote_from_bytes(issued_id).encode()
    return rule.form.normalize(issued_id)


def _data_of_first_event(stream: bytes) -> tuple[bytes, bool]:
    """Return the data so far of the first event that has any, and whether that event has ended."""
    content = b""
    for line in stream.splitlines():
        if line.startswith(b"data:"):
            content += b"\n" + line.removeprefix(b"data:")
        elif not line and content.strip():
            return content, True
    return content, False
