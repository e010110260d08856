"""Converts the limits on requests and connections of other proxies into options of meshlb.

Values are not scaled, although the old limits applied to each machine and the new ones apply to the
whole cluster. Operators have to take that into account.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from meshlb.foreign_syntax.nginx.parser import Directive
from meshlb.foreign_syntax.nginx.request_parts import CLIENT_ADDRESS_VARIABLES
from meshlb.foreign_syntax.source import SourceLine
from meshlb.migration.draft import Options, PoolDraft, parse_number
from meshlb.migration.notes import Notes

ONE_LIMIT_ADVICE: Final = "a route can have only one `limit`: by client, by session or by a header"

MERGED_LIMITS_ADVICE: Final = (
    "a route can have only one `limit`: this one has the lower rate of the two, and the smaller "
    "burst"
)

_BYTES_BY_UNIT: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_SIZE: Final = re.compile(r"(\d{1,12})([kmg]?)", re.IGNORECASE | re.ASCII)
_RATE: Final = re.compile(r"rate=(\d{1,7})r/([sm])", re.ASCII)


def parse_size(text: str) -> int:
    """Return the bytes in an nginx size such as `10m`; 0 if it is unlimited or invalid."""
    match = _SIZE.fullmatch(text.strip())
    return 0 if match is None else int(match[1]) * _BYTES_BY_UNIT[match[2].lower()]


def limit_connections(notes: Notes, pool: PoolDraft, source_line: SourceLine, text: str) -> None:
    """Merge the connection limit of the backend that was added last into that of its `pool`.

    `text` is that backend's limit; an empty text or 0 means none. A pool has one `max_connections`
    for all its backends, so the smallest is used, with a note if they differ.
    """
    server_limit = parse_number(text) or None
    # Without the option, any earlier backends were unlimited. The first has none to differ from.
    pool_limit = pool.options.get(
        "max_connections", None if len(pool.backends) > 1 else server_limit
    )
    if server_limit:
        pool.options["max_connections"] = min(pool_limit or server_limit, server_limit)
    if pool_limit != server_limit:
        advice = "all backends of a pool have the same `max_connections`: the smallest one is used"
        notes.add(source_line, f"{server_limit or 'unlimited'} connections of a server", advice)


def set_slow_start(
    notes: Notes, pool: PoolDraft, source_line: SourceLine, seconds: float | None
) -> None:
    """Merge one server's slow start into that of its `pool`, which uses the longest.

    `seconds` is 0 if the server has no slow start, and None if its value is not a valid time.
    """
    if seconds is None:
        notes.add(source_line, "the slow start of a server", "is not a valid time; left out")
    elif seconds:
        pool_seconds = pool.options.setdefault("slow_start", seconds)
        if pool_seconds != seconds:
            pool.options["slow_start"] = max(pool_seconds, seconds)
            advice = "all backends of a pool have the same `slow_start`: the longest one is used"
            notes.add(source_line, "the slow start of a server", advice)


def limits_by_zone(http: Directive) -> dict[str, Options]:
    """Return the `limit` options for each `limit_req_zone` in nginx's `http` block, by zone name.

    A zone is left out if meshlb does not support its key or its rate.
    """
    limits: dict[str, Options] = {}
    # For example: `limit_req_zone $binary_remote_addr zone=api:10m rate=5r/s`.
    for directive in http.find_all("limit_req_zone"):
        key, *words = directive.words or ("",)
        zone = next((word[5:].partition(":")[0] for word in words if word.startswith("zone=")), "")
        rate = next(filter(None, map(_RATE.fullmatch, words)), None)
        key_options = _limit_key_options(key)
        if rate is not None and key_options is not None and int(rate[1]):
            limits[zone] = {
                "requests": int(rate[1]),
                "per": 60.0 if rate[2] == "m" else 1.0,
                **key_options,
            }
    return limits


def _limit_key_options(key: str) -> Options | None:
    """Return the options that say who counts as one client; None if a limit cannot use `key`."""
    if key[:1] == "$" and key[1:] in CLIENT_ADDRESS_VARIABLES:
        return {}  # A limit counts by the client's address by default.
    if key.startswith("$http_"):
        return {"by": "header", "name": key[6:].replace("_", "-").title()}
    return None


def limit_for_directive(directive: Directive, zones: Mapping[str, Options]) -> Options | None:
    """Return the `limit` option for a `limit_req` directive; None if `zones` lacks its zone.

    nginx lets through one request and `burst` more. Without `nodelay` it delays these; meshlb
    forwards them at once.
    """
    parameters = dict(word.partition("=")[::2] for word in directive.words)
    zone = zones.get(parameters.get("zone", ""))
    if zone is None:
        return None
    return {**zone, "burst": (parse_number(parameters.get("burst", "0")) or 0) + 1}


def add_limit(options: Options, limit: Options) -> str:
    """Add a rate limit to the `options` of a route, merging it with one that is already there.

    Returns:
        The advice for a note if the result is not the same as both limits, otherwise an empty text.
    """
    existing = options.get("limit")
    if existing is None:
        options["limit"] = limit
        return ""
    if any(existing.get(key) != limit.get(key) for key in ("by", "name")):
        return ONE_LIMIT_ADVICE  # They count by different keys, so the first one stays.

    slower, faster = sorted(
        (existing, limit), key=lambda candidate: candidate["requests"] / candidate["per"]
    )
    bursts: list[Any] = [
        candidate.get("burst", candidate["requests"]) for candidate in (slower, faster)
    ]
    if bursts[0] <= bursts[1]:  # The slower limit is stricter in both respects.
        options["limit"] = slower
        return ""
    options["limit"] = {**slower, "burst": bursts[1]}
    return MERGED_LIMITS_ADVICE
