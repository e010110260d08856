"""Converts `health_check` and `match` of NGINX Plus into the `health` of a pool."""

import re
from typing import Final

from meshlb.foreign_config.body_patterns import with_ends_of_pcre
from meshlb.foreign_config.draft import Options, PoolDraft, fits, parse_number
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.notes import Notes

_INSTEAD: Final = "probes do without this: see `health` of the pool"
_TIMEOUT: Final = "5s"
"""The default time-out of a probe, which is nginx's default for `stream`. Its default of a minute
for HTTP is too long, because a starting node waits for all probes.
"""

_NUMBERS: Final = {"fails": "fall", "passes": "rise", "port": "port"}
"""The option of `health` for each numeric parameter of `health_check`."""


class HealthChecks:
    """The health checks of an `http` or `stream` block, by the upstream that they test."""

    def __init__(self, top: Directive, notes: Notes) -> None:
        self._notes = notes
        self._is_http = top.name != "stream"
        self._matches = {match_block.value: match_block for match_block in top.all("match")}
        self._checks: dict[str, list[tuple[Directive, Scope]]] = {}
        scopes = [Scope((top,))]
        for scope in scopes:  # The loop appends the nested blocks, and so visits them too.
            block = scope.blocks[0]
            scopes.extend(map(scope.within, block.all("server", "location")))
            for check in block.all("health_check"):
                upstream = scope.value("proxy_pass").split("://")[-1].partition("/")[0]
                if upstream and "$" not in upstream:
                    self._checks.setdefault(upstream, []).append((check, scope))
                else:
                    notes.about(check, _INSTEAD)

    def carry_over(self, upstream: str, pool: PoolDraft | None) -> None:
        """Give `pool` the first check of `upstream`, and note what is left out."""
        if pool is None or upstream not in self._checks:
            return
        (check, scope), *other_checks = self._checks[upstream]
        for other, _ in other_checks:
            self._notes.about(other, "a pool has only one check")

        health = pool.options.setdefault("health", {})
        health["timeout"] = _TIMEOUT
        timeout = scope.value("health_check_timeout")
        # In nginx, a time without a unit is in seconds.
        self._set(health, "timeout", f"{timeout}s" if timeout.isdigit() else timeout)
        if self._is_http:
            health["path"] = "/"
            self._set(health, "host", upstream)
            for header in scope.group("proxy_set_header"):
                if header.value.lower() == "host":
                    self._set(health, "host", header.words[-1])
                elif "$" not in header.text and header.words[-1:] != ("",):
                    headers = {**health.get("headers", {}), header.value: "".join(header.words[1:])}
                    self._set(health, "headers", headers)

        # Read `udp` first, because how a `match` is converted depends on it.
        for word in sorted(check.words, key=lambda word: word != "udp"):
            if not self._read_parameter(health, *word.partition("=")[::2]):
                self._notes.add(check.place, f"{word} of health_check", _INSTEAD)

    @staticmethod
    def _set(health: Options, option: str, value: object) -> bool:
        """Set an option of `health` if `value` is valid for it; return whether it is."""
        if is_valid := fits(f"pool.*.health.{option}", value):
            health[option] = value
        return is_valid

    def _read_parameter(self, health: Options, name: str, value: str) -> bool:
        """Convert one `name=value` of `health_check`; return False if that is not possible."""
        if name in _NUMBERS:
            return self._set(health, _NUMBERS[name], parse_number(value))
        if name == "interval":
            return self._set(health, name, f"{value}s" if value.isdigit() else value)
        if name == "uri" and self._is_http:
            return self._set(health, "path", value)
        if name == "udp":
            health["protocol"] = "udp"
            return True
        if name != "match" or value not in self._matches:
            return False
        tests = self._matches[value].block or ()
        if not self._is_http:
            return _read_step(health, tests)
        for test in tests:
            if not self._read_test(health, test):
                self._notes.about(test, _INSTEAD)
        return True

    def _read_test(self, health: Options, test: Directive) -> bool:
        """Convert one test in an HTTP `match` block; return False if that is not possible."""
        match (test.name, *test.words):
            case ("status", *statuses):
                return self._set(health, "status", ",".join(statuses))
            case ("body", "~" | "!~" as operator, pattern):
                option = "expect_regex" if operator == "~" else "reject_regex"
                return option not in health and self._set(
                    health, option, with_ends_of_pcre(pattern)
                )
        return False


def _read_step(health: Options, tests: tuple[Directive, ...]) -> bool:
    """Convert a `match` of `stream` into one send/expect step; return False if that fails."""
    step: Options = {}
    for test in tests:
        match (test.name, *test.words):
            case ("expect", "~" | "~*" as operator, pattern):
                flags = "(?i)" if operator == "~*" else ""
                step["expect_regex"] = flags + with_ends_of_pcre(pattern)
            case ("send" | "expect" as option, text) if "\\x" in text:
                content = re.sub(
                    rb"\\x([0-9A-Fa-f]{2})",
                    lambda escape: bytes([int(escape[1], 16)]),
                    text.encode(errors="replace"),
                )
                step[f"{option}_hex"] = content.hex()
            case ("send" | "expect" as option, text):
                step[option] = text
            case _:
                return False

    # A UDP check, which has `protocol`, needs both `send` and `expect`; others need one of them.
    actions_needed = 2 if "protocol" in health else 1
    is_complete = len({option.partition("_")[0] for option in step}) >= actions_needed
    if is_complete and all(fits(f"pool.*.health.step.*.{key}", text) for key, text in step.items()):
        health["step"] = [step]
    return "step" in health
