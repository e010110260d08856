"""Converts `health_check` and `match` of NGINX Plus into the `health` of a pool."""

import re
from typing import Final

from meshlb.foreign_config.body_patterns import with_ends_of_pcre
from meshlb.foreign_config.draft import Options, PoolDraft, fits, parse_number
from meshlb.foreign_config.nginx.syntax import Directive, Scope
from meshlb.foreign_config.notes import Notes

_INSTEAD: Final = "probes do without this: see `health` of the pool"
_TIMEOUT: Final = "5s"
"""nginx's default for `stream`. Its minute for HTTP is too long: a start waits for all probes."""

_NUMBERS: Final = {"fails": "fall", "passes": "rise", "port": "port"}


class HealthChecks:
    """The checks of an `http` or `stream` block, by the upstream that they test."""

    def __init__(self, top: Directive, notes: Notes) -> None:
        self._notes = notes
        self._is_http = top.name != "stream"
        self._matches = {each.value: each for each in top.all("match")}
        self._checks: dict[str, list[tuple[Directive, Scope]]] = {}
        scopes = [Scope((top,))]
        for scope in scopes:
            block = scope.blocks[0]
            scopes.extend(map(scope.within, block.all("server", "location")))
            for check in block.all("health_check"):
                target = scope.value("proxy_pass").split("://")[-1].partition("/")[0]
                if target and "$" not in target:
                    self._checks.setdefault(target, []).append((check, scope))
                else:
                    notes.about(check, _INSTEAD)

    def carry_over(self, target: str, pool: PoolDraft | None) -> None:
        """Give `pool` the first check of the upstream `target`, and note what is left out."""
        if pool is None or target not in self._checks:
            return
        (check, scope), *others = self._checks[target]
        for other, _ in others:
            self._notes.about(other, "a pool has only one check")
        health = pool.options.setdefault("health", {})
        health["timeout"], limit = _TIMEOUT, scope.value("health_check_timeout")
        self._set(health, "timeout", limit + "s" * limit.isdigit())
        if self._is_http:
            health["path"] = "/"
            self._set(health, "host", target)
            for field in scope.group("proxy_set_header"):
                if field.value.lower() == "host":
                    self._set(health, "host", field.words[-1])
                elif "$" not in field.text and field.words[-1:] != ("",):
                    fields = {**health.get("headers", {}), field.value: "".join(field.words[1:])}
                    self._set(health, "headers", fields)
        for word in sorted(check.words, key=lambda word: word != "udp"):
            if not self._read_parameter(health, *word.partition("=")[::2]):
                self._notes.add(check.place, f"{word} of health_check", _INSTEAD)

    @staticmethod
    def _set(health: Options, option: str, value: object) -> bool:
        if is_valid := fits(f"pool.*.health.{option}", value):
            health[option] = value
        return is_valid

    def _read_parameter(self, health: Options, name: str, value: str) -> bool:
        if name in _NUMBERS:
            return self._set(health, _NUMBERS[name], parse_number(value))
        if name == "interval":
            return self._set(health, name, value + "s" * value.isdigit())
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
        match (test.name, *test.words):
            case ("status", *statuses):
                return self._set(health, "status", ",".join(statuses))
            case ("body", "~" | "!~" as sign, pattern):
                option = "expect_regex" if sign == "~" else "reject_regex"
                return option not in health and self._set(
                    health, option, with_ends_of_pcre(pattern)
                )
        return False


def _read_step(health: Options, tests: tuple[Directive, ...]) -> bool:
    """Read a `match` of `stream` as a whole; return False if it cannot be carried over."""
    step: Options = {}
    for test in tests:
        match (test.name, *test.words):
            case ("expect", "~" | "~*" as sign, pattern):
                step["expect_regex"] = "(?i)" * (sign == "~*") + with_ends_of_pcre(pattern)
            case ("send" | "expect" as option, text) if "\\x" in text:
                content = re.sub(
                    rb"\\x([0-9A-Fa-f]{2})",
                    lambda found: bytes([int(found[1], 16)]),
                    text.encode(errors="replace"),
                )
                step[f"{option}_hex"] = content.hex()
            case ("send" | "expect" as option, text):
                step[option] = text
            case _:
                return False
    is_whole = len({option.partition("_")[0] for option in step}) > ("protocol" in health)
    if is_whole and all(fits(f"pool.*.health.step.*.{key}", text) for key, text in step.items()):
        health["step"] = [step]
    return "step" in health
