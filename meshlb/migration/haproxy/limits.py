"""Converts HAProxy's rate limits, and knows the stick tables in which it counts the rates.

A rate limit has three parts in HAProxy: a `stick-table` that stores a rate, a `track-sc` rule that
counts clients in it, and a test such as `sc_http_req_rate(0) gt 100`. They become a `limit` if the
table counts requests or connections by the client's address, or requests by a header.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from meshlb.migration.draft import Options, parse_number
from meshlb.migration.haproxy.conditions import Acls, tests_in
from meshlb.migration.haproxy.syntax import Line, last_line, seconds_of, word_after
from meshlb.records import dataclass

_RATE_TEST: Final = re.compile(
    r"(?:(?P<own>src),table_|src_|sc(?P<number>\d)?_)(?P<what>http_req|conn)_rate"
    r"(?:\((?P<given>[\w.,-]*)\))? (?:-m int )?(?P<above>gt|ge) (?P<most>\d{1,9})",
    re.ASCII,
)
"""Matches a test that a rate is too high, such as `sc0_http_req_rate(my_table) gt 100`.

The group `number` is the sticky counter, `given` the arguments, and `most` the threshold.
"""
_TRACK_SC: Final = re.compile(r"track-sc(\d?)(?:\((\d)\))?")
"""Matches `track-sc0` and `track-sc(0)`, and captures the number of the counter."""
_HEADER_FETCH: Final = re.compile(r"(?:req\.)?f?hdr(?:_ip)?\(([\w-]+)(?:,-?\d+)?\)")
_CLIENT_ADDRESS_HEADERS: Final = ("x-forwarded-for", "x-real-ip")
"""The headers that are taken to hold the client's address."""


@dataclass(frozen=True, slots=True)
class RateLimitDraft:
    """A rate limit, as the `limit` options of a route or a listener.

    `tracking_line` is the `track-sc` line that counts the clients; `acls` are the ACLs of its
    section.
    """

    options: Options
    tracking_line: Line
    acls: Acls

    @property
    def limits_connections(self) -> bool:
        """Whether it limits connections rather than requests."""
        return "connections" in self.options


class StickTables:
    """The stick tables of a configuration."""

    def __init__(self, sections: Iterable[tuple[str, Sequence[Line]]]) -> None:
        """Read the stick tables of `sections`, each of which has a name and lines."""
        self._tables: dict[str, Line] = {}
        self._matched_samples: dict[str, list[str]] = {}
        """For each table, the samples that `stick on` and `stick match` lines look up in it."""
        for name, lines in sections:
            for line in lines:
                match line.words:
                    case ("stick-table", *_):
                        self._tables[name] = line
                    case ("table", table, *_):  # This is in a `peers` section.
                        self._tables[f"{name}/{table}"] = line
                    case ("stick", "on" | "match", key, *rest):
                        self._matched_samples.setdefault(
                            word_after(rest, "table") or name, []
                        ).append(key)

    def line_of(self, table: str) -> Line | None:
        """Return the line that declares a table."""
        return self._tables.get(table)

    def expiry_s(self, table: str) -> float | None:
        """Return how long a table keeps an unused entry; None if there is no limit."""
        line = self._tables.get(table)
        return seconds_of(word_after(line.words, "expire")) if line else None

    def key_length(self, table: str) -> int | None:
        """Return how many bytes of a string key a table keeps; None if its keys are not strings."""
        line = self._tables.get(table)
        if line is None or word_after(line.words, "type") != "string":
            return None
        # Without `len`, HAProxy keeps 31 bytes.
        return parse_number(word_after(line.words, "len") or "31")

    def samples_matched_in(self, table: str) -> Sequence[str]:
        """Return the samples by which any section looks up a server in a table."""
        return self._matched_samples.get(table, ())

    def rates_in(
        self, rules: Iterable[Line], acls: Acls, sections: Sequence[tuple[Sequence[Line], Acls]]
    ) -> dict[str, RateLimitDraft]:
        """Return the limit for each test in `rules` that can become one, by the test's text.

        `sections` has the lines and ACLs of the section with these rules, and of the others through
        which its requests pass. They are searched for the `track-sc` rule.
        """
        limits = {}
        for words in tests_in(rules, acls):
            text = " ".join(words)
            match = _RATE_TEST.fullmatch(text)
            if match is not None and (rate := self._limit_for(match, sections)) is not None:
                limits[text] = rate
        return limits

    def _limit_for(
        self, test: re.Match[str], sections: Sequence[tuple[Sequence[Line], Acls]]
    ) -> RateLimitDraft | None:
        """Return the limit for a match of `_RATE_TEST`; None if meshlb cannot express it."""
        arguments = [argument for argument in (test["given"] or "").split(",") if argument]
        counter = test["number"]
        if test[0].startswith("sc_") and arguments:  # As in `sc_http_req_rate(0,my_table)`.
            counter = arguments.pop(0)
        tested_table = "".join(arguments)

        # Find the `track-sc` line that counts what the test reads.
        for lines, acls in sections:
            for line in lines:
                tracked = _tracked_by(line)
                # `counter` is the N of `track-scN`; None for a test by address, which names none.
                if tracked is None or counter not in (None, tracked[0]):
                    continue
                key_options = _limit_key_options(tracked[1])
                tracked_table = word_after(line.words, "table")
                if tested_table and tracked_table and tested_table != tracked_table:
                    continue
                if counter is None and key_options != {}:
                    continue  # A `src_…` test needs a line that counts by the client's address.

                # The table's line has the period of the rate, as in `store http_req_rate(10s)`.
                own_table = last_line(lines, "stick-table")
                table_name = tracked_table or tested_table
                table_line = self._tables.get(table_name) if table_name else own_table
                period = re.search(
                    rf"\b{test['what']}_rate\((\w+)\)",
                    "" if table_line is None else table_line.text,
                )
                per_s = None if period is None else seconds_of(period[1])

                limit = int(test["most"])
                if test["above"] == "ge":  # The threshold itself is already refused.
                    limit -= 1
                unit = "requests" if test["what"] == "http_req" else "connections"
                if not (per_s and limit > 0) or key_options is None:
                    return None
                if key_options and unit == "connections":
                    return None  # Connections cannot be counted by a header.
                return RateLimitDraft({unit: limit, "per": per_s, **key_options}, line, acls)
        return None


def _tracked_by(line: Line) -> tuple[str, str] | None:
    """Return (counter, key) of a tracking line: ("0", "src") for `track-sc0 src`; else None."""
    for index, word in enumerate(line.words[1:3], 1):
        if match := _TRACK_SC.fullmatch(word):
            return match[1] or match[2] or "", "".join(line.words[index + 1 :][:1])
    return None


def _limit_key_options(key: str) -> Options | None:
    """Return the options of a `limit` that counts clients by the sample `key`.

    They are empty for the client's address, which is the default. None means that a limit cannot
    use this sample.
    """
    header = _HEADER_FETCH.fullmatch(key)
    if key == "src" or (header and header[1].lower() in _CLIENT_ADDRESS_HEADERS):
        return {}
    return {"by": "header", "name": header[1]} if header else None
