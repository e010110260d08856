"""Converts the limits on requests and connections of other proxies into options of meshlb.

Values are not scaled, although the old limits applied to each machine and the new ones apply
to the whole cluster. Operators have to know that.
"""

import re
from collections.abc import Mapping
from typing import Any, Final

from meshlb.foreign_config.draft import Options, PoolDraft, parse_number
from meshlb.foreign_config.nginx.conditions import ADDRESSES
from meshlb.foreign_config.nginx.syntax import Directive
from meshlb.foreign_config.notes import Notes
from meshlb.foreign_config.source import SourceLine

ONE_LIMIT: Final = "a route can have only one `limit`: by client, by session or by a header"

JOINED: Final = (
    "a route can have only one `limit`: this one has the lower rate of the two, and the smaller "
    "burst"
)

_BYTES: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}
_SIZE: Final = re.compile(r"(\d{1,12})([kmg]?)", re.IGNORECASE | re.ASCII)
_RATE: Final = re.compile(r"rate=(\d{1,7})r/([sm])", re.ASCII)


def bytes_of(text: str) -> int:
    """Return the bytes in a size of nginx such as `10m`; 0 if it is unlimited or invalid."""
    match = _SIZE.fullmatch(text.strip())
    return 0 if match is None else int(match[1]) * _BYTES[match[2].lower()]


def limit_connections(notes: Notes, pool: PoolDraft, place: SourceLine, text: str) -> None:
    """Limit the connections to each backend of `pool`; `text` is the newest server's limit."""
    most = parse_number(text) or None
    known = pool.options.get("max_connections", None if len(pool.backends) > 1 else most)
    if most:
        pool.options["max_connections"] = min(known or most, most)
    if known != most:
        instead = "all backends of a pool have the same `max_connections`: the smallest one is used"
        notes.add(place, f"{most or 'unlimited'} connections of a server", instead)


def start_slowly(notes: Notes, pool: PoolDraft, place: SourceLine, seconds: float | None) -> None:
    """Give `pool` a slow start; `seconds` is that of one server, or None if it is not a time."""
    if seconds is None:
        notes.add(place, "the slow start of a server", "is not a valid time; left out")
    elif seconds:
        known = pool.options.setdefault("slow_start", seconds)
        if known != seconds:
            pool.options["slow_start"] = max(known, seconds)
            instead = "all backends of a pool have the same `slow_start`: the longest one is used"
            notes.add(place, "the slow start of a server", instead)


def zones_of(http: Directive) -> dict[str, Options]:
    """Return the limits that `limit_req` refers to, by zone, except those with unsupported keys."""
    found: dict[str, Options] = {}
    for each in http.all("limit_req_zone"):
        key, *words = each.words or ("",)
        zone = next((word[5:].partition(":")[0] for word in words if word.startswith("zone=")), "")
        rate = next(filter(None, map(_RATE.fullmatch, words)), None)
        client = _by_variable(key)
        if rate is not None and client is not None and int(rate[1]):
            found[zone] = {
                "requests": int(rate[1]),
                "per": 60.0 if rate[2] == "m" else 1.0,
                **client,
            }
    return found


def _by_variable(key: str) -> Options | None:
    """Return the options that say who counts as one client; None if a limit cannot use `key`."""
    if key[:1] == "$" and key[1:] in ADDRESSES:
        return {}
    if key.startswith("$http_"):
        return {"by": "header", "name": key[6:].replace("_", "-").title()}
    return None


def by_zone(order: Directive, zones: Mapping[str, Options]) -> Options | None:
    """Return the limit for a `limit_req`; None if a route cannot have it.

    nginx lets through one request and `burst` more. Without `nodelay` it delays these; meshlb
    forwards them at once.
    """
    given = dict(word.partition("=")[::2] for word in order.words)
    zone = zones.get(given.get("zone", ""))
    return (
        None
        if zone is None
        else {**zone, "burst": (parse_number(given.get("burst", "0")) or 0) + 1}
    )


def add_limit(options: Options, limit: Options) -> str:
    """Add a limit to the `options` of a route, which may have one already.

    Returns:
        The advice for a note if the result is not the same as both limits, otherwise an empty text.
    """
    known = options.get("limit")
    if known is None:
        options["limit"] = limit
        return ""
    if any(known.get(key) != limit.get(key) for key in ("by", "name")):
        return ONE_LIMIT
    slow, fast = sorted((known, limit), key=lambda each: each["requests"] / each["per"])
    bursts: list[Any] = [each.get("burst", each["requests"]) for each in (slow, fast)]
    options["limit"] = slow if bursts[0] <= bursts[1] else {**slow, "burst": bursts[1]}
    return "" if bursts[0] <= bursts[1] else JOINED
