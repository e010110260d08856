"""Converts `health_check` and `match` of NGINX Plus into the `health` of a pool."""

import re
from typing import Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.templates import variables_in
from meshlb.migration.body_patterns import with_pcre_end_anchors
from meshlb.migration.draft import Options, PoolDraft, is_valid_option, parse_number
from meshlb.migration.nginx.syntax import Scope
from meshlb.migration.notes import Notes

_LEFT_OUT_ADVICE: Final = "probes do without this: see `health` of the pool"
_DEFAULT_TIMEOUT: Final = "5s"
"""The default time-out of a probe, which is nginx's default for `stream`. Its default of a minute
for HTTP is too long, because a starting node waits for all probes.
"""

_NUMERIC_PARAMETERS: Final = {"fails": "fall", "passes": "rise", "port": "port"}
"""The option of `health` for each numeric parameter of `health_check`."""


class HealthChecks:
    """The health checks of an `http` or `stream` block, by the upstream that they test."""

    def __init__(self, top_block: Directive, notes: Notes) -> None:
        self._notes = notes
        self._is_http = top_block.name != "stream"
        self._match_blocks = {
            match_block.value: match_block for match_block in top_block.find_all("match")
        }
        self._checks: dict[str, list[tuple[Directive, Scope]]] = {}
        """For each upstream, its `health_check`s, each with the scope (its block and those around
        it) in which to look up settings.
        """
        scopes = [Scope((top_block,))]
        for scope in scopes:  # The loop appends the nested blocks, and so visits them too.
            block = scope.blocks[0]
            scopes.extend(map(scope.within, block.find_all("server", "location")))
            for check in block.find_all("health_check"):
                upstream = scope.use_value("proxy_pass").split("://")[-1].partition("/")[0]
                if upstream and not variables_in(upstream):
                    self._checks.setdefault(upstream, []).append((check, scope))
                else:
                    notes.add_for_line(check, _LEFT_OUT_ADVICE)

    def apply_to_pool(self, upstream: str, pool: PoolDraft | None) -> None:
        """Give `pool` the first check of `upstream`, and note what is left out."""
        if pool is None or upstream not in self._checks:
            return
        (check, scope), *other_checks = self._checks[upstream]
        for other, _ in other_checks:
            self._notes.add_for_line(other, "a pool has only one check")

        health = pool.options.setdefault("health", {})
        health["timeout"] = _DEFAULT_TIMEOUT
        timeout = scope.use_value("health_check_timeout")
        # In nginx, a time without a unit is in seconds.
        self._set_if_valid(health, "timeout", f"{timeout}s" if timeout.isdigit() else timeout)
        if self._is_http:
            health["path"] = "/"
            self._set_if_valid(health, "host", upstream)
            for header in scope.use_all("proxy_set_header"):
                if header.value.lower() == "host":
                    self._set_if_valid(health, "host", header.words[-1])
                elif not variables_in(header.text) and header.words[-1:] != ("",):
                    headers = {**health.get("headers", {}), header.value: "".join(header.words[1:])}
                    self._set_if_valid(health, "headers", headers)

        # Read `udp` first, because how a `match` is converted depends on it.
        for word in sorted(check.words, key=lambda word: word != "udp"):
            if not self._read_parameter(health, *word.partition("=")[::2]):
                self._notes.add(check.place, f"{word} of health_check", _LEFT_OUT_ADVICE)

    @staticmethod
    def _set_if_valid(health: Options, option: str, value: object) -> bool:
        """Set an option of `health` if `value` is valid for it; return whether it is."""
        if is_valid := is_valid_option(f"pool.*.health.{option}", value):
            health[option] = value
        return is_valid

    def _read_parameter(self, health: Options, name: str, value: str) -> bool:
        """Convert one `name=value` of `health_check`; return False if that is not possible."""
        if name in _NUMERIC_PARAMETERS:
            return self._set_if_valid(health, _NUMERIC_PARAMETERS[name], parse_number(value))
        if name == "interval":
            return self._set_if_valid(health, name, f"{value}s" if value.isdigit() else value)
        if name == "uri" and self._is_http:
            return self._set_if_valid(health, "path", value)
        if name == "udp":
            health["protocol"] = "udp"
            return True
        if name != "match" or value not in self._match_blocks:
            return False
        tests = self._match_blocks[value].block or ()
        if not self._is_http:
            return _read_stream_match(health, tests)
        for test in tests:
            if not self._read_http_test(health, test):
                self._notes.add_for_line(test, _LEFT_OUT_ADVICE)
        return True

    def _read_http_test(self, health: Options, test: Directive) -> bool:
        """Convert one test in an HTTP `match` block; return False if that is not possible."""
        match (test.name, *test.words):
            case ("status", *statuses):
                return self._set_if_valid(health, "status", ",".join(statuses))
            case ("body", "~" | "!~" as operator, pattern):
                option = "expect_regex" if operator == "~" else "reject_regex"
                # In nginx's PCRE, unlike in meshlb's RE2, `$` also matches before a final line
                # feed.
                return option not in health and self._set_if_valid(
                    health, option, with_pcre_end_anchors(pattern)
                )
        return False


def _read_stream_match(health: Options, tests: tuple[Directive, ...]) -> bool:
    """Convert a `match` of `stream` into one send/expect step; return False if that fails."""
    step: Options = {}
    for test in tests:
        match (test.name, *test.words):
            case ("expect", "~" | "~*" as operator, pattern):
                flags = "(?i)" if operator == "~*" else ""
                step["expect_regex"] = flags + with_pcre_end_anchors(pattern)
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
    if is_complete and all(
        is_valid_option(f"pool.*.health.step.*.{key}", text) for key, text in step.items()
    ):
        health["step"] = [step]
    return "step" in health
