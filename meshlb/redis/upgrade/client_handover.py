"""Passes clients from one process of a node to the next, each once it has all its replies.

The new process repeats the request of a client that is in a blocking command, and completes one
that has arrived in part. A client whose state cannot be passed on in full is disconnected, as Redis
would do it in a restart.
"""

from socket import socket
from typing import Any, Final, NamedTuple

from meshlb.core.consensus.value import Ballot
from meshlb.redis.clients.client import ClientState
from meshlb.redis.clients.draining import ClientExit
from meshlb.redis.commands.answering import COMMANDS, call_of
from meshlb.redis.commands.running import Call
from meshlb.redis.protocol.resp import DIALECTS
from meshlb.redis.pubsub.subscriptions import SubscriptionKind
from meshlb.redis.transactions.snapshot import Version

STATE_BYTES_MAX: Final = 6 << 10
"""The most that a client's name, subscriptions, transaction and pending request may take together.

Those of all clients have to fit into one message. A client with more is disconnected.
"""

_WORD_EXTRA_BYTES: Final = 4
_WATCHED_EXTRA_BYTES: Final = 40

PASSWORD: Final = "password"
"""Key under which the state of a handed-over client has a digest of the password that it has given.

Releases up to 0.2.0.dev0 do not send it.
"""

_COMMAND_WORDS: Final = {id(each): name.encode().split(b"|") for name, each in COMMANDS.items()}


class ParkedClient(NamedTuple):
    """One client between two processes. Its holder owns the socket, from which nobody reads."""

    sock: socket
    state: dict[str, Any]


def can_move(client: ClientState, way: ClientExit, begun: bytes = b"") -> bool:
    """Return whether the next process can continue with all of a client's present state."""
    transaction = client.transaction
    if not client.is_authenticated or way < ClientExit.ALONG:
        return False
    if client.has_subscriptions and way < ClientExit.ALONG_SUBSCRIBED:
        return False
    if transaction.has_begun and way < ClientExit.ALONG_COMPLETE:
        return False
    names = [name for names in _subscriptions(client).values() for name in names]
    size_bytes = (
        len(client.name)
        + len(begun)
        + sum(len(name) + _WORD_EXTRA_BYTES for name in names)
        + sum(len(key) + _WATCHED_EXTRA_BYTES for _, key in transaction.watched)
    )
    if size_bytes + transaction.size_bytes > STATE_BYTES_MAX:
        return False
    words = sum(len(call.arguments) for call in transaction.calls)
    return size_bytes + transaction.size_bytes + words * _WORD_EXTRA_BYTES <= STATE_BYTES_MAX


def _subscriptions(client: ClientState) -> dict[str, list[bytes]]:
    if not client.has_subscriptions:
        return {}
    most = STATE_BYTES_MAX // _WORD_EXTRA_BYTES + 1
    return {kind.name: client.first_names(kind, most) for kind in SubscriptionKind}


def state_of(client: ClientState, begun: bytes) -> dict[str, Any]:
    """Return the state of a client for the next process, with its pending request."""
    transaction = client.transaction
    return {
        "number": client.number,
        "name": client.name,
        PASSWORD: client.password_given,
        "version": client.dialect.version,
        "database": 0 if client.keyspace is None else client.keyspace.number,
        "begun": begun,
        "has_waited": client.has_waited,
        "waited_s": client.waited_s,
        "subscriptions": _subscriptions(client),
        "has_scripts": not client.may_have_lost_scripts,
        "multi": transaction.is_open,
        "faulty": transaction.is_faulty,
        "queued": [_COMMAND_WORDS[id(call.command)] + call.arguments for call in transaction.calls],
        "watched": [(*place, *version) for place, version in transaction.watched.items()],
    }


def restore(client: ClientState, state: dict[str, Any]) -> bytes:
    """Restore a client's state from another process; return its pending request, or no bytes.

    Releases up to 0.2.0.dev0 send only a part of the state. If this process cannot serve the client
    as the other one did, the client `is_leaving`.
    """
    client.number = state.get("number", client.number)
    client.name, client.dialect = state["name"], DIALECTS[state["version"]]
    client.is_authenticated, client.waited_s = True, state["waited_s"]
    client.password_given = state.get(PASSWORD, client.password_given)
    client.has_waited = state.get("has_waited", False)
    client.may_have_lost_scripts = not state.get("has_scripts", False)
    if client.keyspace is not None:
        client.keyspace = client.keyspace.database(state["database"])
    _restore_transaction(client, state)
    for kind, names in state.get("subscriptions", {}).items():
        if names and client.subscribe_now(SubscriptionKind[kind], names) is None:
            client.is_leaving = True  # There is no room; it must not wait for messages in vain.
    begun: bytes = state["begun"]
    return begun


def _restore_transaction(client: ClientState, state: dict[str, Any]) -> None:
    transaction = client.transaction
    transaction.is_open = state.get("multi", False)
    transaction.is_faulty = state.get("faulty", False)
    for database, key, ballot, exists in state.get("watched", ()):
        transaction.watched[database, key] = Version(ballot and Ballot(*ballot), exists)
    for request in state.get("queued", ()):
        if isinstance(call := call_of(client, request), Call):
            transaction.queue(call, call.arguments)
        else:
            client.is_leaving = True  # This version lacks the command.
    if transaction.has_begun and client.keyspace is None:
        client.is_leaving = True  # The node no longer stores values.
