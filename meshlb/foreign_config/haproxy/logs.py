"""Converts the lines `log` of a section into the access log of its listeners."""

from collections.abc import Sequence
from typing import Final

from meshlb.config.values.log_destinations import FACILITIES
from meshlb.foreign_config.draft import Options, fits
from meshlb.foreign_config.haproxy.syntax import Line
from meshlb.foreign_config.notes import HARMLESS, Notes

_OTHER_NAMES: Final = {"syslog": "intern", "cron": "clock", "auth2": "authpriv", "cron2": "cron"}
"""The facilities that HAProxy and nginx call differently."""

_WITH_VALUE: Final = ("len", "format", "sample", "profile")
_STREAMS: Final = {"stdout": "stdout", "fd@1": "stdout", "stderr": "stderr", "fd@2": "stderr"}
_ONE_LOG: Final = "a listener has one `access_log`"
_NO_TARGET: Final = "expected stdout, stderr, or a syslog server for datagrams: set `access_log`"


def log_options(lines: Sequence[Line], global_lines: Sequence[Line], notes: Notes) -> Options:
    """Return the `access_log` options for a section; `log global` refers to `global_lines`."""
    targets: list[Line] = []
    switches: set[str] = set()
    for line in lines:
        match line.words:
            case ("log", "global"):
                targets += [each for each in global_lines if each.words[0] == "log"]
            case ("log", _, _, *_):
                targets.append(line)
            case ("no", "log"):
                targets.clear()
            case ("option", name):
                switches.add(name)
            case ("no", "option", name):
                switches.discard(name)
    tags = [each.value for each in (*global_lines, *lines) if each.words[0] == "log-tag"]
    options: Options = {}
    for target in {each.words: each for each in targets}.values():
        facility, level = _labels(target)
        # Requests have the level `info`; with `log-separate-errors`, failed ones have `err`.
        takes_all = level in ("info", "debug")
        takes_errors = level in ("err", "warning", "notice") and "log-separate-errors" in switches
        if not (takes_all or takes_errors):
            continue
        place = _place(target.value, facility, "".join(tags[-1:]))
        if options or not place:
            notes.about(target, (_ONE_LOG if options else _NO_TARGET) + HARMLESS)
            continue
        options["access_log"] = place
        if "dontlog-normal" in switches or not takes_all:
            options["access_log_only"] = {}
    return options


def _labels(target: Line) -> tuple[str, str]:
    """Return the facility of a line `log`, and the least severe level that it takes."""
    words = target.words[2:]
    while words and words[0] in _WITH_VALUE:
        words = words[2:]
    return "".join(words[:1]), "".join(words[1:2]) or "debug"


def _place(address: str, facility: str, tag: str) -> str:
    """Return the value for `access_log`; empty if meshlb cannot write to `address`."""
    if address in _STREAMS:
        return _STREAMS[address]
    kind, _, server = address.rpartition("@")
    facility = _OTHER_NAMES.get(facility, facility)
    if (
        kind not in ("", "udp", "udp4", "udp6", "ipv4", "ipv6", "unix")
        or facility not in FACILITIES
    ):
        return ""
    place = f"syslog:server={'unix:' * server.startswith('/')}{server},facility={facility}"
    found = (each for each in (f"{place},tag={tag}", place) if fits("listener.*.access_log", each))
    return next(found, "")
