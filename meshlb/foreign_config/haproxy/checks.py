"""Converts HAProxy's health checks into the `health` of a pool.

Where a request cannot be carried over, the probe only connects; otherwise it would take down
backends that work.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from meshlb.core.expressions import ExpressionError
from meshlb.core.protocols import mysql
from meshlb.foreign_config.body_patterns import with_ends_of_pcre
from meshlb.foreign_config.draft import Options, PoolDraft, fits, parse_number
from meshlb.foreign_config.haproxy.syntax import Line, after, last_line
from meshlb.foreign_config.notes import Notes
from meshlb.foreign_config.routing.expressions import is_found
from meshlb.records import dataclass

_NOT_EXAMINED: Final = "probes do not examine this, so a backend that fails it still gets clients"
_CONNECTS: Final = (
    "meshlb cannot make this check, so the probe only connects: set `health.path` or `health.step`"
)
_ELSEWHERE: Final = (
    "meshlb probes the address of the backend itself, so a backend that fails the old check "
    "still gets clients"
)

_STEP_OPTIONS: Final = {
    "send": "send",
    "send-binary": "send_hex",
    "expect string": "expect",
    "expect rstring": "expect_regex",
    "expect binary": "expect_hex",
}
_BODY_OPTIONS: Final = {
    "string": "expect",
    "rstring": "expect_regex",
    "! string": "reject",
    "! rstring": "reject_regex",
}
_EXPECT_OPTIONS: Final = frozenset(
    ("comment", "error-status", "min-recv", "ok-status", "on-error", "on-success", "status-code")
)


@dataclass(frozen=True, slots=True)
class ServerCheck:
    """A checked `server` line: its parameters (`given`), and the port of its address.

    `options` belong to its meshlb backend, or to the pool if the line stands for several backends.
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


def without_replaced_rules(inherited: Sequence[Line], own: Sequence[Line]) -> Sequence[Line]:
    """Return the lines `inherited` from `defaults`, minus check rules if `own` has any."""
    if any(_is_rule(line) or line.words[:2] == ("option", "httpchk") for line in own):
        return [line for line in inherited if not _is_rule(line)]
    return inherited


def _is_rule(line: Line) -> bool:
    return line.words[0] == "tcp-check" or (
        line.words[0] == "http-check" and line.value in ("connect", "expect", "send")
    )


def is_of_checks(line: Line) -> bool:
    """Return whether `read_checks` converts a line, or notes it, if any server is checked."""
    kinds = ("httpchk", "mysql-check", "redis-check", "smtpchk", "ssl-hello-chk")
    return _is_rule(line) or (_is_check(line) and line.value in kinds)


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
    if any(
        otherwise.get("scheme") == "https" and each.given.get("verify", "none") != "none"
        for each, otherwise in asked
    ):
        notes.about(first, "probes accept any certificate")
    if kind == "httpchk":
        _read_page(kinds[-1], lines, health, notes)
    elif kind == "redis-check":
        health["step"] = [{"send": "*1\r\n$4\r\nPING\r\n", "expect": "+PONG"}]
    elif kind == "mysql-check":
        health["step"] = mysql.login_steps(after(first.words, "user"))
    elif kind == "smtpchk":
        hello = " ".join(first.words[2:4]) if first.words[3:] else "HELO localhost"
        good = {"expect_regex": r"(?m)^2\d\d( [^\n]*|\r)\n"}
        health["step"] = [good, {"send": f"{hello}\r\n", **good}, {"send": "QUIT\r\n"}]
    elif kind == "tcp-check":
        _read_steps(lines, health, notes)


def _read_steps(lines: Sequence[Line], health: Options, notes: Notes) -> None:
    """Read the `tcp-check` lines, up to the first one that cannot be carried over."""
    rules = [line for line in lines if line.words[0] == "tcp-check" and line.value != "comment"]
    if connects := [line for line in rules[1:] if line.value == "connect"]:
        notes.about(connects[0], _CONNECTS)
        return
    for line in rules:
        kind = line.value
        value = "".join(line.words[2:3])
        if kind == "connect":
            continue
        if kind == "expect":
            match, value = _expectation(line)
            kind = f"expect {match}"
        option = _STEP_OPTIONS.get(kind)
        if not (option and value.isascii() and fits(f"pool.*.health.step.*.{option}", value)):
            notes.about(line, "the probe ends before this line: complete `health.step`")
            return
        health.setdefault("step", []).append({option: value})


def _read_page(check: Line, lines: Sequence[Line], health: Options, notes: Notes) -> None:
    """Read the request of `option httpchk`, and what is expected of the response."""
    given = check.words[2:]
    method, path, *more = given if given[1:] else ("OPTIONS", "".join(given) or "/")
    fields = _fields_in("".join(more))
    sent = [line for line in lines if line.words[:2] == ("http-check", "send")]
    for line in sent:
        rest = line.words[2:]
        method = after(rest, "meth") or method
        path = after(rest, "uri") or path
        at_fields = (at for at, word in enumerate(rest) if word == "hdr")
        fields |= {"".join(rest[at + 1 : at + 2]).lower(): rest[at + 2 :][:1] for at in at_fields}
    host = "".join(fields.pop("host", ()))
    own = ("connection", "content-length")
    request: Options = {
        "path": path,
        "method": "" if method == "GET" else method,
        "headers": {name: "".join(value) for name, value in fields.items() if name not in own},
        "body": after(sent[0].words, "body") if sent else "",
    }
    request = {option: value for option, value in request.items() if value}
    if (
        len(sent) > 1
        or "path" not in request
        or any(word.endswith("-lf") or "%[" in word for line in sent for word in line.words)
        or re.search(r"\n\r?\n.", "".join(more))
        or not all(fits(f"pool.*.health.{option}", value) for option, value in request.items())
    ):
        notes.about(check, _CONNECTS)
        return
    health |= request
    if fits("pool.*.health.host", host):
        health["host"] = host
    elif host:
        instead = "set `health.host` to a valid host name"
        notes.add(check.place, f"{check.text}: {host}", instead)
    if expects := [line for line in lines if line.words[:2] == ("http-check", "expect")]:
        _read_expects(expects, health, notes)


def _read_expects(expects: Sequence[Line], health: Options, notes: Notes) -> None:
    """Read `http-check expect`; with such lines, HAProxy accepts any status that none excludes."""
    statuses, is_read = {*range(200, 600)}, False
    for line in expects:
        kind, pattern = _expectation(line)
        option = None if health.get("method") == "HEAD" else _BODY_OPTIONS.get(kind)
        if left := statuses & (_expected(kind, pattern) or set()):
            statuses = left
            is_read = True
        elif option and option not in health and fits(f"pool.*.health.{option}", pattern):
            health[option], is_read = pattern, True
        else:
            notes.about(line, _NOT_EXAMINED)
    if is_read and statuses != {*range(200, 400)}:
        firsts = sorted(each for each in statuses if each - 1 not in statuses)
        lasts = sorted(each for each in statuses if each + 1 not in statuses)
        health["status"] = ",".join(
            str(first) if first == last else f"{first}-{last}"
            for first, last in zip(firsts, lasts, strict=True)
        )


def _fields_in(version: str) -> dict[str, Sequence[str]]:
    """Return the header fields that follow the HTTP version, as HAProxy before 2.2 wanted them."""
    named = (line.partition(":") for line in re.split(r"(?:\r|\\r)?(?:\n|\\n)", version)[1:])
    return {name.strip().lower(): (value.strip(),) for name, _, value in named if name.strip()}


def _expectation(line: Line) -> tuple[str, str]:
    """Return the kind of an `expect` line, such as `string` or `! string`, and its pattern."""
    rest = list(line.words[2:])
    while rest and rest[0] in _EXPECT_OPTIONS:
        del rest[:2]
    is_negated = rest[:1] == ["!"]
    kind, pattern, *_ = (*rest[is_negated:], "", "")
    return "! " * is_negated + kind, with_ends_of_pcre(pattern) if kind == "rstring" else pattern


def _expected(kind: str, pattern: str) -> set[int] | None:
    """Return the statuses that `http-check expect` accepts; None if it examines something else."""
    is_negated = kind.startswith("! ")
    kind = kind.removeprefix("! ")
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
