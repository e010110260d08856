"""Converts the `log` lines of a section into the access log of its listeners."""

from collections.abc import Sequence
from typing import Final

from meshlb.config.values.log_destinations import FACILITIES
from meshlb.migration.draft import Options, is_valid_option
from meshlb.migration.haproxy.syntax import Line
from meshlb.migration.notes import HARMLESS, Notes

_FACILITY_NAMES: Final = {"syslog": "intern", "cron": "clock", "auth2": "authpriv", "cron2": "cron"}
"""The syslog facilities that HAProxy names differently from `access_log`, which uses the names of
nginx.
"""

_OPTIONS_WITH_VALUE: Final = ("len", "format", "sample", "profile")
"""The options between the address and the facility of a `log` line; each takes one value."""
_STREAMS: Final = {"stdout": "stdout", "fd@1": "stdout", "stderr": "stderr", "fd@2": "stderr"}
_ONE_LOG_ADVICE: Final = "a listener has one `access_log`"
_UNSUPPORTED_TARGET_ADVICE: Final = (
    "expected stdout, stderr, or a syslog server for datagrams: set `access_log`"
)


def log_options(lines: Sequence[Line], global_lines: Sequence[Line], notes: Notes) -> Options:
    """Return the `access_log` options for a section; `log global` refers to `global_lines`."""
    targets: list[Line] = []
    enabled_options: set[str] = set()
    for line in lines:
        match line.words:
            case ("log", "global"):
                targets += [each for each in global_lines if each.words[0] == "log"]
            case ("log", _, _, *_):
                targets.append(line)
            case ("no", "log"):
                targets.clear()
            case ("option", name):
                enabled_options.add(name)
            case ("no", "option", name):
                enabled_options.discard(name)

    tags = [line.first_argument for line in (*global_lines, *lines) if line.words[0] == "log-tag"]
    options: Options = {}
    unique_targets = {line.words: line for line in targets}.values()
    for target in unique_targets:
        facility, level = _facility_and_level(target)
        # Requests have the level `info`; with `log-separate-errors`, failed ones have `err`.
        logs_all = level in ("info", "debug")
        logs_errors = (
            level in ("err", "warning", "notice") and "log-separate-errors" in enabled_options
        )
        if not (logs_all or logs_errors):
            continue
        destination = _log_destination(target.first_argument, facility, "".join(tags[-1:]))
        if options or not destination:  # A listener has one log, so the first usable target wins.
            notes.add_for_line(
                target, (_ONE_LOG_ADVICE if options else _UNSUPPORTED_TARGET_ADVICE) + HARMLESS
            )
            continue
        options["access_log"] = destination
        if "dontlog-normal" in enabled_options or not logs_all:
            options["access_log_only"] = {}  # Leave out the normal requests.
    return options


def _facility_and_level(target: Line) -> tuple[str, str]:
    """Return the facility of a `log` line, and the least severe level that it accepts."""
    words = target.words[2:]
    while words and words[0] in _OPTIONS_WITH_VALUE:
        words = words[2:]
    return "".join(words[:1]), "".join(words[1:2]) or "debug"


def _log_destination(address: str, facility: str, tag: str) -> str:
    """Return the value for `access_log`; empty if meshlb cannot write to `address`."""
    if address in _STREAMS:
        return _STREAMS[address]
    transport, _, server = address.rpartition("@")
    facility = _FACILITY_NAMES.get(facility, facility)
    if (
        transport not in ("", "udp", "udp4", "udp6", "ipv4", "ipv6", "unix")
        or facility not in FACILITIES
    ):
        return ""
    scheme = "unix:" if server.startswith("/") else ""
    destination = f"syslog:server={scheme}{server},facility={facility}"
    # Leave out the tag if it is empty or otherwise invalid.
    candidates = (f"{destination},tag={tag}", destination)
    return next((text for text in candidates if is_valid_option("listener.*.access_log", text)), "")
