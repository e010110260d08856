"""Converts HAProxy's health checks into the `health` of a pool.

meshlb probes with a GET, and any status from 200 to 399 is good. Where a GET may fail although the
old check succeeds, the probe only connects; otherwise it would take down backends that work.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from meshlb.core.expressions import ExpressionError
from meshlb.migration.draft import Options, PoolDraft, fits, parse_number
from meshlb.migration.haproxy.syntax import Line, after, last_line
from meshlb.migration.notes import Notes
from meshlb.migration.routing.expressions import is_found
from meshlb.records import dataclass

_IS_GET: Final = "meshlb probes with a GET, and accepts any status from 200 to 399"
_CONNECTS: Final = (
    "meshlb can only probe with a GET, which this application may answer differently. The probe "
    "therefore only connects: set `health.path` to a page that says whether the application works"
)
_ELSEWHERE: Final = (
    "meshlb probes the address of the backend itself, so a backend that fails the old check "
    "still gets clients"
)

_GOOD: Final = range(200, 400)
_QUIET_FIELDS: Final = frozenset(("accept", "connection", "content-length", "user-agent"))
_EXPECT_OPTIONS: Final = frozenset(
    ("comment", "error-status", "min-recv", "ok-status", "on-error", "on-success", "status-code")
)


@dataclass(frozen=True, slots=True)
class ServerCheck:
    """The options of a `server` line that concern its checks, and the port of its address.

    `options` are those of the backend, or of the pool if the line stands for several backends.
    """

    given: Mapping[str, str]
    port: int
    options: Options

    def health_options(self, port: int | None, *, by_tls: bool) -> Options:
        """Return the `health` options for a check that uses another port or scheme than requests.

        `port` and `by_tls` are the settings of the section for all its checks.
        """
        port = port or parse_number(self.given.get("port", "")) or self.port
        is_own = self.given.keys().isdisjoint(("addr", "no-check-ssl", "port"))
        by_tls |= "check-ssl" in self.given or ("ssl" in self.given and is_own)
        asked: Options = {} if port == self.port else {"port": port}
        if by_tls != ("ssl" in self.given):
            asked["scheme"] = "https" if by_tls else "http"
        return asked


def read_checks(
    lines: Sequence[Line], servers: Sequence[ServerCheck], pool: PoolDraft, notes: Notes
) -> None:
    """Make the probes of `pool` like the checks of its `servers`, of which there is at least one.

    `lines` are those of the section; `notes` get the differences.
    """
    health = pool.options.setdefault("health", {})
    kinds = [line for line in lines if _is_check(line)]
    first = kinds[-1] if kinds else last_line(lines, "server") or lines[0]
    connect = last_line(lines, "http-check", "connect") or last_line(lines, "tcp-check", "connect")
    words = () if connect is None else connect.words
    if any("addr" in each.given for each in servers):
        notes.add(first.place, f"{first.text} at another address", _ELSEWHERE)
        return
    kind = "" if not kinds else kinds[-1].words[1]
    by_tls = "ssl" in words or kind == "ssl-hello-chk"
    port = parse_number(after(words, "port"))
    asked = [(each, each.health_options(port, by_tls=by_tls)) for each in servers]
    if all(otherwise == asked[0][1] for _, otherwise in asked):
        health |= asked[0][1]
    else:
        for each, otherwise in asked:
            each.options.update({"health": otherwise} if otherwise else {})
    is_own = not any("port" in otherwise for _, otherwise in asked)
    if any(
        otherwise.get("scheme") == "https" and each.given.get("verify", "none") != "none"
        for each, otherwise in asked
    ):
        notes.about(first, "probes accept any certificate")
    if kind == "httpchk":
        _read_page(kinds[-1], lines, pool, notes, is_own=is_own)


def _read_page(
    check: Line, lines: Sequence[Line], pool: PoolDraft, notes: Notes, *, is_own: bool
) -> None:
    """Read the page that `option httpchk` asks for, if a GET can ask for the same."""
    given = check.words[2:]
    method, path, *more = given if given[1:] else ("OPTIONS", "".join(given) or "/")
    fields = _fields_in("".join(more))
    sent = [line for line in lines if line.words[:2] == ("http-check", "send")]
    for line in sent:
        rest = line.words[2:]
        method, path = after(rest, "meth") or method, after(rest, "uri") or path
        at_fields = (at for at, word in enumerate(rest) if word == "hdr")
        fields |= {"".join(rest[at + 1 : at + 2]).lower(): rest[at + 2 :][:1] for at in at_fields}
    host = "".join(fields.pop("host", ()))
    expect = last_line(lines, "http-check", "expect")
    statuses = {*_GOOD} if expect is None else _expected(expect.words[2:])
    says_less = (
        (method not in ("GET", "HEAD") and is_own)
        or bool(fields.keys() - _QUIET_FIELDS)
        or any("body" in line.words for line in sent)
        or len(sent) > 1
        or (statuses is not None and not statuses.issubset(_GOOD))
    )
    if says_less or not fits("pool.*.health.path", path):
        notes.about(check, _CONNECTS)
        return
    pool.options["health"]["path"] = path
    if fits("pool.*.health.host", host):
        pool.options["health"]["host"] = host
    elif host:
        instead = "set `health.host` to a valid host name"
        notes.add(check.place, f"{check.text}: {host}", instead)
    if method != "GET":
        notes.about(check, _IS_GET)
    if statuses is None and expect is not None:
        notes.about(expect, _IS_GET)


def _fields_in(version: str) -> dict[str, Sequence[str]]:
    """Return the header fields that follow the HTTP version, as HAProxy before 2.2 wanted them."""
    named = (line.partition(":") for line in re.split(r"(?:\r|\\r)?(?:\n|\\n)", version)[1:])
    return {name.strip().lower(): (value.strip(),) for name, _, value in named if name.strip()}


def _expected(words: Sequence[str]) -> set[int] | None:
    """Return the statuses that `http-check expect` accepts; None if it examines something else."""
    rest = list(words)
    while rest and rest[0] in _EXPECT_OPTIONS:
        del rest[:2]
    is_negated = rest[:1] == ["!"]
    kind, pattern, *_ = (*rest[is_negated:], "", "")
    if kind == "status":
        found = _listed(pattern.split(","))
    elif kind == "rstatus":
        try:
            found = {status for status in range(100, 600) if is_found(pattern, str(status))}
        except ExpressionError:
            return None
    else:
        return None
    return {*range(100, 600)} - found if is_negated else found


def _listed(ranges: Iterable[str]) -> set[int]:
    """Return the statuses in `ranges` such as `200` and `200-299`."""
    found: set[int] = set()
    for each in ranges:
        first, _, last = each.partition("-")
        found.update(range(parse_number(first) or 0, (parse_number(last or first) or -1) + 1))
    return found


def _is_check(line: Line) -> bool:
    """Return whether a line chooses the kind of check; the last such line is in force."""
    return line.words[0] == "option" and line.value.endswith(("check", "chk"))
