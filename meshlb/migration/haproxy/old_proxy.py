"""Fills a pool's `old_proxy`, so that existing clients keep the server that HAProxy gave them.

HAProxy chose it by its `cookie`, by a `jvmRoute` suffix of a session id, or by `balance source`.
"""

import re
import struct
from collections.abc import Mapping, Sequence
from ipaddress import ip_address
from itertools import pairwise
from typing import Final

from meshlb.migration.draft import HASHED_TTL_S, Options, PoolDraft
from meshlb.migration.haproxy.conditions import acls_of
from meshlb.migration.haproxy.syntax import Line, last_line
from meshlb.migration.notes import SUPPORTED_KEYS_ADVICE, Notes
from meshlb.migration.old_proxy import SESSIONS_MOVE_ADVICE, adopt_old_cookie, set_old_servers
from meshlb.text.host_port import split_port

Servers = Sequence[tuple[Mapping[str, str], Options]]
"""A pair for each server: HAProxy's parameters, and the options of meshlb's backend.

The server's name has no keyword, so it is stored under "": `server web1 10.0.0.1:80 cookie a` has
`params[""] == "web1"` and `params["cookie"] == "a"`.
"""

_JVM_ROUTE: Final = re.compile(
    r"(?:req\.)?cook(?:_(?:end|sub)\((?P<short>[^()]+)\)|\((?P<long>[^()]+)\)(?: -i)?"
    r" -m (?:end|sub))(?: -i)? \.?(?P<route>\S+)"
)
"""Matches a test of the server's suffix (Tomcat's `jvmRoute`) in a session cookie.

The cookie's name is the group `short` in `cook_end(NAME) .node1`, and the group `long` in
`cook(NAME) -m end .node1`.
"""


def set_old_proxy(
    pool: PoolDraft, lines: Sequence[Line], servers: Servers, rules: list[Options], notes: Notes
) -> None:
    """Write the pool's `old_proxy`, and adapt its sticky `rules` to that, in place.

    `lines` are those of the backend's section. `notes` get the warnings for the user.
    """
    cookie_values = _read_cookie(pool, lines, servers, rules, notes)
    cookie_values = _read_jvm_routes(pool, lines, rules, notes) or cookie_values
    balance = last_line(lines, "balance")
    # HAProxy's hashing was imported as `rendezvous`, which picks other servers. meshlb can repeat
    # the old choice only for `balance source` with a plain map-based hash over listed servers.
    # Otherwise warn that the clients of a sticky pool will move, unless a cookie keeps them.
    if balance is not None and pool.options.get("balance") == "rendezvous":
        hash_type = last_line(lines, "hash-type")
        is_map_based = hash_type is None or {"consistent", "avalanche"}.isdisjoint(hash_type.words)
        if (
            balance.first_argument == "source"
            and is_map_based
            and not last_line(lines, "server-template")
        ):
            pool.options.setdefault("old_proxy", {})["hash"] = "haproxy"
        elif rules and "old_proxy" not in pool.options:
            notes.add_for_line(
                balance if is_map_based or hash_type is None else hash_type, SESSIONS_MOVE_ADVICE
            )

    # Omit servers without a cookie, unless a hash needs them, so that no client can select one.
    has_hash = "hash" in pool.options.get("old_proxy", {})
    old_servers = [
        {**options, "cookie": cookie_values.get(params[""])} for params, options in servers
    ]
    set_old_servers(pool, [server for server in old_servers if has_hash or server["cookie"]])


def _read_cookie(
    pool: PoolDraft, lines: Sequence[Line], servers: Servers, rules: list[Options], notes: Notes
) -> dict[str, str]:
    """Record HAProxy's `cookie` in `old_proxy`, and return its value by the name of each server.

    If the cookie was converted, its sticky rule is `rules[0]`. Otherwise the result is empty.
    """
    line = last_line(lines, "cookie")
    dynamic_key = last_line(lines, "dynamic-cookie-key")
    if line is None or not rules or rules[0].get("name") != line.first_argument:
        return {}
    arguments = line.words[2:]
    values = {params[""]: params["cookie"] for params, _ in servers if params.get("cookie")}
    if not values and "dynamic" not in arguments:
        return {}
    if "dynamic" in arguments:  # HAProxy computes the value for each server that has none.
        for params, options in servers:
            value = (
                _dynamic_cookie_value(dynamic_key.first_argument, options["address"])
                if dynamic_key
                else ""
            )
            values.setdefault(params[""], value)
    attributes = [
        "Path=/",
        *(f"Domain={value}" for word, value in pairwise(arguments) if word == "domain"),
        *(flag for flag in ("HttpOnly", "Secure") if flag.lower() in arguments),
        *(value for word, value in pairwise(arguments) if word == "attr"),
    ]
    # With `prefix` the cookie is the application's, and only its start names the server.
    part = "prefix" if "prefix" in arguments else "whole"
    attribute_text = "Path=/" if "prefix" in arguments else "; ".join(attributes)
    # This also renames meshlb's own cookie, so that it cannot overwrite HAProxy's.
    if not adopt_old_cookie(
        pool, rules[0], [*values.values()], part=part, attributes=attribute_text
    ):
        notes.add_for_line(line, SESSIONS_MOVE_ADVICE)
    return values


def _read_jvm_routes(
    pool: PoolDraft, lines: Sequence[Line], rules: list[Options], notes: Notes
) -> dict[str, str]:
    """Convert `use-server` rules that test a cookie's suffix; return {server: its `jvmRoute`}."""
    acls = acls_of(lines)
    jvm_routes: dict[str, str] = {}
    cookie_name = ""
    for line in (candidate for candidate in lines if candidate.words[0] == "use-server"):
        condition = " ".join(line.words[3:]) if line.words[2:3] == ("if",) else ""
        acl_lines = acls.get(condition, [])
        if acl_lines:
            condition = " ".join(acl_lines[-1].words[2:])
        condition = condition.strip("{ }")
        match = _JVM_ROUTE.fullmatch(condition)
        # For example `use-server web1 if { req.cook_end(JSESSIONID) .node1 }`. `old_proxy` holds
        # one cookie, so HAProxy's own `cookie` wins if `_read_cookie` has recorded it.
        if match and (jvm_routes or "old_proxy" not in pool.options):
            cookie_name = cookie_name or match["short"] or match["long"]
            # `app-cookie` follows a cookie of the application. HAProxy's choice never expired, so
            # the `ttl` is long: a day.
            rule = {"by": "app-cookie", "name": cookie_name, "ttl": HASHED_TTL_S}
            # Every line must test the same cookie as the first, and name another server.
            is_consistent = (
                cookie_name in (match["short"], match["long"])
                and line.first_argument not in jvm_routes
            )
            if is_consistent and adopt_old_cookie(pool, rule, [match["route"]], part="suffix"):
                jvm_routes[line.first_argument] = match["route"]
                rules.insert(0, rule)
                for acl_line in acl_lines[:-1]:
                    advice = "only the last line of this ACL keeps sessions on their server"
                    notes.add_not_sticky(acl_line, advice)
                continue
        # This line is not converted. If it seems to route by session (a cookie, URL parameter or
        # variable) and the pool is not sticky, advise a sticky rule; otherwise advise a route.
        if re.search(r"cook|urlp|url_param|var\(", line.text + condition) and not rules:
            notes.add_for_line(line, f"{SUPPORTED_KEYS_ADVICE}: give the pool a `sticky` rule")
        else:
            notes.add_for_line(line, "give this server a pool of its own, and a route to it")
    return jvm_routes


def _dynamic_cookie_value(key: str, address: str) -> str:
    """Return the value of a server's dynamic cookie; empty if its IP address is not known.

    As in HAProxy, it is the hash of the secret `key`, the IP address and the port.
    """
    host, port = split_port(address)
    try:
        hashed = key.encode() + ip_address(host).packed + int(port).to_bytes(4)
    except ValueError:
        return ""
    return f"{_xxh64(hashed):016x}"


_MASK: Final = 2**64 - 1
# These are the five primes of XXH64.
_P1, _P2, _P3 = 0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9
_P4, _P5 = 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5


def _xxh64(text: bytes) -> int:
    """Return the hash XXH64 with the seed 0. This one use does not justify a dependency."""

    def rotate(number: int, bits: int) -> int:
        return (number << bits | (number & _MASK) >> 64 - bits) & _MASK

    def mix(lane: int, word: int) -> int:
        return rotate(lane + word * _P2, 31) * _P1

    # The input is consumed in stripes of 32 bytes, then by 8, by 4, and by single bytes. These are
    # the offsets at which the first three end.
    stripes_end, longs_end, words_end = (len(text) // size * size for size in (32, 8, 4))
    digest = _P5
    lanes = [_P1 + _P2, _P2, 0, -_P1]
    if stripes_end:
        for stripe in struct.iter_unpack("<4Q", text[:stripes_end]):
            lanes = list(map(mix, lanes, stripe))
        digest = sum(map(rotate, lanes, (1, 7, 12, 18)))
        for lane in lanes:
            digest = (digest ^ mix(0, lane)) * _P1 + _P4
    digest += len(text)
    for (word,) in struct.iter_unpack("<Q", text[stripes_end:longs_end]):
        digest = rotate(digest ^ mix(0, word), 27) * _P1 + _P4
    for (word,) in struct.iter_unpack("<L", text[longs_end:words_end]):
        digest = rotate(digest ^ word * _P1, 23) * _P2 + _P3
    for byte in text[words_end:]:
        digest = rotate(digest ^ byte * _P5, 11) * _P1
    # This is the final mix, which the specification calls the avalanche.
    for bits, factor in ((33, _P2), (29, _P3), (32, 1)):
        digest = (digest ^ (digest & _MASK) >> bits) * factor
    return digest & _MASK
