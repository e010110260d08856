"""Collects notes on what an import could not convert, printed as `FILE:LINE: OPTION: ADVICE`.

`ROUTE LOST` marks requests that no longer reach their target, `CLOSED NOW` and `OPEN NOW` a lost
access rule, and `NOT STICKY` lost session affinity. Every note fails `--strict`, unless its advice
ends with `HARMLESS`.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import field
from typing import Final, Protocol

from meshlb.foreign_config.source import SourceLine, printable
from meshlb.records import dataclass

LINES_SHOWN_MAX: Final = 6
OPTIONS_SHOWN_MAX: Final = 3
INSTEAD_SHOWN_MAX: Final = 400
FILE_SHOWN_MAX: Final = 4_096
"""The most line numbers, options, and characters of the advice and the file name in one note."""

_EXPOSED: Final = "OPEN NOW: "

CLOSED: Final = "CLOSED NOW: "
"""The prefix of the advice for a lost access rule whose place refuses everybody."""

NOT_STICKY: Final = "NOT STICKY: "
"""The prefix of the advice for a line whose session affinity is lost."""

ROUTE_LOST: Final = "ROUTE LOST: "
"""The prefix of the advice for a route, a site or a listener that the new file does not serve."""

HARMLESS: Final = " (harmless)"
"""The suffix of the advice for a line without which clients are served as before, such as a log."""

_LABELS: Final = (ROUTE_LOST, CLOSED, NOT_STICKY, _EXPOSED)
"""The labels, in the order in which their notes are printed."""

_ONLY_STICKS: Final = re.compile(
    r"(?:use-server|persist|balance rdp-cookie"  # HAProxy
    r"|jvm_route|session_sticky|consistent_hash|balancer_by_lua\w*"  # modules of nginx
    r"|persistence_(?:granularity|engine)|carp|(?:source|user)hash)(?![\w-])"  # keepalived, Squid
)
"""The options that meshlb lacks and that keep clients at a server; their notes are `NOT_STICKY`."""

IsOpen = bool | Callable[[], bool]


class SourceText(Protocol):
    """A piece of the old file."""

    @property
    def place(self) -> SourceLine:
        """The file and line where it begins."""

    @property
    def text(self) -> str:
        """The text of the piece."""


class Usage:
    """Records which lines the translators have carried over, and for which places.

    Lines and places are compared by identity, because one file may be included in several places.
    """

    def __init__(self) -> None:
        self._used: dict[tuple[int, int], object] = {}

    def mark(self, *lines: object, at: object = None) -> None:
        """Record that `lines` are converted with all their arguments, or have a note."""
        for line in lines:
            self._used[id(line), id(at)] = line, at  # This keeps their ids from being reused.

    def has(self, line: object, at: object = None) -> bool:
        """Return whether a line was marked for this place, or for all places."""
        return (id(line), id(at)) in self._used or (id(line), id(None)) in self._used


@dataclass(slots=True)
class Note:
    """The lines and options that share one advice."""

    lines: dict[int, None] = field(default_factory=dict)
    options: dict[str, None] = field(default_factory=dict)


@dataclass(slots=True)
class Notes:
    """All notes of one import. Options with the same advice share a note.

    `is_open` says whether the finished file admits any client; if not, no note says `OPEN NOW`.
    """

    is_open: bool = True
    _added: dict[tuple[SourceLine, str, str, IsOpen], None] = field(default_factory=dict)

    def add(self, place: SourceLine, what: str, instead: str, *, exposes: IsOpen = False) -> None:
        """Add a note that `what` at `place` was not carried over.

        Args:
            place: the line of the old file.
            what: the option, as it is written there.
            instead: what to do, or why nothing needs to be done.
            exposes: whether the old proxy used the option to refuse requests that meshlb lets
                through; or a function that returns this once the new file is complete.
        """
        if _ONLY_STICKS.match(what) and not instead.startswith((CLOSED, ROUTE_LOST)):
            instead = NOT_STICKY + instead.removeprefix(NOT_STICKY)
        what = printable(what)
        instead = printable(instead, INSTEAD_SHOWN_MAX)
        self._added.setdefault((place, what, instead, exposes))

    def about(self, line: SourceText, instead: str, *, exposes: IsOpen = False) -> None:
        """Add a note on a whole line or directive; see `add`."""
        self.add(line.place, line.text, instead, exposes=exposes)

    def unsticks(self, line: SourceText, instead: str) -> None:
        """Add a `NOT STICKY` note: the session affinity of this line is lost."""
        self.about(line, NOT_STICKY + instead)

    def loses_route(self, line: SourceText, instead: str) -> None:
        """Add a `ROUTE LOST` note: the requests of this line now fail, or go elsewhere."""
        self.about(line, ROUTE_LOST + instead)

    @property
    def has_losses(self) -> bool:
        """Whether any note is not `HARMLESS`."""
        return any(
            label or not instead.endswith(HARMLESS) for label, _, instead, *_ in self._found()
        )

    def urgent(self) -> Iterator[str]:
        """Yield the notes that have a label in capitals."""
        return (line for line in self.lines() if any(mark in line for mark in _LABELS))

    def warnings(self) -> Iterator[str]:
        """Yield the notes on lost access rules, which say `CLOSED NOW` or `OPEN NOW`."""
        return (line for line in self.lines() if CLOSED in line or _EXPOSED in line)

    def each(self) -> Iterator[tuple[SourceLine, str, bool]]:
        """Yield the line and the text of each note, and whether it is a warning."""
        for place, what, instead, exposes in self._added:
            is_open = self.is_open and (exposes() if callable(exposes) else exposes)
            yield place, f"{what}: {instead}", is_open

    def __len__(self) -> int:
        return len(self._added)

    def _found(self) -> dict[tuple[str, ...], Note]:
        """Return the notes by their warning, file and advice."""
        found: dict[tuple[str, ...], Note] = {}
        for place, what, instead, exposes in self._added:
            is_open = self.is_open and (exposes() if callable(exposes) else exposes)
            key = (_EXPOSED, place.file, instead, what) if is_open else ("", place.file, instead)
            for mark in _LABELS:
                if instead.startswith(mark) and not is_open:
                    key = (mark, place.file, instead.removeprefix(mark), what)
            note = found.setdefault(key, Note())
            note.lines.setdefault(place.line)
            note.options.setdefault(what)
        return found

    def lines(self) -> Iterator[str]:
        """Yield a line for each note: `urgent` ones first, and harmless ones last."""
        ordered = sorted(self._found().items(), key=_rank)
        for (warning, file, instead, *_), note in ordered:
            lines = _some([str(line) for line in sorted(note.lines)], LINES_SHOWN_MAX)
            options = _some(list(note.options), OPTIONS_SHOWN_MAX)
            yield f"{printable(file, FILE_SHOWN_MAX)}:{lines}: {warning}{options}: {instead}"


def _rank(item: tuple[tuple[str, ...], Note]) -> tuple[int, bool, str, int]:
    (label, file, instead, *_), note = item
    return (*_LABELS, "").index(label), instead.endswith(HARMLESS), file, min(note.lines)


def _some(texts: list[str], most: int) -> str:
    shown = ", ".join(texts[:most])
    return shown if len(texts) <= most else f"{shown} and {len(texts) - most} more"


NO_COUNTERPART: Final = "has no counterpart in meshlb"

KNOWN_BY: Final = NOT_STICKY + (
    "meshlb recognises clients by a cookie, a header, a parameter, the path or their address"
)
SAME_NAME: Final = "meshlb finds a key only under the name that it was set with"
DASHBOARD: Final = "the dashboard and the metrics are at http://127.0.0.1:7900/"
PREFIXED_REDIRECTS: Final = (
    "to add the `strip_prefix` of a route to redirects, set its `map_locations = true`; for other "
    "changes, applications find the scheme in X-Forwarded-Proto, and the host in Host"
)
NO_RATE: Final = "meshlb cannot limit this rate"
NOT_CACHED: Final = "meshlb does not cache responses"
ONE_BACKEND: Final = "meshlb sends each request to one backend"
OWN_ADDRESS: Final = "meshlb connects to backends from the machine's own address"
OWN_TLS: Final = "meshlb chooses ciphers and curves itself, for TLS 1.2 and 1.3"
TICKETS: Final = "clients get session tickets: set `resumption = false` in `tls` to end that"
RESOLVER: Final = "meshlb looks up the names of backends with the system's resolver"
NO_HTTP3: Final = "HTTP/3 is not supported: clients will use TCP"
NO_PAGE: Final = "expected a file with an error page on this machine: set one in `error_pages`"


def unset(proxy: str, *variables: str) -> str:
    """Return the advice for an option whose environment variables are not set."""
    names = " ".join(f"${each}" for each in dict.fromkeys(variables))
    return (
        f"not set in the environment of this command: {names}. Set it as for {proxy}, and import "
        "again"
    )


def table(noted: Mapping[str, str]) -> dict[str, str]:
    """Return {keyword: advice}; each key of `noted` has keywords that are separated by spaces."""
    return {word: instead for words, instead in noted.items() for word in words.split()}
