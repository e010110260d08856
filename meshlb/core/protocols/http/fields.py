"""Finds the end of an HTTP/1 head, and parses its header fields.

The grammar of field lines is that of RFC 9112 section 5, without obs-fold, bare CR or LF, or
control characters. `FieldReader` splits the lines into those that the proxy interprets and those
that it forwards. What a field means is up to `request` and `response`; the `ErrorFactory` that they
pass in decides whether an error is the client's or the backend's.

A header block (`block`) is everything after the start line, from the LF of that line up to and
including the empty line. For example, it is an LF, `Host: a`, and two CRLF. Because of the LF in
front, a field can be found by searching for an LF and its name.

Blocks differ, but their lines repeat: of the dozen lines that a browser sends, only the cookie is
unique to it, and perhaps the referring page. So parsed lines are cached, and a new block costs
little more than a look-up for each line.

The end of a head is found without scanning any byte twice. A head over the limit, a head with a
bare LF, and bytes that cannot start a head (a client that speaks TLS to a plain port) are refused
at once, without waiting for more.
"""

import re
from collections.abc import Callable, Iterable
from typing import Final

from meshlb.bounded import BriefCache, Memo
from meshlb.errors import DownstreamError, LongResponseHeadError, MeshlbError, UpstreamError
from meshlb.records import dataclass

TOKEN_CHAR = rb"[!#$%&'*+\-.^_`|~0-9A-Za-z]"
PUNCTUATION_CHAR = rb"[!#$%&'*+\-.^_`|~]"
"""Matches a character that a field name may contain, other than a letter or a digit."""

VALUE_CHAR = rb"[\t\x20-\x7e\x80-\xff]"

PROXY_FIELDS: Final = rb"proxy-(?:authenticate|authentication-info|authorization|connection)"
"""Matches the hop-by-hop fields that a client and its proxy exchange. Other fields that start with
`proxy-` are forwarded.
"""

CLIENT_ADDRESS_FIELDS: Final = (b"X-Real-IP", b"X-Client-IP", b"Client-IP")
"""The fields that applications prefer to `X-Forwarded-For`, so only trusted proxies may send them.

Those of a single CDN, such as `CF-Connecting-IP`, are not among them: sites behind that CDN rely on
them without listing its networks.
"""

FIELDS_MAX = 100
"""The maximum number of field lines in a head, unless the caller sets another limit."""

RESPONSE_FIELDS_MAX = 1_000
"""The maximum number of field lines in a backend's response, and in its trailers: some applications
send a `Link` for each file of a page, or a `Server-Timing` for each query."""

_LINE = rb"(?:%b" + TOKEN_CHAR.replace(b"%", b"%%") + rb"++):[ \t]*+(" + VALUE_CHAR + rb"*+)"
"""Matches a valid field line without its CRLF, and captures the value. `FieldReader` fills the `%b`
with further alternatives for the name.
"""

is_field_line = re.compile(_LINE % b"").fullmatch
is_field_value = re.compile(VALUE_CHAR + rb"*+").fullmatch

CACHED_LINES_MAX: Final = 8_192
"""The maximum number of lines that a `FieldReader` caches as valid and not to be interpreted."""
CACHED_LINE_BYTES_MAX: Final = 256
"""The maximum length of such a cached line."""

FieldsByName = dict[bytes, list[bytes]]
"""Field values by lower-case name, in the order of their lines, without surrounding whitespace."""

ErrorFactory = Callable[[int, str], MeshlbError]
"""A function that creates the exception for a protocol violation, from a status and a reason."""


def client_fault(status: int, reason: str) -> MeshlbError:
    """Return the error for a violation in a request."""
    return DownstreamError(status, reason)


def backend_fault(status: int, reason: str) -> MeshlbError:
    """Return the error for a violation in a response: the client gets 502, whatever the status.

    `status` is accepted only so that this function is an `ErrorFactory`.
    """
    return UpstreamError(502, f"invalid response: {reason}")


@dataclass(slots=True)
class FieldLine:
    """A parsed header line whose name a `FieldReader` looks for.

    The class is not frozen, because that would double the cost of creating it.
    """

    text: bytes
    """The whole line, without its CRLF."""
    name: bytes
    """The name in lower case."""
    value: bytes
    is_forwarded: bool
    """Whether the line also stays among the lines that are forwarded."""


def without_outer_tabs(line: bytes) -> bytes:
    """Return a field line without the whitespace around its value, if that contains a tab.

    By RFC 9110 5.5, the whitespace is not part of the value, but some servers strip only spaces:
    llhttp takes `chunked` followed by a tab for another coding. So no tab is forwarded there.
    """
    name, colon, value = line.partition(b":")
    stripped = value.strip(b" \t")
    if b"\t" not in value or value.count(b"\t") == stripped.count(b"\t"):
        return line  # Any tabs are inside the value.
    return b"%b%b %b" % (name, colon, stripped)


class FieldReader:
    """Splits header blocks into lines to interpret and lines to forward, and caches the lines."""

    def __init__(
        self,
        names: Iterable[bytes],
        *,
        forwarded_names: Iterable[bytes] = (),
        fields_max: int,
        too_many_status: int,
        make_error: ErrorFactory,
    ) -> None:
        """Create a reader.

        Args:
            names: the fields to interpret, as lower-case regular expressions.
            forwarded_names: those of `names` that are forwarded unchanged as well. The lines of the
                other `names` are removed.
            fields_max: the maximum number of lines.
            too_many_status: the status for a head with more lines.
            make_error: creates the exception for a protocol violation.
        """
        # Group 1 captures the name if it is one of `names`; any other token matches too.
        name_alternatives = b"(?i:(" + b"|".join(names) + b"))(?=:)|"
        self._match_line = re.compile(_LINE % name_alternatives).fullmatch
        self._forwarded_names = frozenset(forwarded_names)
        self._fields_max = fields_max
        self._too_many_status = too_many_status
        self._make_error = make_error
        self._uninterpreted_lines: BriefCache[bytes, None] = BriefCache()
        """A cache of valid lines that have none of the reader's `names`."""
        self._interpreted_lines: Memo[FieldLine] = Memo()
        """A cache of parsed lines that have one of the reader's `names`."""

    def split(self, block: bytes) -> tuple[list[FieldLine], bytes]:
        """Return the parsed lines that have one of the reader's names, and the lines to forward.

        Raises:
            MeshlbError: 400 if a line is malformed, or the reader's status for too many lines.
        """
        lines = block[1:].split(b"\r\n")
        # The two CRLF at the end leave two empty items.
        if len(lines) < 2 or lines.pop() or lines.pop():
            raise self._make_error(400, "a head does not end with an empty line")
        if b"\t" in block:
            lines = [without_outer_tabs(line) for line in lines]
        if len(lines) > self._fields_max:
            raise self._make_error(self._too_many_status, f"more than {self._fields_max} fields")

        interpreted = []
        # For a subclass of dict, `in` is faster on the keys than on the dict itself.
        uninterpreted = self._uninterpreted_lines.keys()
        for text in [text for text in lines if text not in uninterpreted]:
            line = self._interpreted_lines.get(text) or self._parse_line(text)
            if line is not None:
                interpreted.append(line)
                if not line.is_forwarded:
                    lines.remove(text)
        lines.append(b"")  # for the CRLF of the last one
        return interpreted, b"\r\n".join(lines)

    def _parse_line(self, text: bytes) -> FieldLine | None:
        """Validate and cache a line; return None if it has none of the reader's names."""
        match = self._match_line(text)
        if match is None:
            raise self._make_error(400, "a field line is malformed")
        name = match[1]
        if name is None:
            if len(text) <= CACHED_LINE_BYTES_MAX:
                self._uninterpreted_lines.keep(text, None, CACHED_LINES_MAX)
            return None
        name = name.lower()
        line = FieldLine(
            text, name, match[2].rstrip(b" \t"), is_forwarded=name in self._forwarded_names
        )
        self._interpreted_lines.keep(text, line)
        return line


def by_name(lines: Iterable[FieldLine]) -> FieldsByName:
    """Return the values of `lines` by name."""
    found: FieldsByName = {}
    for line in lines:
        if line.name in found:
            found[line.name].append(line.value)
        else:
            found[line.name] = [line.value]
    return found


NON_HYPHEN_PUNCTUATION: Final = b"!#$%&'*+.^_`|~"
"""The characters that a field name may contain besides letters, digits and hyphens."""

_punctuation_to_hyphen = bytes.maketrans(NON_HYPHEN_PUNCTUATION, b"-" * len(NON_HYPHEN_PUNCTUATION))


def hyphenated(name: bytes) -> bytes:
    """Return `name` in lower case, with a hyphen for every special character.

    An application may not be able to distinguish fields for which the result is the same. CGI,
    WSGI, Rack and PHP pass fields on as variables: `X-User` and `X_User` both become `HTTP_X_USER`,
    and on some servers so does `X.User`.
    """
    return name.lower().translate(_punctuation_to_hyphen)


is_plain_name = re.compile(rb"[-0-9A-Za-z]++").fullmatch
"""Matches a field name that `hyphenated` cannot confuse with another one."""

_line_with_punctuation = re.compile(
    rb"\n[-0-9A-Za-z]*+" + TOKEN_CHAR + rb"++:" + VALUE_CHAR + rb"*+\r(?=\n)"
)


def with_plain_names(block: bytes) -> bytes:
    """Return `block` without the fields that fail `is_plain_name`. Malformed lines stay."""
    return _line_with_punctuation.sub(b"", block)


def without_fields(
    lines: bytes, names: Iterable[bytes], *, include_lookalikes: bool = False
) -> bytes:
    """Return the valid field `lines` without those that have one of the lower-case `names`.

    If `include_lookalikes` is true, also remove fields whose name becomes one of `names` when
    `hyphenated`, such as `X_User` for `x-user`. This function is slow, so ordinary requests avoid
    it.
    """
    dropped = frozenset(names)
    return filter_fields(
        lines,
        lambda name: (
            name.lower() in dropped or (include_lookalikes and hyphenated(name) in dropped)
        ),
    )


def filter_fields(lines: bytes, is_dropped: Callable[[bytes], bool]) -> bytes:
    """Return the valid field `lines` without those whose name `is_dropped`. This is slow."""
    kept = [
        line + b"\r\n"
        for line in lines.split(b"\r\n")[:-1]
        if not is_dropped(line.partition(b":")[0])
    ]
    return b"".join(kept)


def field_value(block: bytes, name: bytes) -> bytes | None:
    """Return the value of the field with the lower-case `name` in a valid `block`, or None.

    Several values are joined by a comma and a space.
    """
    lowered = block.lower()
    prefix = b"\n" + name + b":"
    values = []
    position = lowered.find(prefix)
    while position >= 0:
        end = block.index(b"\r", position)
        values.append(block[position + len(prefix) : end].strip(b" \t"))
        position = lowered.find(prefix, end)
    return b", ".join(values) if values else None


def split_list(value: bytes) -> list[bytes]:
    """Return the non-empty items of a comma-separated list (RFC 9110 5.6.1), as they are spelt."""
    return [item for part in value.split(b",") if (item := part.strip(b" \t"))]


def list_items(values: Iterable[bytes]) -> list[bytes]:
    """Return the non-empty items of a comma-separated list over several fields, in lower case."""
    return split_list(b",".join(values).lower())


WEIGHTS_MAX: Final = 32
"""The maximum number of items that `weights_of` reads; browsers send fewer than ten."""

_is_weight = re.compile(rb"[01](?:\.\d*)?|\.\d+").fullmatch


def weights_of(value: bytes) -> dict[bytes, float]:
    """Return the lower-case items of a list such as `Accept`, with their q-values.

    An item whose q-value is malformed gets 0, which means not acceptable. See RFC 9110 12.4.2.
    """
    weights = {}
    for item in value.lower().split(b",", WEIGHTS_MAX)[:WEIGHTS_MAX]:
        name, *parameters = item.split(b";")
        weight = b"1"
        for key, _, parameter_value in (parameter.partition(b"=") for parameter in parameters):
            if key.strip() == b"q":
                weight = parameter_value.strip()
        weights[name.strip()] = float(weight) if _is_weight(weight) else 0.0
    return weights


HEAD_BYTES_MAX: Final = 32 << 10
"""The largest head of a request, unless the caller sets another limit."""

RESPONSE_HEAD_BYTES_MAX: Final = 256 << 10
"""The largest head of a response, which is as much as browsers accept; a larger one results in a
502."""

EMPTY_LINES_MAX: Final = 8
"""The maximum number of empty lines in front of a head. One is common, from clients that end a body
with one."""

_HEAD_END: Final = b"\r\n\r\n"
_CR: Final = 13
_SPACE: Final = 32
_DELETE: Final = 127
_RESPONSE_PREFIX: Final = b"HTTP/"
_TOO_MANY_EMPTY_LINES: Final = b"\r\n" * (EMPTY_LINES_MAX + 1)


def find_head_end(
    buffer: bytes | bytearray,
    *,
    limit: int = HEAD_BYTES_MAX,
    scanned: int = 0,
) -> int:
    """Return the length of the head at the start of `buffer`, or -1 if it is incomplete.

    Empty lines in front (RFC 9112 2.2) are part of the head.

    Args:
        scanned: how many bytes of `buffer` an earlier call has already searched.

    Raises:
        DownstreamError: 431 over the limit; 400 for a bare LF, too many empty lines, or a first
            byte that cannot start a head.
    """
    # The four bytes of the end may begin in the part that was already searched.
    end_offset = buffer.find(_HEAD_END, scanned - 3 if scanned > 3 else 0)
    if end_offset >= 0 and buffer[0] == _CR:
        # The buffer starts with empty lines, which are not the end of the head.
        if buffer.startswith(_TOO_MANY_EMPTY_LINES):
            raise DownstreamError(400, "empty lines instead of a head")
        empty_line_bytes = len(buffer) - len(buffer.lstrip(b"\r\n"))
        end_offset = buffer.find(_HEAD_END, max(empty_line_bytes, scanned - 3))
    if end_offset >= 0:
        if end_offset + 4 > limit:
            raise DownstreamError(431, f"the head is longer than {limit} bytes")
        return end_offset + 4

    # The head is incomplete. Refuse it now if further bytes cannot make it valid.
    if len(buffer) >= limit:
        raise DownstreamError(431, f"the head is longer than {limit} bytes")
    if buffer and not _SPACE < buffer[0] < _DELETE and buffer[0] != _CR:
        raise DownstreamError(400, "not an HTTP request; perhaps it is TLS")
    if buffer.count(b"\n", scanned) != buffer.count(b"\r\n", max(scanned - 1, 0)):
        raise DownstreamError(400, "a line of the head ends in a bare LF")
    return -1


def find_response_end(buffer: bytes, *, scanned: int = 0) -> int:
    """Return the length of the response head at the start of `buffer`, or -1 if it is incomplete.

    Its lines may end in a bare LF; `scanned` is the same as in `find_head_end`.

    Raises:
        UpstreamError: 502 over the limit, or if the first bytes cannot start a response.
    """
    limit = RESPONSE_HEAD_BYTES_MAX

    # The empty line at the end is a CRLF or a bare LF, whichever comes first. The LF before it may
    # be in the part that was already searched.
    start = scanned - 2 if scanned > 2 else 0
    end = buffer.find(b"\n\r\n", start)
    if end >= 0:
        end += 3
        bare_lf_offset = buffer.find(b"\n\n", start, end)
    else:
        bare_lf_offset = buffer.find(b"\n\n", start)
    if bare_lf_offset >= 0:
        end = bare_lf_offset + 2
    if end > limit or (end < 0 and len(buffer) >= limit):
        reason = f"invalid response: the head is longer than {limit} bytes"
        raise LongResponseHeadError(502, reason)
    if end < 0 and not buffer.startswith(_RESPONSE_PREFIX[: len(buffer)]):
        raise backend_fault(400, "it does not begin with HTTP/")
    return end
