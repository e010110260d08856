"""Finds the backend, member or session that a command names, in any form that meshlb shows.

Owns these forms. The admin API takes a backend by its pool and name, and a key with its pool.
"""

import re
from collections.abc import Sequence
from typing import Any

from meshlb.cli.client import FORWARD, AdminClient, the_pool
from meshlb.cli.exit_codes import CommandUsageError, NodeRefusedError

_is_forward_key = re.compile(r".+ \S+:[0-9]+").fullmatch


def is_name(given: str) -> bool:
    """Return whether `given` is neither an address nor `POOL/NAME`."""
    return ":" not in given and "/" not in given


def the_backend(client: AdminClient, pool: str | None, given: str) -> tuple[str, str]:
    """Return the pool and the name of a backend, given its name, `POOL/NAME` or its address."""
    if is_name(given):
        return the_pool(client, pool, backend=given), given
    backends = [
        (each["name"], backend)
        for each in client.ask("/v1/pools")["pools"]
        if pool in (None, each["name"])
        for backend in each["backends"]
    ]
    found = [
        (name, backend["name"])
        for name, backend in backends
        if given in (f"{name}/{backend['name']}", backend["address"])
    ]
    if len(found) > 1:
        names = ", ".join(f"{name}/{backend}" for name, backend in found)
        raise CommandUsageError(f"several backends are at {given}; name one of them: {names}")
    return found[0] if found else (the_pool(client, pool, backend=given), given)


def the_backends(
    client: AdminClient, pool: str | None, given: Sequence[str]
) -> list[tuple[str, str]]:
    """Return each backend once, like `the_backend`; a typo among several changes none of them."""
    found = list(dict.fromkeys(the_backend(client, pool, each) for each in given))
    if len(found) > 1:
        for in_pool, name in found:  # The node refuses this for a backend that it does not have.
            client.ask("/v1/pins", pool=in_pool, backend=name, limit="1")
    return found


def the_member(client: AdminClient, given: str) -> str:
    """Return the name of a member, given its name or its address."""
    if is_name(given):
        return given
    members = client.ask("/v1/members")["members"]
    names: list[str] = [each["name"] for each in members if each["address"] == given]
    if len(names) > 1:
        raise CommandUsageError(
            f"several members have had the address {given}; name one of them: {', '.join(names)}"
        )
    return names[0] if names else given


def the_pool_of_key(client: AdminClient, named: str | None, key: str) -> str:
    """Return the `named` pool, or else the only pool, or the only one in which `key` has a pin."""
    if named is not None:
        return named
    pools: list[str] = [each["name"] for each in client.ask("/v1/pools")["pools"]]
    if not pools or (_is_forward_key(key) and not any(_pin_in(client, p, key) for p in pools)):
        return FORWARD
    if len(pools) == 1:
        return the_pool(client, None)
    pins = filter(None, (_pin_in(client, pool, key) for pool in pools))
    having: list[str] = list(dict.fromkeys(pin["pool"] for pin in pins))
    if len(having) > 1:
        raise CommandUsageError(
            f"name the pool with --pool; the key has a pin in several: {', '.join(having)}"
        )
    if not having:
        raise NodeRefusedError("the key has no pin in any pool on this node", code="no_pin")
    return having[0]


def _pin_in(client: AdminClient, pool: str, key: str) -> Any:
    try:
        return client.ask("/v1/explain", pool=pool, key=key)
    except NodeRefusedError as refusal:
        if refusal.code != "no_pin":
            raise
        return None
