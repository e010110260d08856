"""Lets imported pools share their sessions where the old proxy kept a client at one machine.

Suppose HAProxy's backends `web` and `ws` share a stick table, so both send a client to the same
machine. In meshlb each pool has its own sessions by default. So `ws` gets `sessions_of = "web"`,
which makes `web` the owner of its sessions, and it gets the same backend names. This also applies
to pools with the same machines and the same cookie or hash.
"""

import math
from collections.abc import Callable
from typing import Final

from meshlb.migration.draft import KEY_FORMAT_OPTIONS, Draft, Options, PoolDraft, key_source_of
from meshlb.migration.notes import NOT_STICKY
from meshlb.text.host_port import split_port

_NOT_SHARED_ADVICE: Final = (
    "a client may get another server here than in %s: give both pools the same backends and"
    " `sticky` rule, and set `sessions_of`"
)
_IN_SPLIT_ADVICE: Final = (
    "a client may get another server here than in %s, because a pool in a `split` cannot share its"
    " sessions"
)


def share_sessions(draft: Draft) -> None:
    """Set `sessions_of` in a finished draft's pools, or add a note where they cannot share."""
    pools_in_splits = {
        name
        for listener in draft.listeners
        for options in (listener.options, *(route.options for route in listener.routes))
        for name in options.get("split", ())
    }
    # The pools that own their sessions, by each of their clues, and then by name.
    owners: dict[object, dict[str, PoolDraft]] = {}
    # Pools in a split come last, because they cannot share sessions.
    for pool in sorted(draft.pools.values(), key=lambda pool: pool.name in pools_in_splits):
        may_have_several_backends = _sticky_backends(pool)[1:] or "discover" in pool.options
        if not may_have_several_backends:
            continue

        clues = _sharing_clues(pool)
        candidates = {name: other for clue in clues for name, other in owners.get(clue, {}).items()}
        if pool.name in pools_in_splits and candidates:
            title = next(iter(candidates.values())).title
            draft.notes.add(pool.place, pool.title, NOT_STICKY + _IN_SPLIT_ADVICE % title)
            continue

        # Share the sessions of the first candidate that fits; without one, the pool owns its own.
        owner = next((other for other in candidates.values() if _try_to_share(pool, other)), pool)
        for other in candidates.values():
            if other is not owner and _shared_some_clients(pool, other):
                draft.notes.add(
                    pool.place, pool.title, NOT_STICKY + _NOT_SHARED_ADVICE % other.title
                )
                break
        # `tables` are the names of the HAProxy stick tables that a pool uses.
        owner.tables |= pool.tables
        for clue in clues:
            owners.setdefault(clue, {})[owner.name] = owner


def _sharing_clues(pool: PoolDraft) -> list[object]:
    """Return the clues that a pool may have shared sessions with another pool.

    These are its stick tables in the old proxy, and its pairs of a session key and a host. Two
    pools with a clue in common may be able to share their sessions.
    """
    # A source IP picks the same machine in two pools only through a hash or a shared table.
    keys = [key for key in _session_keys(pool) if key[0] != "source-ip" or _is_hashed(pool)]
    hosts = [*map(_host, _sticky_backends(pool))] or [pool.options["discover"]]
    return [*sorted(pool.tables), *((key, host) for key in keys for host in hosts)]


def _try_to_share(pool: PoolDraft, owner: PoolDraft) -> bool:
    """Make `pool` use the sessions and the backend names of `owner`.

    Return False, and change nothing, if the two pools differ too much.
    """
    backends = _sticky_backends(pool)
    owner_backends = _sticky_backends(owner)
    all_names = {row.options["name"] for row in pool.backends}
    non_sticky_names = all_names - {backend["name"] for backend in backends}
    common_keys = {*_session_keys(pool)} & {*_session_keys(owner)}
    # The option `old_proxy` says how the replaced proxy found a client's backend.
    hashes_key = pool.options.get("old_proxy", {}).get("hash_of") == "key"
    # Without a common stick table, such pools chose the same machine only if their hashes agreed.
    relied_on_hash = (
        hashes_key or common_keys == {("source-ip", "")}
    ) and not pool.tables & owner.tables
    if (
        not common_keys
        or _compare_keys_differently(pool, owner)
        or pool.options.get("discover") != owner.options.get("discover")
        # After the renaming, two backends would have the same name.
        or any(backend["name"] in non_sticky_names for backend in owner_backends)
        or (relied_on_hash and _old_hash_inputs(pool) != _old_hash_inputs(owner))
    ):
        return False

    # Pair the backends of the two pools by the first identity under which they all match.
    identities: list[Callable[[Options], str]] = [_address, _name_and_host, _host]
    if pool.tables & owner.tables:
        # HAProxy finds a server by its name, or else by its position. Sorting by a constant keeps
        # the positions.
        identities = [lambda backend: str(backend["name"]), *identities, lambda backend: ""]
    for identity in identities:
        if sorted(map(identity, backends)) == sorted(map(identity, owner_backends)):
            pairs = zip(
                sorted(backends, key=identity), sorted(owner_backends, key=identity), strict=True
            )
            _rename_backends(pool, {ours["name"]: theirs["name"] for ours, theirs in pairs})
            pool.options["sessions_of"] = owner.name
            return True
    return False


def _compare_keys_differently(pool: PoolDraft, other: PoolDraft) -> bool:
    """Return whether the pools read the same key but treat it differently, as by `ignore_case`."""
    return any(
        key_source_of(rule) == key_source_of(other_rule)
        and any(
            rule.get(option) != other_rule.get(option)
            for option in (*KEY_FORMAT_OPTIONS, "ipv4_prefix", "ipv6_prefix")
        )
        for rule in pool.options["sticky"]
        for other_rule in other.options["sticky"]
    )


def _rename_backends(pool: PoolDraft, new_names: dict[str, str]) -> None:
    """Rename backends by `new_names`; the old proxy's cookies keep their former values."""
    backends = [row.options for row in pool.backends]
    old_proxy = pool.options.get("old_proxy", {})
    if "cookie" in old_proxy and [*new_names] != [*new_names.values()]:
        # A server's cookie value defaults to its name, so write it down before the name changes.
        default_servers = [
            {key: backend[key] for key in ("name", "weight") if key in backend}
            for backend in backends
        ]
        for server in old_proxy.setdefault("server", default_servers):
            server.setdefault("cookie", server["name"])
    for options in (*backends, *old_proxy.get("server", ())):
        options["name"] = new_names.get(options["name"], options["name"])


def _shared_some_clients(pool: PoolDraft, other: PoolDraft) -> bool:
    """Return whether the old proxy sent at least some clients to one machine in both pools."""
    has_common_key = any(
        key_kind != "source-ip" for key_kind, _ in {*_session_keys(pool)} & {*_session_keys(other)}
    )
    has_common_backend = any(
        {*map(identity, _sticky_backends(pool))} & {*map(identity, _sticky_backends(other))}
        for identity in (_address, _name_and_host)
    )
    return bool(pool.tables & other.tables) or (has_common_key and has_common_backend)


def _old_hash_inputs(pool: PoolDraft) -> list[object]:
    """Return the inputs of the old proxy's hash; pools with equal inputs chose the same machine."""
    old_proxy = pool.options.get("old_proxy", {})
    if "hash" not in old_proxy:
        return []
    backends = [row.options for row in pool.backends]
    hosts = {backend["name"]: _host(backend) for backend in backends}
    backups = {backend["name"] for backend in backends if backend.get("backup")}
    servers = [
        server for server in old_proxy.get("server", backends) if server["name"] not in backups
    ]
    weights = [server.get("weight", 1) for server in servers]

    if old_proxy["hash"] == "nginx-consistent":
        # This hash depends on the addresses as they were written, and not on their order.
        addresses = {backend["name"]: _address(backend) for backend in backends}
        written_addresses = [
            server.get("address", addresses.get(server["name"])) for server in servers
        ]
        return [
            old_proxy.get("mapped_ipv4"),
            old_proxy.get("hash_of"),
            {*zip(written_addresses, weights, strict=True)},
        ]

    # HAProxy's hash depends only on the ratios of the weights.
    divisor = math.gcd(*weights) if old_proxy["hash"] == "haproxy" and any(weights) else 1
    ordered_hosts = [hosts.get(server["name"]) for server in servers]
    return [old_proxy["mapped_ipv4"], ordered_hosts, [weight // divisor for weight in weights]]


def _session_keys(pool: PoolDraft) -> list[tuple[str, str]]:
    """Return (kind, name) for the key of each sticky rule, such as `("cookie", "SID")`."""
    return [(rule["by"], rule.get("name", "")) for rule in pool.options.get("sticky", ())]


def _is_hashed(pool: PoolDraft) -> bool:
    return pool.options.get("balance") == "rendezvous"


def _sticky_backends(pool: PoolDraft) -> list[Options]:
    return [row.options for row in pool.backends if row.options.get("sticky", True)]


def _address(backend: Options) -> str:
    return str(backend["address"])


def _host(backend: Options) -> str:
    return split_port(_address(backend))[0]


def _name_and_host(backend: Options) -> str:
    return f"{backend['name']} {_host(backend)}"
