"""Chooses the pool of a TCP connection or UDP flow, if its listener has a `split`.

A split divides new sessions between several pools by weight. A sticky session has to get the same
pool on every node. `choose_pool_locally` decides locally if it can; otherwise `agree_on_pool` waits
for the cluster to agree.
"""

from collections.abc import Collection

from meshlb.core.affinity.dispatch import (
    CurrentRoute,
    Dispatch,
)
from meshlb.core.affinity.split import Split
from meshlb.proxy.context.listener_context import ListenerContext
from meshlb.proxy.exchange.backends.backend_search import confirm_pool
from meshlb.upstream.backend import Backend
from meshlb.upstream.pool import Pool


def current_route_of(
    target: Pool | Split[Pool] | None, *, previous_target: Pool | Split[Pool]
) -> CurrentRoute[Pool]:
    """Describe a client's current route for `Dispatch`, which controls its retries.

    `target` is where the current settings send the client, or None if they refuse it.
    `previous_target` is the target that the client has followed so far.
    """
    has_changed = target is not previous_target
    if isinstance(target, Split):
        return CurrentRoute(target.pools, target, has_changed)
    return CurrentRoute(() if target is None else (target,), None, has_changed)


def choose_pool_locally(
    context: ListenerContext,
    target: Pool | Split[Pool],
    client: bytes,
    failed_pools: Collection[Pool] = (),
) -> Pool | None:
    """Return the pool for `client`, or None if the cluster must be asked (`agree_on_pool`).

    `client` is an IP address, and `failed_pools` is the pools that have already failed this client.
    """
    if isinstance(target, Pool):
        return target
    if context.stick_table.is_paused:  # The stick table pauses during an upgrade of the process.
        return None
    now = context.table_now
    # If no sticky rule applies to the client, any pool will do: draw one by weight.
    # None stands for the HTTP request, which these clients do not have.
    if target.pools[0].chooser.sessions.find(None, client, now) is None:
        return target.draw(1, failed_pools)[0]
    # This is the pool of a known session that can stay where it is; otherwise None.
    pool = target.pool_if_pinned(None, client, now)
    return None if pool in failed_pools else pool


async def agree_on_pool(
    context: ListenerContext,
    target: Pool | Split[Pool],
    client: bytes,
    dispatch: Dispatch[Pool, Backend],
) -> Pool | None:
    """Agree with the cluster on a pool for `client`, and return it.

    None means that no pool can be used now. `dispatch.step` then says what to do next.
    """
    if isinstance(target, Pool):
        # `recheck` is False if a reload has changed the client's route in the meantime.
        return target if dispatch.recheck() else None
    table = context.stick_table
    failed = dispatch.failed_pools
    # This calls the function with the table's time, and fetches entries while the table is paused.
    choice = await table.call_with_lookups(
        lambda now: target.choose(None, client, now, failed=failed)
    )
    return await confirm_pool(context, target, choice, dispatch)
