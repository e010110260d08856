"""The options that each release lacks, so that a configuration can be checked before a downgrade.

`tests/test_release_lists.py` compares these lists with the recorded schema of each release. The
current release is listed too, because newer members of its cluster ask for a check against it.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshlb.config import paths
from meshlb.config.checks import Document
from meshlb.config.marked_lines import MARK, MARKED_OPTIONS
from meshlb.config.toml_1_1 import uses_of_toml_1_1
from meshlb.config.values.kinds import parse_duration

_ADDED_AFTER_0_10_0: Final = (
    "cluster.preempt",
    "listener.*.client_header",
    "listener.*.drop_underscore_headers",
    "listener.*.login_host",
    "listener.*.proxy_protocol_from",
    "listener.*.trusted_headers",
    "node.ephemeral",
)

_VALUES_ADDED_AFTER_0_10_0: Final = (("cluster.mode", "safe"),)

VALUES_UNKNOWN_TO: Final[Mapping[str, tuple[tuple[str, str | int], ...]]] = {
    "0.10.0": _VALUES_ADDED_AFTER_0_10_0,
}
"""For each release, the (option, value) pairs whose option it knows, but not the value."""

UNKNOWN_TO: Final[Mapping[str, tuple[str, ...]]] = {"0.10.0": _ADDED_AFTER_0_10_0, "0.11.0": ()}
"""For each release, the patterns of the options that it does not have."""


def unknown_options(release: str, document: Document) -> Iterator[str]:
    """Yield an error message for each option of `document` that `release` would not accept."""
    for pattern in UNKNOWN_TO[release]:
        for option_path, _ in paths.find(document, pattern):
            can_be_marked = option_path[-1] in MARKED_OPTIONS
            remedy = f"write `{MARK} ` before its line" if can_be_marked else "remove it"
            yield f"{paths.show(option_path)}: meshlb {release} does not have this option; {remedy}"
    for pattern, unknown_value in VALUES_UNKNOWN_TO.get(release, ()):
        for option_path, value in paths.find(document, pattern):
            if value == unknown_value:
                setting = f"{paths.show(option_path)} = {json.dumps(value)}"
                yield f"{setting}: meshlb {release} does not have this value; choose another one"
    if release == "0.10.0":
        yield from _short_max_ages(release, document)


def unknown_syntax(release: str, texts: Mapping[Path, str]) -> Iterator[str]:
    """Yield an error message for each line of these files that `release` could not parse."""
    if release == "0.10.0":
        for path, text in texts.items():
            for line, remedy in uses_of_toml_1_1(text):
                yield f"{path}, line {line}: meshlb {release} does not read TOML 1.1; {remedy}"


def _short_max_ages(release: str, document: Document) -> Iterator[str]:
    """Find rules whose `max_age` is below 20 minutes, the default `ttl` up to 0.10.0."""
    for option_path, rule in paths.find(document, "pool.*.sticky.*"):
        if isinstance(rule, Mapping) and "max_age" in rule and "ttl" not in rule:
            with suppress(ValueError):  # Other checks report this.
                if parse_duration(str(rule["max_age"])) < parse_duration("20m"):
                    yield (
                        f"{paths.show(option_path, 'max_age')}: meshlb {release} refuses less than"
                        f' 20m without a `ttl`; add ttl = "{rule["max_age"]}"'
                    )
