"""Passes clients from one process of a node to the next, each between two requests.

This module owns the state that is passed along with the connection itself. The new process repeats
the request of a client that is in a blocking command. Clients with a transaction, with very many
subscriptions, or without a login yet, are not passed on: they reconnect. This module must not know
how connections are passed.
"""

from socket import socket
from typing import Any, Final, NamedTuple

from meshlb.redis.client import ClientState
from meshlb.redis.pubsub.subscriptions import SubscriptionKind
from meshlb.redis.resp import DIALECTS, Request, array, bulk

SUBSCRIPTIONS_BYTES_MAX: Final = 4 << 10
"""The most that the subscriptions of a client that is passed on may take: those of all clients have
to fit into one message."""

_NAME_EXTRA_BYTES: Final = 4


class ParkedClient(NamedTuple):
    """One client between two processes. Its holder owns the socket, from which nobody reads."""

    sock: socket
    state: dict[str, Any]


def subscriptions_fit(client: ClientState) -> bool:
    """Return whether the subscriptions of a client are few enough to be passed on."""
    names = [name for names in _subscriptions(client).values() for name in names]
    return sum(len(name) + _NAME_EXTRA_BYTES for name in names) <= SUBSCRIPTIONS_BYTES_MAX


def _subscriptions(client: ClientState) -> dict[str, list[bytes]]:
    most = SUBSCRIPTIONS_BYTES_MAX // _NAME_EXTRA_BYTES + 1
    return {kind.name: client.first_names(kind, most) for kind in SubscriptionKind}


def state_of(client: ClientState, waits_for: Request | None) -> dict[str, Any]:
    """Return the state of a client for the next process, with the blocking request it waits for."""
    return {
        "name": client.name,
        "version": client.dialect.version,
        "database": 0 if client.keyspace is None else client.keyspace.number,
        "begun": b"" if waits_for is None else array([*map(bulk, waits_for)]),
        "waited_s": client.waited_s,
        "subscriptions": _subscriptions(client) if client.has_subscriptions else {},
    }


def restore(client: ClientState, state: dict[str, Any]) -> bytes:
    """Restore a client's state from another process; return its pending request, or no bytes."""
    client.name, client.dialect = state["name"], DIALECTS[state["version"]]
    client.is_authenticated, client.waited_s = True, state["waited_s"]
    if client.keyspace is not None:
        client.keyspace = client.keyspace.database(state["database"])
    for kind, names in state.get("subscriptions", {}).items():  # Earlier releases send none.
        if names and client.subscribe_now(SubscriptionKind[kind], names) is None:
            client.is_leaving = True  # There is no room; it must not wait for messages in vain.
    begun: bytes = state["begun"]
    return begun
