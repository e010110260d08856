"""Converts HAProxy's rate limits: the counters of `track-sc`, and the tests of their rates.

A test such as `sc_http_req_rate(0) gt 100` becomes a limit if a stick table counts requests or
connections by the client's address, or requests by a header.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from meshlb.foreign_config.draft import Options, parse_number
from meshlb.foreign_config.haproxy.conditions import Acls, tests_in
from meshlb.foreign_config.haproxy.syntax import Line, after, last_line, seconds_of
from meshlb.records import dataclass

_TEST: Final = re.compile(
    r"(?:(?P<own>src),table_|src_|sc(?P<number>\d)?_)(?P<what>http_req|conn)_rate"
    r"(?:\((?P<given>[\w.,-]*)\))? (?:-m int )?(?P<above>gt|ge) (?P<most>\d{1,9})",
    re.ASCII,
)
_TRACKS: Final = re.compile(r"track-sc(\d?)(?:\((\d)\))?")
_HEADER: Final = re.compile(r"(?:req\.)?f?hdr(?:_ip)?\(([\w-]+)(?:,-?\d+)?\)")
_FORWARDED: Final = ("x-forwarded-for", "x-real-ip")


@dataclass(frozen=True, slots=True)
class RateLimitDraft:
    """A rate limit, as the `limit` options of a route or a listener.

    `tracking` is the `track-sc` line that counts the clients; `acls` are the ACLs of its section.
    """

    options: Options
    tracking: Line
    acls: Acls

    @property
    def is_of_connections(self) -> bool:
        """Whether it limits connections rather than requests."""
        return "connections" in self.options


class StickTables:
    """The stick tables of a configuration."""

    def __init__(self, sections: Iterable[tuple[str, Sequence[Line]]]) -> None:
        """Read the stick tables of `sections`, each of which has a name and lines."""
        self._tables: dict[str, Line] = {}
        self._matches: dict[str, list[str]] = {}
        for name, lines in sections:
            for line in lines:
                match line.words:
                    case ("stick-table", *_):
                        self._tables[name] = line
                    case ("table", table, *_):  # This is in a `peers` section.
                        self._tables[f"{name}/{table}"] = line
                    case ("stick", "on" | "match", key, *rest):
                        self._matches.setdefault(after(rest, "table") or name, []).append(key)

    def line_of(self, table: str) -> Line | None:
        """Return the line that declares a table."""
        return self._tables.get(table)

    def expiry_s(self, table: str) -> float | None:
        """Return how long a table keeps an unused entry; None if there is no limit."""
        line = self._tables.get(table)
        return seconds_of(after(line.words, "expire")) if line else None

    def key_length(self, table: str) -> int | None:
        """Return how many bytes of a text a table keeps; None if its keys are not texts."""
        line = self._tables.get(table)
        if line is None or after(line.words, "type") != "string":
            return None
        return parse_number(after(line.words, "len") or "31")

    def keys_matched_in(self, table: str) -> Sequence[str]:
        """Return the samples by which any section looks up a server in a table."""
        return self._matches.get(table, ())

    def rates_in(
        self, rules: Iterable[Line], acls: Acls, sections: Sequence[tuple[Sequence[Line], Acls]]
    ) -> dict[str, RateLimitDraft]:
        """Return the tests in `rules` that are limits, by their text.

        `sections` has the lines and ACLs of the section with these rules, and of others through
        which its requests pass.
        """
        found = {}
        for words in tests_in(rules, acls):
            text = " ".join(words)
            match = _TEST.fullmatch(text)
            if match is not None and (rate := self._rate(match, sections)) is not None:
                found[text] = rate
        return found

    def _rate(
        self, test: re.Match[str], sections: Sequence[tuple[Sequence[Line], Acls]]
    ) -> RateLimitDraft | None:
        numbers = [each for each in (test["given"] or "").split(",") if each]
        number = test["number"]
        if test[0].startswith("sc_") and numbers:
            number = numbers.pop(0)
        name = "".join(numbers)
        for lines, acls in sections:
            for line in lines:
                counted = _counted_by(line)
                if counted is None or number not in (None, counted[0]):
                    continue
                who = _client_options(counted[1])
                table = after(line.words, "table")
                if name and table and name != table:
                    continue
                if number is None and who != {}:
                    continue  # `src_` looks up the client's address.
                own = last_line(lines, "stick-table")
                kept = self._tables.get(table or name) if table or name else own
                period = re.search(
                    rf"\b{test['what']}_rate\((\w+)\)", "" if kept is None else kept.text
                )
                per_s = None if period is None else seconds_of(period[1])
                most = int(test["most"]) - (test["above"] == "ge")
                counts = "requests" if test["what"] == "http_req" else "connections"
                if not (per_s and most > 0) or who is None or (who and counts == "connections"):
                    return None
                return RateLimitDraft({counts: most, "per": per_s, **who}, line, acls)
        return None


def _counted_by(line: Line) -> tuple[str, str] | None:
    """Return (counter, key) of a tracking line: ("0", "src") for `track-sc0 src`; else None."""
    for at, word in enumerate(line.words[1:3], 1):
        if match := _TRACKS.fullmatch(word):
            return match[1] or match[2] or "", "".join(line.words[at + 1 :][:1])
    return None


def _client_options(key: str) -> Options | None:
    """Return the options that say who counts as one client; None if a limit cannot use `key`."""
    header = _HEADER.fullmatch(key)
    if key == "src" or (header and header[1].lower() in _FORWARDED):
        return {}
    return {"by": "header", "name": header[1]} if header else None
