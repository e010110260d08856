"""Finds the pool, backend, member or session that a command names, in any form that meshlb shows.

For example, a backend may be `web1`, `app/web1` or `10.0.0.5:80`; the API needs its pool and name.
"""

import re
from collections.abc import Sequence
from typing import Final

from meshlb.cli.client import AdminClient
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError
from meshlb.cli.queries import ask_members, ask_pools, ask_routes
from meshlb.monitoring.decoded_views import decode
from meshlb.views import Explanation, RouteView

FORWARD = "@forward"
"""The pool of the pins of forward proxies, which `/v1/pools` does not list."""

KNOWN_MAX: Final = 1_000
"""The most characters of a list of names in an error; a node may have thousands of names."""

_is_forward_key = re.compile(r".+ \S+:[0-9]+").fullmatch


def is_name(given: str) -> bool:
    """Return whether `given` is neither an address nor `POOL/NAME`."""
    return ":" not in given and "/" not in given


def the_pool(client: AdminClient, named: str | None, *, backend: str | None = None) -> str:
    """Return the `named` pool, or else the only pool, or the only one that has `backend`."""
    if named is not None:
        return named
    pools = {pool.name: {each.name for each in pool.backends} for pool in ask_pools(client)}
    if len(pools) == 1:
        return next(iter(pools))
    having = [name for name, backends in pools.items() if backend in backends]
    if len(having) == 1:
        return having[0]
    if backend is not None and not having:
        known = "; ".join(f"{name}: {', '.join(sorted(each))}" for name, each in pools.items())
        raise CommandUsageError(
            f"no pool has a backend {backend}; the node has {known[:KNOWN_MAX] or 'none'}"
        )
    where = f"{backend} is in several" if having else "the node has"
    raise CommandUsageError(
        f"name the pool with --pool; {where}: {', '.join(having or pools) or 'none'}"
    )


def the_pool_for(client: AdminClient, url: str) -> str:
    """Return the pool to which the node routes a request for `url`."""
    routes = ask_routes(client, url)
    names = list(dict.fromkeys(each.pool for each in routes if each.protocol != "forward"))
    if routes and not names:
        return FORWARD
    if len(names) == 1 and names[0] is not None:
        return names[0]
    found = ", ".join(f"{_pools_of(route)} at {route.listener}" for route in routes)
    raise CommandUsageError(f"name the pool with --pool; for {url} the node has: {found or 'none'}")


def is_split(client: AdminClient, url: str) -> bool:
    """Return whether the pool of a request for `url` depends on its session."""
    return any(route.split for route in ask_routes(client, url))


def _pools_of(route: RouteView) -> str:
    pools = route.split.pools if route.split else ()
    return " or ".join(pool.name for pool in pools) or route.pool or "none"


def the_backend(client: AdminClient, pool: str | None, given: str) -> tuple[str, str]:
    """Return the pool and the name of a backend, given its name, `POOL/NAME` or its address."""
    if is_name(given):
        return the_pool(client, pool, backend=given), given
    backends = [
        (each.name, backend)
        for each in ask_pools(client)
        if pool in (None, each.name)
        for backend in each.backends
    ]
    found = [
        (name, backend.name)
        for name, backend in backends
        if given in (f"{name}/{backend.name}", backend.address)
    ]
    if len(found) > 1:
        names = ", ".join(f"{name}/{backend}" for name, backend in found)
        raise CommandUsageError(f"several backends are at {given}; name one of them: {names}")
    return found[0] if found else (the_pool(client, pool, backend=given), given)


def the_backends(
    client: AdminClient, pool: str | None, given: Sequence[str]
) -> list[tuple[str, str]]:
    """Resolve and deduplicate backends. Check all first, so that a typo changes none of them."""
    found = list(dict.fromkeys(the_backend(client, pool, each) for each in given))
    if len(found) > 1:
        for in_pool, name in found:  # The node refuses this for a backend that it does not have.
            client.ask("/v1/pins", pool=in_pool, backend=name, limit="1")
    return found


def the_member(client: AdminClient, given: str) -> str:
    """Return the name of a member, given its name or its address."""
    if is_name(given):
        return given
    names = [each.name for each in ask_members(client) if each.address == given]
    if len(names) > 1:
        raise CommandUsageError(
            f"several members have had the address {given}; name one of them: {', '.join(names)}"
        )
    return names[0] if names else given


def the_pool_of_key(client: AdminClient, named: str | None, key: str) -> str:
    """Return the `named` pool, or else the only pool, or the only one in which `key` has a pin."""
    if named is not None:
        return named
    pools = [each.name for each in ask_pools(client)]
    if not pools or (_is_forward_key(key) and not any(_pin_in(client, p, key) for p in pools)):
        return FORWARD
    if len(pools) == 1:
        return the_pool(client, None)
    pins = filter(None, (_pin_in(client, pool, key) for pool in pools))
    having = list(dict.fromkeys(pin.pool for pin in pins))
    if len(having) > 1:
        raise CommandUsageError(
            f"name the pool with --pool; the key has a pin in several: {', '.join(having)}"
        )
    if not having:
        raise NodeRefusedError("the key has no pin in any pool on this node", code="no_pin")
    return having[0]


def _pin_in(client: AdminClient, pool: str, key: str) -> Explanation | None:
    try:
        return decode(Explanation, client.ask("/v1/explain", pool=pool, key=key))
    except NodeRefusedError as refusal:
        if refusal.code != "no_pin":
            raise
        return None
