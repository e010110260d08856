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
from meshlb.config.checks import Document, pools_reached_only_by_udp
from meshlb.config.loader import read_token
from meshlb.config.marked_lines import MARK, MARKED_OPTIONS
from meshlb.config.values.kinds import parse_duration

_ADDED_AFTER_0_10_0: Final = (
    "cluster.preempt",
    "listener.*.client_header",
    "listener.*.login_host",
    "listener.*.proxy_protocol_from",
    "listener.*.trusted_headers",
    "node.ephemeral",
)

_ADDED_AFTER_0_9_1: Final = (
    *_ADDED_AFTER_0_10_0,
    "listener.*.refuse_status",
    "pool.*.backend.*.health.proxy_protocol",
    "pool.*.health.proxy_protocol",
    "pool.*.proxy_tlvs",
)

_ADDED_AFTER_0_8_1: Final = (
    *_ADDED_AFTER_0_9_1,
    "pool.*.sticky.*.failover",
    "pool.*.sticky.*.jwt_claim",
)

_ADDED_AFTER_0_7_1: Final = (*_ADDED_AFTER_0_8_1, "pool.*.sticky.*.learn", "pool.*.transparent")

_ADDED_AFTER_0_6_1: Final = (
    *_ADDED_AFTER_0_7_1,
    "pool.*.sticky.*.finish_time",
    "pool.*.sticky.*.save_time",
)

_ADDED_AFTER_0_5_1: Final = (
    *_ADDED_AFTER_0_6_1,
    "pool.*.health.drain_status",
    "pool.*.old_proxy.hash_of",
    "pool.*.old_proxy.server.*.address",
    "pool.*.sticky.*.ignore_case",
    "pool.*.sticky.*.ipv4_prefix",
    "pool.*.sticky.*.ipv6_prefix",
    "pool.*.sticky.*.regex",
    "pool.*.sticky.*.shared",
)

_VALUES_ADDED_AFTER_0_10_0: Final = (("cluster.mode", "safe"),)

_VALUES_ADDED_AFTER_0_9_1: Final = (*_VALUES_ADDED_AFTER_0_10_0, ("pool.*.health", False))

_VALUES_ADDED_AFTER_0_8_1: Final = (
    *_VALUES_ADDED_AFTER_0_9_1,
    ("pool.*.sticky.*.by", "mqtt"),
    ("pool.*.sticky.*.by", "rdp"),
)

_VALUES_ADDED_AFTER_0_5_1: Final = (
    *_VALUES_ADDED_AFTER_0_8_1,
    ("pool.*.balance", "least-sessions"),
    ("pool.*.sticky.*.by", "url-path"),
)

VALUES_UNKNOWN_TO: Final[Mapping[str, tuple[tuple[str, str | int], ...]]] = {
    "0.4.1": _VALUES_ADDED_AFTER_0_5_1,
    "0.5.0": (*_VALUES_ADDED_AFTER_0_5_1, ("pool.*.old_proxy.hash", "nginx-consistent")),
    "0.5.1": (*_VALUES_ADDED_AFTER_0_5_1, ("pool.*.old_proxy.hash", "nginx-consistent")),
    **dict.fromkeys(
        ("0.6.0", "0.6.1", "0.7.0", "0.7.1", "0.8.0", "0.8.1"), _VALUES_ADDED_AFTER_0_8_1
    ),
    **dict.fromkeys(("0.9.0", "0.9.1"), _VALUES_ADDED_AFTER_0_9_1),
    "0.10.0": _VALUES_ADDED_AFTER_0_10_0,
}
"""For each release, the (option, value) pairs whose option it knows, but not the value."""

UNKNOWN_TO: Final[Mapping[str, tuple[str, ...]]] = {
    "0.4.1": (
        "cluster.on_sickness",
        "pool.*.health.standby_expect",
        "pool.*.health.standby_path",
        "pool.*.old_proxy",
        "pool.*.sessions_of",
        "webhook.format",
        "webhook.heartbeat",
        "webhook.heartbeat_url",
        # This release lacks all of `old_proxy`, which is listed above.
        *(option for option in _ADDED_AFTER_0_5_1 if ".old_proxy." not in option),
    ),
    "0.5.0": ("cluster.on_sickness", *_ADDED_AFTER_0_5_1),
    "0.5.1": _ADDED_AFTER_0_5_1,
    "0.6.0": _ADDED_AFTER_0_6_1,
    "0.6.1": _ADDED_AFTER_0_6_1,
    "0.7.0": _ADDED_AFTER_0_7_1,
    "0.7.1": _ADDED_AFTER_0_7_1,
    "0.8.0": _ADDED_AFTER_0_8_1,
    "0.8.1": _ADDED_AFTER_0_8_1,
    "0.9.0": _ADDED_AFTER_0_9_1,
    "0.9.1": _ADDED_AFTER_0_9_1,
    "0.10.0": _ADDED_AFTER_0_10_0,
}
"""For each release, the patterns of the options that it does not have."""


def unknown_options(release: str, document: Document, directory: Path) -> Iterator[str]:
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

    version = tuple(map(int, release.split(".")))
    if version <= (0, 10, 0):
        yield from _short_max_ages(release, document)
    if version <= (0, 9, 1):
        yield from _address_rules_of_http_listeners(release, document)
    if version <= (0, 7, 1):
        yield from _tcp_checks_of_udp_pools(release, document)
    for key in ("url", "url_file") if release == "0.4.1" else ():
        for _, value in paths.find(document, f"webhook.{key}"):
            with suppress(ValueError, TypeError):  # Other checks report these.
                url = str(value) if key == "url" else read_token(directory / value)
                if url.startswith("smtp"):
                    yield f"webhook.{key}: meshlb {release} cannot send mail; use an HTTP receiver"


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


def _address_rules_of_http_listeners(release: str, document: Document) -> Iterator[str]:
    """Find `from` and `not_from` in HTTP listeners, which releases up to 0.9.1 refuse."""
    for option_path, listener in paths.find(document, "listener.*"):
        if isinstance(listener, Mapping) and listener.get("protocol", "http") == "http":
            for key in sorted(listener.keys() & {"from", "not_from"}):
                yield (
                    f"{paths.show(option_path, key)}: meshlb {release} does not have this option"
                    " for HTTP; refuse the clients in routes instead"
                )


def _tcp_checks_of_udp_pools(release: str, document: Document) -> Iterator[str]:
    """Find health checks by plain TCP in UDP-only pools, which releases up to 0.7.1 refuse."""
    udp_only_pools = pools_reached_only_by_udp(document)
    # Item 1 of each option path is the name of the pool.
    http_checked = {option_path[1] for option_path, _ in paths.find(document, "pool.*.health.path")}
    for option_path, protocol in paths.find(document, "pool.*.health.protocol"):
        if (
            protocol == "tcp"
            and option_path[1] in udp_only_pools
            and option_path[1] not in http_checked
        ):
            yield (
                f'{paths.show(option_path)} = "tcp": '
                f"meshlb {release} refuses this in a pool that only"
                ' UDP listeners use; set "udp", or a `path`'
            )
