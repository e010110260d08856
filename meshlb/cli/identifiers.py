"""Finds the pool, backend, member or session that a command names, in any form that meshlb shows.

For example, a backend may be `web1`, `app/web1` or `10.0.0.5:80`; the API needs its pool and name.
"""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.queries import fetch_members, fetch_pools, fetch_routes
from meshlb.monitoring.decoded_views import decode
from meshlb.views import Explanation, RouteView

FORWARD_PROXY_POOL = "@forward"
"""The pseudo-pool that holds the pins of forward proxies. `/v1/pools` does not list it."""

NAME_LIST_CHARS_MAX: Final = 1_000
"""The most characters of a list of names in an error message; a node may have thousands."""

_is_forward_key = re.compile(r".+ \S+:[0-9]+").fullmatch
"""Matches the session key of a forward proxy, which has the form `CLIENT HOST:PORT`."""


def is_bare_name(identifier: str) -> bool:
    """Return whether `identifier` is neither an address nor `POOL/NAME`."""
    return ":" not in identifier and "/" not in identifier


def resolve_pool(
    client: AdminClient, pool_option: str | None, *, backend: str | None = None
) -> str:
    """Return the pool that a command means, or raise `CommandUsageError` if that is unclear.

    That is the value of `--pool` if it is given, or else the node's only pool, or else the only
    pool that has `backend`.
    """
    if pool_option is not None:
        return pool_option

    pools = {pool.name: {view.name for view in pool.backends} for pool in fetch_pools(client)}
    if len(pools) == 1:
        return next(iter(pools))
    pools_with_backend = [name for name, backends in pools.items() if backend in backends]
    if len(pools_with_backend) == 1:
        return pools_with_backend[0]

    if backend is not None and not pools_with_backend:
        listing = "; ".join(
            f"{name}: {', '.join(sorted(backends))}" for name, backends in pools.items()
        )
        raise CommandUsageError(
            f"no pool has a backend {backend}; the node has"
            f" {listing[:NAME_LIST_CHARS_MAX] or 'none'}"
        )
    lead_in = f"{backend} is in several" if pools_with_backend else "the node has"
    raise CommandUsageError(
        f"name the pool with --pool; {lead_in}: {', '.join(pools_with_backend or pools) or 'none'}"
    )


def resolve_pool_for_url(client: AdminClient, url: str, source: str = "") -> str:
    """Return the pool to which the node routes a request for `url` from the IP `source`."""
    routes = fetch_routes(client, url, source)
    pool_names = list(dict.fromkeys(route.pool for route in routes if route.protocol != "forward"))
    if routes and not pool_names:  # Only forward proxies accept the URL.
        return FORWARD_PROXY_POOL
    if len(pool_names) == 1 and pool_names[0] is not None:
        return pool_names[0]
    listing = ", ".join(f"{_describe_pools(route)} at {route.listener}" for route in routes)
    raise CommandUsageError(
        f"name the pool with --pool; for {url} the node has: {listing or 'none'}"
    )


def has_split_route(client: AdminClient, url: str, source: str = "") -> bool:
    """Return whether a route for `url` splits sessions between pools, as for a canary."""
    return any(route.split for route in fetch_routes(client, url, source))


def _describe_pools(route: RouteView) -> str:
    """Return the pool of a route, or the pools of its split, for an error message."""
    pools = route.split.pools if route.split else ()
    return " or ".join(pool.name for pool in pools) or route.pool or "none"


def resolve_backend(client: AdminClient, pool: str | None, identifier: str) -> tuple[str, str]:
    """Return the pool and the name of a backend, given its name, `POOL/NAME` or its address."""
    if is_bare_name(identifier):
        return resolve_pool(client, pool, backend=identifier), identifier

    backends = [
        (pool_view.name, backend)
        for pool_view in fetch_pools(client)
        if pool in (None, pool_view.name)
        for backend in pool_view.backends
    ]
    matches = [
        (pool_name, backend.name)
        for pool_name, backend in backends
        if identifier in (f"{pool_name}/{backend.name}", backend.address)
    ]
    if len(matches) > 1:
        names = ", ".join(f"{pool_name}/{backend}" for pool_name, backend in matches)
        raise CommandUsageError(f"several backends are at {identifier}; name one of them: {names}")
    return matches[0] if matches else (resolve_pool(client, pool, backend=identifier), identifier)


def resolve_backends(
    client: AdminClient, pool: str | None, identifiers: Sequence[str]
) -> list[tuple[str, str]]:
    """Return the pool and the name of each backend, without duplicates.

    Several backends are all checked first, so that a typo in one of them changes none.
    """
    backends = list(
        dict.fromkeys(resolve_backend(client, pool, identifier) for identifier in identifiers)
    )
    if len(backends) > 1:
        # The result is not needed: the node refuses this query for a backend that it lacks.
        for pool_name, name in backends:
            client.get("/v1/pins", pool=pool_name, backend=name, limit="1")
    return backends


def resolve_member(client: AdminClient, identifier: str) -> str:
    """Return the name of a member, given its name or its address."""
    if is_bare_name(identifier):
        return identifier
    names = [member.name for member in fetch_members(client) if member.address == identifier]
    if len(names) > 1:
        raise CommandUsageError(
            f"several members have had the address {identifier}; name one of them:"
            f" {', '.join(names)}"
        )
    return names[0] if names else identifier


def resolve_pool_for_key(client: AdminClient, pool_option: str | None, key: str) -> str:
    """Return the pool that a command about the session `key` means.

    That is the value of `--pool` if it is given, or else the node's only pool, or else the only
    pool in which `key` has a pin.
    """
    if pool_option is not None:
        return pool_option

    pools = [pool.name for pool in fetch_pools(client)]
    # An ordinary key may look like that of a forward proxy, so a pin in a real pool comes first.
    if not pools or (
        _is_forward_key(key) and not any(_look_up_pin(client, pool, key) for pool in pools)
    ):
        return FORWARD_PROXY_POOL
    if len(pools) == 1:
        return resolve_pool(client, None)

    pins = filter(None, (_look_up_pin(client, pool, key) for pool in pools))
    pools_with_pin = list(dict.fromkeys(pin.pool for pin in pins))
    if len(pools_with_pin) > 1:
        raise CommandUsageError(
            f"name the pool with --pool; the key has a pin in several: {', '.join(pools_with_pin)}"
        )
    if not pools_with_pin:
        message = "the key has no pin in any pool on this node; --pool shows what a pool expects"
        raise NodeRefusedError(message, code="no_pin")
    return pools_with_pin[0]


def _look_up_pin(client: AdminClient, pool: str, key: str) -> Explanation | None:
    """Return the node's explanation of the pin of `key` in `pool`; None if there is no pin."""
    try:
        return decode(Explanation, client.get("/v1/explain", pool=pool, key=key))
    except NodeRefusedError as refusal:
        if refusal.code != "no_pin":
            raise
        return None
