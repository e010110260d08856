"""Lets imported pools share their sessions where the old proxy kept a client at one machine.

Suppose HAProxy's backends `web` and `ws` share a stick table, so both send a client to the same
machine. Pools pin separately, so `ws` gets `sessions_of = "web"` and the same backend names. This
also applies to pools with the same machines and the same cookie or hash.
"""

import math
from collections.abc import Callable
from typing import Final

from meshlb.foreign_config.draft import KEY_FORM, Draft, Options, PoolDraft, source_of
from meshlb.foreign_config.notes import NOT_STICKY

_APART: Final = (
    "a client may get another server here than in %s: give both pools the same backends and"
    " `sticky` rule, and set `sessions_of`"
)
_IN_SPLIT: Final = (
    "a client may get another server here than in %s, because a pool in a `split` cannot share its"
    " sessions"
)


def share_sessions(draft: Draft) -> None:
    """Set `sessions_of` in a finished draft's pools, or add a note where they cannot share."""
    versions = {
        name
        for each in draft.listeners
        for options in (each.options, *(route.options for route in each.routes))
        for name in options.get("split", ())
    }
    owners: dict[object, dict[str, PoolDraft]] = {}
    for pool in sorted(draft.pools.values(), key=lambda each: each.name in versions):
        if not (_machines(pool)[1:] or "discover" in pool.options):
            continue
        ties = _ties(pool)
        near = {name: each for tie in ties for name, each in owners.get(tie, {}).items()}
        if pool.name in versions and near:
            title = next(iter(near.values())).title
            draft.notes.add(pool.place, pool.title, NOT_STICKY + _IN_SPLIT % title)
            continue
        owner = next((each for each in near.values() if _join(pool, each)), pool)
        for other in near.values():
            if other is not owner and _were_together(pool, other):
                draft.notes.add(pool.place, pool.title, NOT_STICKY + _APART % other.title)
                break
        owner.tables |= pool.tables
        for tie in ties:
            owners.setdefault(tie, {})[owner.name] = owner


def _ties(pool: PoolDraft) -> list[object]:
    """Return a pool's stick tables and (key, host) pairs; pools with one in common may share."""
    # A source IP picks the same machine in two pools only through a hash or a shared table.
    keys = [key for key in _keys(pool) if key[0] != "source-ip" or _is_hashed(pool)]
    places = [*map(_host, _machines(pool))] or [pool.options["discover"]]
    return [*sorted(pool.tables), *((key, place) for key in keys for place in places)]


def _join(pool: PoolDraft, owner: PoolDraft) -> bool:
    """Give `pool` the sessions and the backend names of `owner`; False if they differ too much."""
    own = _machines(pool)
    theirs = _machines(owner)
    others = {row.options["name"] for row in pool.backends} - {each["name"] for each in own}
    keys = {*_keys(pool)} & {*_keys(owner)}
    hashes_key = pool.options.get("old_proxy", {}).get("hash_of") == "key"
    is_only_hashed = (hashes_key or keys == {("source-ip", "")}) and not pool.tables & owner.tables
    if (
        not keys
        or _compare_keys_differently(pool, owner)
        or pool.options.get("discover") != owner.options.get("discover")
        or any(each["name"] in others for each in theirs)
        or (is_only_hashed and _old_hash(pool) != _old_hash(owner))
    ):
        return False
    ways: list[Callable[[Options], str]] = [_address, _name_and_host, _host]
    if pool.tables & owner.tables:  # HAProxy finds a server by its name, or else by its position.
        ways = [lambda each: str(each["name"]), *ways, lambda each: ""]
    for way in ways:
        if sorted(map(way, own)) == sorted(map(way, theirs)):
            pairs = zip(sorted(own, key=way), sorted(theirs, key=way), strict=True)
            _rename(pool, {one["name"]: other["name"] for one, other in pairs})
            pool.options["sessions_of"] = owner.name
            return True
    return False


def _compare_keys_differently(pool: PoolDraft, other: PoolDraft) -> bool:
    return any(
        source_of(one) == source_of(two)
        and any(
            one.get(each) != two.get(each) for each in (*KEY_FORM, "ipv4_prefix", "ipv6_prefix")
        )
        for one in pool.options["sticky"]
        for two in other.options["sticky"]
    )


def _rename(pool: PoolDraft, names: dict[str, str]) -> None:
    """Rename backends; the old proxy's cookies keep their former names."""
    backends = [row.options for row in pool.backends]
    old = pool.options.get("old_proxy", {})
    if "cookie" in old and [*names] != [*names.values()]:
        listed = [{key: b[key] for key in ("name", "weight") if key in b} for b in backends]
        for server in old.setdefault("server", listed):
            server.setdefault("cookie", server["name"])
    for each in (*backends, *old.get("server", ())):
        each["name"] = names.get(each["name"], each["name"])


def _were_together(pool: PoolDraft, other: PoolDraft) -> bool:
    """Return whether pools with different machines have kept at least some clients together."""
    has_cookie = any(by != "source-ip" for by, _ in {*_keys(pool)} & {*_keys(other)})
    overlap = any(
        {*map(way, _machines(pool))} & {*map(way, _machines(other))}
        for way in (_address, _name_and_host)
    )
    return bool(pool.tables & other.tables) or (has_cookie and overlap)


def _old_hash(pool: PoolDraft) -> list[object]:
    """Return the inputs of the old proxy's hash; pools with equal inputs chose the same machine."""
    if "hash" not in (old := pool.options.get("old_proxy", {})):
        return []
    backends = [row.options for row in pool.backends]
    hosts = {each["name"]: _host(each) for each in backends}
    backups = {each["name"] for each in backends if each.get("backup")}
    servers = [each for each in old.get("server", backends) if each["name"] not in backups]
    weights = [each.get("weight", 1) for each in servers]
    if old["hash"] == "nginx-consistent":
        addresses = {each["name"]: _address(each) for each in backends}
        spelled = [each.get("address", addresses.get(each["name"])) for each in servers]
        return [old.get("mapped_ipv4"), old.get("hash_of"), {*zip(spelled, weights, strict=True)}]
    unit = math.gcd(*weights) if old["hash"] == "haproxy" and any(weights) else 1
    places = [hosts.get(each["name"]) for each in servers]
    return [old["mapped_ipv4"], places, [weight // unit for weight in weights]]


def _keys(pool: PoolDraft) -> list[tuple[str, str]]:
    return [(rule["by"], rule.get("name", "")) for rule in pool.options.get("sticky", ())]


def _is_hashed(pool: PoolDraft) -> bool:
    return pool.options.get("balance") == "rendezvous"


def _machines(pool: PoolDraft) -> list[Options]:
    return [row.options for row in pool.backends if row.options.get("sticky", True)]


def _address(backend: Options) -> str:
    return str(backend["address"])


def _host(backend: Options) -> str:
    return _address(backend).rpartition(":")[0]


def _name_and_host(backend: Options) -> str:
    return f"{backend['name']} {_host(backend)}"
