"""Collects the notes that tell the user what an import could not convert.

A note is printed as `FILE:LINE: OPTION: ADVICE`. The serious ones also have a label:

- `ROUTE LOST`: requests no longer reach their target.
- `CLOSED NOW`: an access rule is lost, so everybody is refused where it applied.
- `OPEN NOW`: an access rule is lost, and `--leave-open` lets its clients through.
- `NOT STICKY`: session affinity is lost.

Every note makes `meshlb import --strict` fail, unless its advice ends with `HARMLESS`.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import field
from typing import Final, Protocol

from meshlb.foreign_syntax.source import SourceLine, printable
from meshlb.records import dataclass

LINES_SHOWN_MAX: Final = 6
OPTIONS_SHOWN_MAX: Final = 3
ADVICE_SHOWN_MAX: Final = 400
FILE_SHOWN_MAX: Final = 4_096
"""The most line numbers, options, and characters of the advice and the file name in one note."""

OPEN_NOW: Final = "OPEN NOW: "
"""The prefix of the advice for a lost access rule that stays open; only `closing` uses it."""

CLOSED: Final = "CLOSED NOW: "
"""The prefix of the advice for a lost access rule whose requests are now all refused."""

NOT_STICKY: Final = "NOT STICKY: "
"""The prefix of the advice for a line whose session affinity is lost."""

ROUTE_LOST: Final = "ROUTE LOST: "
"""The prefix of the advice for a route, a site or a listener that the new file does not serve."""

HARMLESS: Final = " (harmless)"
"""The suffix of the advice for a line without which clients are served as before, such as a log."""

_LABELS: Final = (ROUTE_LOST, CLOSED, NOT_STICKY, OPEN_NOW)
"""The labels, in the order in which their notes are printed."""

_AFFINITY_OPTIONS: Final = re.compile(
    r"(?:use-server|persist"  # HAProxy
    r"|jvm_route|session_sticky|consistent_hash|balancer_by_lua\w*"  # modules of nginx
    r"|persistence_(?:granularity|engine)|carp|(?:source|user)hash)(?![\w-])"  # keepalived, Squid
)
"""Matches the options for session affinity that meshlb lacks; their notes get `NOT_STICKY`."""


class SourceText(Protocol):
    """A line or directive of the imported file."""

    @property
    def place(self) -> SourceLine:
        """The file and line where it begins."""

    @property
    def text(self) -> str:
        """The text of the line or directive."""


@dataclass(slots=True)
class Note:
    """The line numbers and options that share one piece of advice; the dicts are ordered sets."""

    lines: dict[int, None] = field(default_factory=dict)
    options: dict[str, None] = field(default_factory=dict)


@dataclass(slots=True)
class Notes:
    """All notes of one import. Options with the same advice share a note."""

    _added: dict[tuple[SourceLine, str, str], None] = field(default_factory=dict)
    """The arguments of each call of `add`, as an ordered set."""

    def add(self, place: SourceLine, what: str, instead: str) -> None:
        """Add a note that an option of the imported file was not converted.

        Args:
            place: the position of the option in that file.
            what: the option, as it is written there.
            instead: what to do, or why nothing needs to be done.
        """
        if _AFFINITY_OPTIONS.match(what) and not instead.startswith((CLOSED, OPEN_NOW, ROUTE_LOST)):
            instead = NOT_STICKY + instead.removeprefix(NOT_STICKY)
        what = printable(what)
        instead = printable(instead, ADVICE_SHOWN_MAX)
        self._added.setdefault((place, what, instead))

    def add_for_line(self, line: SourceText, advice: str) -> None:
        """Add a note on a whole line or directive; see `add`."""
        self.add(line.place, line.text, advice)

    def add_not_sticky(self, line: SourceText, advice: str) -> None:
        """Add a `NOT STICKY` note: the session affinity of this line is lost."""
        self.add_for_line(line, NOT_STICKY + advice)

    def add_route_lost(self, line: SourceText, advice: str) -> None:
        """Add a `ROUTE LOST` note: the requests of this line now fail, or go elsewhere."""
        self.add_for_line(line, ROUTE_LOST + advice)

    @property
    def has_losses(self) -> bool:
        """Whether the import has lost anything that matters: a note that is not `HARMLESS`."""
        return any(
            label or not advice.endswith(HARMLESS) for label, _, advice, *_ in self._grouped()
        )

    def urgent(self) -> Iterator[str]:
        """Yield the lines of the notes that have a label, such as `ROUTE LOST`."""
        return (line for line in self.lines() if any(label in line for label in _LABELS))

    def warnings(self) -> Iterator[str]:
        """Yield the notes on lost access rules, which say `CLOSED NOW` or `OPEN NOW`."""
        return (line for line in self.lines() if CLOSED in line or OPEN_NOW in line)

    def each(self) -> Iterator[tuple[SourceLine, str]]:
        """Yield the position and the text of each note."""
        return ((place, f"{option}: {advice}") for place, option, advice in self._added)

    def __len__(self) -> int:
        return len(self._added)

    def _grouped(self) -> dict[tuple[str, ...], Note]:
        """Return the notes, grouped into the lines that will be printed.

        A key is (label, file, advice), with an empty label if the note has none. The key of a note
        with a label also has its option, so that different options are not merged.
        """
        groups: dict[tuple[str, ...], Note] = {}
        for source_line, option, advice in self._added:
            key: tuple[str, ...] = ("", source_line.file, advice)
            for label in _LABELS:
                if advice.startswith(label):
                    key = (label, source_line.file, advice.removeprefix(label), option)
            note = groups.setdefault(key, Note())
            note.lines.setdefault(source_line.line)
            note.options.setdefault(option)
        return groups

    def lines(self) -> Iterator[str]:
        """Yield a line to print for each note: those with a label first, and harmless ones last."""
        ordered = sorted(self._grouped().items(), key=_sort_key)
        for (label, file, advice, *_), note in ordered:
            line_numbers = _abbreviated_list(
                [str(line) for line in sorted(note.lines)], LINES_SHOWN_MAX
            )
            options = _abbreviated_list(list(note.options), OPTIONS_SHOWN_MAX)
            yield f"{printable(file, FILE_SHOWN_MAX)}:{line_numbers}: {label}{options}: {advice}"


def _sort_key(item: tuple[tuple[str, ...], Note]) -> tuple[int, bool, str, int]:
    (label, file, advice, *_), note = item
    return (*_LABELS, "").index(label), advice.endswith(HARMLESS), file, min(note.lines)


def _abbreviated_list(texts: list[str], count_max: int) -> str:
    """Join the first `count_max` of `texts` with commas, and add "and N more" for the rest."""
    joined = ", ".join(texts[:count_max])
    return joined if len(texts) <= count_max else f"{joined} and {len(texts) - count_max} more"


# Advice that is not specific to one proxy.
NO_COUNTERPART: Final = "has no counterpart in meshlb"

SUPPORTED_KEYS_ADVICE: Final = NOT_STICKY + (
    "meshlb recognises clients by a cookie, a header, a parameter, the path, their address, an MQTT"
    " client id or an RDP user name"
)
ROUTING_TOKEN_ADVICE: Final = NOT_STICKY + (
    'meshlb follows no routing token of an RDP connection broker; `by = "rdp"` reads the user name'
)
SAME_KEY_NAME_ADVICE: Final = "meshlb finds a key only under the name that it was set with"
DASHBOARD_ADVICE: Final = "the dashboard and the metrics are at http://127.0.0.1:7900/"
REDIRECT_PREFIX_ADVICE: Final = (
    "to add the `strip_prefix` of a route to redirects, set its `map_locations = true`; for other "
    "changes, applications find the scheme in X-Forwarded-Proto, and the host in Host"
)
KEPT_QUERY_ADVICE: Final = "the query now stays as the client sent it"
LONG_PAUSE_ADVICE: Final = (
    "a backend may now pause within a message only for `timeouts.idle` of the listener: set "
    "`stream_timeout` of the pool"
)
NO_RATE_LIMIT_ADVICE: Final = "meshlb cannot limit this rate"
NO_CACHE_ADVICE: Final = "meshlb does not cache responses"
ONE_BACKEND_ADVICE: Final = "meshlb sends each request to one backend"
SOURCE_ADDRESS_ADVICE: Final = "meshlb connects to backends from the machine's own address"
CIPHERS_ADVICE: Final = "meshlb chooses ciphers and curves itself, for TLS 1.2 and 1.3"
SESSION_TICKETS_ADVICE: Final = (
    "clients get session tickets: set `resumption = false` in `tls` to end that"
)
RESOLVER_ADVICE: Final = "meshlb looks up the names of backends with the system's resolver"
NO_HTTP3_ADVICE: Final = "HTTP/3 is not supported: clients will use TCP"
NO_ERROR_PAGE_ADVICE: Final = (
    "expected a file with an error page on this machine: set one in `error_pages`"
)


def unset_variables_advice(proxy: str, *variables: str) -> str:
    """Return the advice for an option whose environment variables are not set."""
    names = " ".join(f"${variable}" for variable in dict.fromkeys(variables))
    return (
        f"not set in the environment of this command: {names}. Set it as for {proxy}, and import "
        "again"
    )


def advice_table(advice_by_keywords: Mapping[str, str]) -> dict[str, str]:
    """Return {keyword: advice} from a mapping whose keys are keywords separated by spaces."""
    return {
        keyword: advice
        for keywords, advice in advice_by_keywords.items()
        for keyword in keywords.split()
    }
