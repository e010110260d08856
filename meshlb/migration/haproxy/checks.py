"""Converts HAProxy's health checks into the `health` of a pool, whose checks are called probes.

If the request of a check cannot be converted, the probe only opens a connection. A different
request could take down backends that work.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from meshlb.core.expressions import ExpressionError
from meshlb.core.protocols import mysql
from meshlb.migration.body_patterns import with_pcre_end_anchors
from meshlb.migration.draft import Options, PoolDraft, is_valid_option, parse_number
from meshlb.migration.haproxy.syntax import Line, last_line, word_after
from meshlb.migration.notes import Notes
from meshlb.migration.routing.expressions import regex_matches_value
from meshlb.migration.words import UsedWords
from meshlb.model import Address
from meshlb.records import dataclass

_IGNORED_EXPECT_ADVICE: Final = (
    "probes do not examine this, so a backend that fails it still gets clients"
)
_ONLY_CONNECTS_ADVICE: Final = (
    "meshlb cannot make this check, so the probe only connects: set `health.path` or `health.step`"
)
_OTHER_ADDRESS_ADVICE: Final = (
    "meshlb probes the address of the backend itself, so a backend that fails the old check "
    "still gets clients"
)

_CHECK_SHAPE: Final = (
    r"^option (?:httpchk(?: \S+ \S+ HTTP/1\.[01]\S*|(?: \S+){0,2})|redis-check|ssl-hello-chk"
    r"|smtpchk(?: \S+ \S+)?|mysql-check(?: user \S+(?: post-41)?)?)"
    r"|^\w+-check (?:comment \S+|connect(?: (?:addr \S+|default|linger|port \d+|send-proxy|ssl))*"
    r"|expect(?: (?:comment|min-recv|on-error|on-success|status-code) \S+)*(?: !)? \S+ \S+"
    r"|(?<=http-check )send(?: (?:(?:body|uri)(?:-lf)? \S+|hdr \S+ \S+|meth \S+|ver HTTP/1\.[01]))*"
    r"|send\S* \S+)(?: comment \S+)?"
)
"""The words of the lines for checks that are converted, or get a note of their own."""

_STEP_OPTIONS: Final = {
    "send": "send",
    "send-binary": "send_hex",
    "expect string": "expect",
    "expect rstring": "expect_regex",
    "expect binary": "expect_hex",
}
"""The option of a `health.step` for each kind of `tcp-check` rule."""
_BODY_OPTIONS: Final = {
    "string": "expect",
    "rstring": "expect_regex",
    "! string": "reject",
    "! rstring": "reject_regex",
}
"""The `health` option for each kind of `http-check expect` that tests the body."""
_EXPECT_OPTIONS: Final = frozenset(
    ("comment", "error-status", "min-recv", "ok-status", "on-error", "on-success", "status-code")
)
"""The options that may precede the test in an `expect` line; each takes one value."""


@dataclass(frozen=True, slots=True)
class ServerCheck:
    """A `server` line that has `check`.

    Attributes:
        params: its parameters by name.
        address: its address; None if it stands for the servers in DNS SRV records.
        options: the options of its meshlb backend, or of the pool if the line stands for several
            backends.
    """

    params: Mapping[str, str]
    address: Address | None
    options: Options

    @property
    def port(self) -> int:
        """The port of its address; 0 if that is not known."""
        return self.address.port if self.address else 0

    def is_checked_elsewhere(self, connect_words: Sequence[str]) -> bool:
        """Return whether its check goes to another host."""
        host = word_after(connect_words, "addr") or self.params.get("addr")
        return host not in (None, self.address and self.address.host)

    def health_options(self, connect_words: Sequence[str], *, sends_hello: bool) -> Options:
        """Return the `health` options by which a check's connection differs from a request's.

        `connect_words` is the section's `connect` rule, if it has one. `sends_hello` stands for
        `option ssl-hello-chk`.
        """
        ports = (word_after(connect_words, "port"), self.params.get("port", ""))
        port = next(filter(None, map(parse_number, ports)), self.port)
        uses_tls = sends_hello or "ssl" in connect_words
        sends_header = "send-proxy" in connect_words
        for_clients = proxy_header_version(self.params)
        # A `connect` rule without `default` ignores how the server itself is reached.
        if not connect_words or "default" in connect_words:
            # A check inherits TLS and the PROXY header only without its own address and port.
            inherits = self.params.keys().isdisjoint(("addr", "port"))
            inherits_tls = inherits and "no-check-ssl" not in self.params
            uses_tls |= "check-ssl" in self.params or ("ssl" in self.params and inherits_tls)
            sends_header |= "check-send-proxy" in self.params or (inherits and bool(for_clients))

        differences: Options = {} if port == self.port else {"port": port}
        if uses_tls != ("ssl" in self.params):
            differences["scheme"] = "https" if uses_tls else "http"
        if not sends_header:
            if for_clients and port:
                differences["port"] = port  # A probe with a stated port has no header.
        elif "port" in differences or not for_clients:
            differences["proxy_protocol"] = for_clients or "v1"
        return differences


def proxy_header_version(params: Mapping[str, str]) -> str | None:
    """Return the version of the PROXY header that a server expects; None if it expects none."""
    if any(word.startswith("send-proxy-v2") for word in params):
        return "v2"
    return "v1" if "send-proxy" in params else None


def without_replaced_check_rules(
    inherited: Sequence[Line], own_lines: Sequence[Line]
) -> Sequence[Line]:
    """Return the lines `inherited` from `defaults`, without check rules that are replaced.

    A section that has a check rule or `option httpchk` in its `own_lines` inherits no check rules.
    """
    if any(_is_check_rule(line) or line.words[:2] == ("option", "httpchk") for line in own_lines):
        return [line for line in inherited if not _is_check_rule(line)]
    return inherited


def _is_check_rule(line: Line) -> bool:
    return line.words[0] == "tcp-check" or (
        line.words[0] == "http-check" and line.first_argument in ("connect", "expect", "send")
    )


def take_check_words(lines: Iterable[Line], used: UsedWords) -> None:
    """Take the words that `read_checks` converts, or adds a note on, if any server is checked."""
    for line in lines:
        if _is_check_rule(line) or re.match(_CHECK_SHAPE, line.text):
            used.take(line, _CHECK_SHAPE)


def read_checks(
    lines: Sequence[Line], servers: Sequence[ServerCheck], pool: PoolDraft, notes: Notes
) -> None:
    """Make the probes of `pool` like the checks of its `servers`, of which there is at least one.

    `lines` are those of the section. What cannot be converted goes to `notes`.
    """
    health = pool.options.setdefault("health", {})
    type_lines = [line for line in lines if _is_check_type(line)]
    # Without an `option` for the type of check, notes point to some other line of the section.
    check_line = type_lines[-1] if type_lines else last_line(lines, "server") or lines[0]
    kind = "" if not type_lines else type_lines[-1].words[1]
    # HAProxy ignores the rules that do not belong to the kind of check in force.
    rule_keyword = {"httpchk": "http-check", "tcp-check": "tcp-check"}.get(kind)
    connect = None if rule_keyword is None else last_line(lines, rule_keyword, "connect")
    connect_words = () if connect is None else connect.words
    if any(server.is_checked_elsewhere(connect_words) for server in servers):
        notes.add(check_line.place, f"{check_line.text} at another address", _OTHER_ADDRESS_ADVICE)
        return

    by_server = [
        (server, server.health_options(connect_words, sends_hello=kind == "ssl-hello-chk"))
        for server in servers
    ]
    # With TLS only for checks, the pool has no `tls` that could hold the client certificate.
    if any(own.get("scheme") == "https" and "crt" in server.params for server, own in by_server):
        notes.add(check_line.place, "a check with `crt` but without `ssl`", _ONLY_CONNECTS_ADVICE)
        return
    _place_health_options(by_server, pool)
    if any(
        options.get("scheme") == "https"
        and server.params.get("verify", "required" if "ca-file" in server.params else "none")
        != "none"
        for server, options in by_server
    ):
        notes.add_for_line(check_line, "probes accept any certificate")

    if kind == "httpchk":
        _read_http_check(type_lines[-1], lines, health, notes)
    elif kind == "redis-check":
        # The steps are a dialogue over TCP: what the probe sends, and what it expects back.
        health["step"] = [{"send": "*1\r\n$4\r\nPING\r\n", "expect": "+PONG"}]
    elif kind == "mysql-check":
        health["step"] = mysql.login_steps(word_after(check_line.words, "user"))
    elif kind == "smtpchk":
        hello = " ".join(check_line.words[2:4]) if check_line.words[3:] else "HELO localhost"
        expect_2xx = {"expect_regex": r"(?m)^2\d\d( [^\n]*|\r)\n"}
        health["step"] = [expect_2xx, {"send": f"{hello}\r\n", **expect_2xx}, {"send": "QUIT\r\n"}]
    elif kind == "tcp-check":
        _read_tcp_check(lines, health, notes)


def _place_health_options(
    by_server: Sequence[tuple[ServerCheck, Options]], pool: PoolDraft
) -> None:
    """Give port, scheme and header to the pool if they suit all servers, and else to each one."""
    first_options = by_server[0][1]
    all_agree = all(options == first_options for _, options in by_server)
    # meshlb also probes the servers without `check`. They are likely to have the same separate
    # health service, but options for the traffic port of another server say nothing about theirs.
    all_are_checked = len(by_server) == len(pool.backends) + ("discover" in pool.options)
    has_separate_port = any(
        options.get("port", server.port) != server.port for server, options in by_server
    )
    if all_agree and (all_are_checked or has_separate_port):
        pool.options["health"] |= first_options
        return
    # Those servers get the pool's `path`, so they need TLS for it if all the others do.
    shared = {"scheme": first_options["scheme"]} if all_agree and "scheme" in first_options else {}
    pool.options["health"] |= shared
    for server, options in by_server:
        if own := {key: value for key, value in options.items() if key not in shared}:
            server.options.setdefault("health", {}).update(own)


def _read_tcp_check(lines: Sequence[Line], health: Options, notes: Notes) -> None:
    """Read the `tcp-check` lines, up to the first one that cannot be carried over."""
    rules = [
        line for line in lines if line.words[0] == "tcp-check" and line.first_argument != "comment"
    ]
    # A probe makes only one connection, at its start.
    if later_connects := [line for line in rules[1:] if line.first_argument == "connect"]:
        notes.add_for_line(later_connects[0], _ONLY_CONNECTS_ADVICE)
        return
    for line in rules:
        kind = line.first_argument
        value = "".join(line.words[2:3])
        if kind == "connect":
            continue
        if kind == "expect":
            expect_kind, value = _parse_expect(line)
            kind = f"expect {expect_kind}"
        option = _STEP_OPTIONS.get(kind)
        if not (
            option and value.isascii() and is_valid_option(f"pool.*.health.step.*.{option}", value)
        ):
            notes.add_for_line(line, "the probe ends before this line: complete `health.step`")
            return
        health.setdefault("step", []).append({option: value})


def _read_http_check(check: Line, lines: Sequence[Line], health: Options, notes: Notes) -> None:
    """Read the request of `option httpchk`, and what is expected of the response."""
    # The forms are `option httpchk [PATH]` and `option httpchk METHOD PATH [VERSION]`.
    arguments = check.words[2:]
    method, path, *version = arguments if arguments[1:] else ("OPTIONS", "".join(arguments) or "/")
    fields = _fields_in("".join(version))

    # `http-check send` overrides those, and has a header as `hdr NAME VALUE`.
    send_lines = [line for line in lines if line.words[:2] == ("http-check", "send")]
    for line in send_lines:
        words = line.words[2:]
        method = word_after(words, "meth") or method
        path = word_after(words, "uri") or path
        hdr_indexes = (at for at, word in enumerate(words) if word == "hdr")
        fields |= {
            "".join(words[at + 1 : at + 2]).lower(): words[at + 2 :][:1] for at in hdr_indexes
        }

    host = "".join(fields.pop("host", ()))
    connect_count = sum(line.words[:2] == ("http-check", "connect") for line in lines)
    set_by_probe = ("connection", "content-length")
    request: Options = {
        "path": path,
        "method": "" if method == "GET" else method,
        "headers": {
            name: "".join(value) for name, value in fields.items() if name not in set_by_probe
        },
        "body": word_after(send_lines[0].words, "body") if send_lines else "",
    }
    request = {option: value for option, value in request.items() if value}
    if (
        len(send_lines) > 1
        or connect_count > 1
        or "path" not in request
        # The request is computed by a log-format expression.
        or any(word.endswith("-lf") or "%[" in word for line in send_lines for word in line.words)
        or any(re.search(r" hdr \S+ \S*%[{A-Za-z]", line.text) for line in send_lines)
        or re.search(r"\n\r?\n.", "".join(version))  # A body follows the version and the headers.
        or not all(
            is_valid_option(f"pool.*.health.{option}", value) for option, value in request.items()
        )
    ):
        notes.add_for_line(check, _ONLY_CONNECTS_ADVICE)
        return
    health |= request
    if is_valid_option("pool.*.health.host", host):
        health["host"] = host
    elif host:
        advice = "set `health.host` to a valid host name"
        notes.add(check.place, f"{check.text}: {host}", advice)
    if expects := [line for line in lines if line.words[:2] == ("http-check", "expect")]:
        _read_expects(expects, health, notes)


def _read_expects(expects: Sequence[Line], health: Options, notes: Notes) -> None:
    """Read `http-check expect`; with such lines, HAProxy accepts any status that none excludes."""
    statuses = {*range(200, 600)}
    any_converted = False
    for line in expects:
        kind, pattern = _parse_expect(line)
        # The response to HEAD has no body to test.
        option = None if health.get("method") == "HEAD" else _BODY_OPTIONS.get(kind)
        if remaining := statuses & (_expected_statuses(kind, pattern) or set()):
            statuses = remaining
            any_converted = True
        elif (
            option and option not in health and is_valid_option(f"pool.*.health.{option}", pattern)
        ):
            health[option] = pattern
            any_converted = True
        else:
            notes.add_for_line(line, _IGNORED_EXPECT_ADVICE)

    # Unless the statuses are the default, write them as ranges, such as `200-299,301`.
    if any_converted and statuses != {*range(200, 400)}:
        range_starts = sorted(status for status in statuses if status - 1 not in statuses)
        range_ends = sorted(status for status in statuses if status + 1 not in statuses)
        health["status"] = ",".join(
            str(first) if first == last else f"{first}-{last}"
            for first, last in zip(range_starts, range_ends, strict=True)
        )


def _fields_in(version: str) -> dict[str, Sequence[str]]:
    """Return the header fields that follow the HTTP version in `option httpchk`.

    Before HAProxy 2.2, that was the only way to send any. Each value is a tuple of one string.
    """
    split_lines = (line.partition(":") for line in re.split(r"(?:\r|\\r)?(?:\n|\\n)", version)[1:])
    return {
        name.strip().lower(): (value.strip(),) for name, _, value in split_lines if name.strip()
    }


def _parse_expect(line: Line) -> tuple[str, str]:
    """Return the kind of an `expect` line, such as `string` or `! string`, and its pattern."""
    arguments = list(line.words[2:])
    while arguments and arguments[0] in _EXPECT_OPTIONS:
        del arguments[:2]
    is_negated = arguments[:1] == ["!"]
    test = arguments[1:] if is_negated else arguments
    kind, pattern, *_ = (*test, "", "")
    if kind == "rstring":
        # In HAProxy's PCRE, unlike in meshlb's RE2, `$` also matches before a final line feed.
        pattern = with_pcre_end_anchors(pattern)
    return ("! " if is_negated else "") + kind, pattern


def _expected_statuses(kind: str, pattern: str) -> set[int] | None:
    """Return the statuses that `http-check expect` accepts; None if it examines something else."""
    is_negated = kind.startswith("! ")
    kind = kind.removeprefix("! ")
    if kind == "status":
        statuses = _statuses_in_ranges(pattern.split(","))
    elif kind == "rstatus":
        try:
            statuses = {
                status for status in range(100, 600) if regex_matches_value(pattern, str(status))
            }
        except ExpressionError:
            return None
    else:
        return None
    return {*range(100, 600)} - statuses if is_negated else statuses


def _statuses_in_ranges(ranges: Iterable[str]) -> set[int]:
    """Return the statuses in `ranges` such as `200` and `200-299`."""
    statuses: set[int] = set()
    for status_range in ranges:
        first, _, last = status_range.partition("-")
        statuses.update(range(parse_number(first) or 0, (parse_number(last or first) or -1) + 1))
    return statuses


def _is_check_type(line: Line) -> bool:
    """Return whether a line chooses the kind of check; the last such line is in force."""
    return line.words[0] == "option" and line.first_argument.endswith(("check", "chk"))
